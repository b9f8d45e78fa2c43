# One learner, as a managed job on spot machines. SkyPilot starts it again when they are taken away.
name: dd-learner
num_nodes: 2
resources:
  accelerators: H100:8
  cpus: 32+  # with the memory, for a billion parameters; `dd-lightning estimate` gives yours
  memory: 256+
  network_tier: best  # InfiniBand or its like between the nodes; without it NCCL takes TCP
  use_spot: true
  job_recovery: {strategy: EAGER_NEXT_REGION, max_restarts_on_errors: 20}
envs: {SITE: null, ADDRESS: null, DD_RETURNS: "true"}
secrets: {SITE_FILE: null}
workdir: .  # all of it is uploaded: keep keys elsewhere
file_mounts:
  /checkpoints: {name: "my-dd-${SITE}", store: s3, mode: MOUNT_CACHED}
  ~/wheels: ./wheels  # from `pip wheel`, see README.md
setup: |  # the machine's own Python may be older than 3.12
  set -e
  pip install uv
  uv venv --clear --python 3.14 ~/venv  # every `sky launch` runs this again
  source ~/venv/bin/activate
  uv pip install "$(ls -t ~/wheels/dd_lightning-*.whl | head -n 1)[kit]"  # and what your project needs
run: |
  source ~/venv/bin/activate; umask 077
  printenv SITE_FILE > ~/my.site
  torchrun --nnodes $SKYPILOT_NUM_NODES --node-rank $SKYPILOT_NODE_RANK \
    --nproc-per-node $SKYPILOT_NUM_GPUS_PER_NODE --shutdown-timeout 110 \
    --master-addr "$(echo "$SKYPILOT_NODE_IPS" | head -n 1)" --master-port 29500 \
    --no-python dd-lightning join ~/my.site address=tcp://$ADDRESS
