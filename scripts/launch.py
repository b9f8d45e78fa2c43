"""Run one experiment, or a sweep with -m: `python scripts/launch.py -m network=lan,us_eu`."""

from __future__ import annotations

from dd_lightning.launch.commands.launch import main

if __name__ == "__main__":
    main()
