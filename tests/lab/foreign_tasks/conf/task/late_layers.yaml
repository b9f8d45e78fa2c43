name: late_layers
module: {_target_: tasks_of_others.LateLayers}
data: {_target_: tasks_of_others.SplitForFit}
