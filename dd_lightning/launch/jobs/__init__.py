"""What each of a run's processes is given, at any place: its command, GPUs, ports and data."""
