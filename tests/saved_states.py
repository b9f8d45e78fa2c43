"""What a syncer saves, for tests that write a checkpoint's file without running one."""

from dd_lightning.stored.checkpoint import FORMAT, STATE_KEY
from dd_lightning.theta import stored_extra
from tests.scripted_core import ScriptedCore


def checkpoint_of(weights=None, **core):
    """The contents of a file with these weights, whose core's state has these changes."""
    weights = weights or {}
    core = ScriptedCore(1).core.state() | core
    state = {
        "format": FORMAT,
        "core": core,
        "config": core["config"],
        "run_id": core["run_id"],
        "layout": {"tensors": [{"name": name, "kind": "parameter"} for name in weights]},
        "guard": {},
        "extra": stored_extra([]),
    }
    return {"state_dict": weights, STATE_KEY: state}
