name: two_loaders
module: {_target_: tasks_of_others.Plain}
data: {_target_: tasks_of_others.TwoLoaders}
