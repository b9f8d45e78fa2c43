"""What every launcher gives a process: its command, GPUs, ports, timeouts and restarts.

The local launcher, Slurm, Ray and sites all follow these rules.
"""
