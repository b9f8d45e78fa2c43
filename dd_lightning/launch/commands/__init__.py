"""The commands that start a run or a site: `launch`, `run`, `join` and `add-site`."""
