"""Keeps every copy of the model whole through crashes, outages and late sites.

Three rules do that. The syncer commits snapshots in all fragments or in none (`passes.py`). A
learner installs a model at one step boundary (`whole_model.py`). And long work never enters an
ordinary round, but causes another pass (`phases.py`, where a reader should begin). `worth.py` has
the one comparison by which models are chosen.
"""
