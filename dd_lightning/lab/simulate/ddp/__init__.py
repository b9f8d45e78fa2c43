"""Lightning's DDP in one process, for the baseline `algorithm=data_parallel`.

Each member is a Trainer in a thread (`ranks.py`), with a process group (`collectives.py`), a
strategy that averages the gradients (`strategy.py`) and its part of the data (`own_data.py`).
Nothing here knows how long a step takes: `data_parallel_time.py` decides that.
"""
