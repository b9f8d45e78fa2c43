"""The commands of `dd-lightning` that a run needs, wherever it runs."""
