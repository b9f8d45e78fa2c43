"""What the machine offers a process: its cores, its GPUs, and locks on its files."""
