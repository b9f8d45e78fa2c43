name: adversarial
module: {_target_: tasks_of_others.Adversarial}
data: {_target_: tasks_of_others.Points, order: fixed}
validation_loss: reconstruction
