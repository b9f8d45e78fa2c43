name: seeded
module: {_target_: tasks_of_others.Plain}
data: {_target_: tasks_of_others.Points, order: seeded}
