"""How a learner's errors are printed."""

import sys
from types import SimpleNamespace

import pytest

from dd_lightning.learner.errors import CannotTakePart

pytestmark = pytest.mark.unit


def test_an_error_is_one_write_so_that_the_lines_of_ranks_stay_apart(monkeypatch):
    writes = []
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=writes.append, flush=lambda: None))
    error = CannotTakePart("no syncer")
    sys.excepthook(CannotTakePart, error, None)
    assert writes == ["no syncer\n"]
