# A program of your own, one process of it for each learner: `dd-lightning run` starts it so. Its
# Trainer needs strategy="decoupled_diloco"; the settings trainer.* and evaluate.* have no effect.
name: script  # The name of the task in reports.
script: null  # The path of your program, or `-m`.
arguments: []  # The program's arguments. After `-m`, the first is the module.
