"""`dd-lightning doctor --train`: proves an installation by training beside a plain Trainer.

`training.py` is what each rank does, `trial.py` starts the processes of one case, `verdict.py`
judges what they have recorded, and `command.py` chooses the cases and prints the table.
"""
