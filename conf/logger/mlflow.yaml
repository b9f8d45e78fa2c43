# MLflow (pip install mlflow), from the syncer's process. Any logger of Lightning can be named like
# this, with its own arguments. `run_name` null: the swept values, else the run's folder and id.
mlflow:
  _target_: lightning.pytorch.loggers.MLFlowLogger
  tracking_uri: ${oc.env:MLFLOW_TRACKING_URI,sqlite:///mlflow.db}
  experiment_name: dd_lightning
  run_name: null
