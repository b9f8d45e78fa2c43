name: contrastive
module: {_target_: tasks_of_others.Contrastive, _convert_: none, cfg: {width: 4}}
data: {_target_: tasks_of_others.Points}
