"""What figures and measures are made of. The syncer collects it, with `records/series.py`."""

from dd_lightning.records.faults import Faults
from dd_lightning.records.series import AWAY, HANDING_IN, PAUSED, STEPPING, Series, Span

__all__ = ["AWAY", "HANDING_IN", "PAUSED", "SPANS", "STEPPING", "Faults", "Series", "Span"]

SPANS = "virtual_steps.csv"  # in a simulated learner's folder, if launcher.step_log is true
