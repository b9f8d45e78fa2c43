"""What a run is, wherever it runs: its settings, its task and the files of its folder."""
