module:
  _target_: tasks_of_others.Template
  net: {_target_: torch.nn.Linear, in_features: 6, out_features: 2}
  optimizer: {_target_: torch.optim.Adam, _partial_: true, lr: 0.05}
  scheduler:
    _target_: torch.optim.lr_scheduler.ReduceLROnPlateau
    _partial_: true
    factor: 0.5
    patience: 0
    threshold: 0.9
data: {_target_: tasks_of_others.Points}
