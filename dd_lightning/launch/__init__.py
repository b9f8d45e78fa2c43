"""Starts a run's processes, watches them and ends them: here, on a cluster or at sites."""
