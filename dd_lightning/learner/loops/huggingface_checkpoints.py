"""Finds and verifies the checkpoint from which Hugging Face's Trainer resumes a learner."""

from __future__ import annotations

import json
import re
from pathlib import Path

from safetensors import SafetensorError, safe_open
from transformers.trainer_utils import get_last_checkpoint

from dd_lightning.files import PARTIAL, sync_folder
from dd_lightning.learner import checkpoints
from dd_lightning.learner.checks.guard import guarded

STATE = "trainer_state.json"  # the Trainer writes it last
NAME = re.compile(r"checkpoint-(\d+)")


def checkpoint_to_resume(shared: Path, own: Path, given: bool | str | Path) -> str:
    """Return the checkpoint to take for `resume_from_checkpoint`, or "" to start without one.

    The Trainer writes in place, so a kill leaves its newest checkpoint incomplete. The learner then
    takes the one before it.

    Args:
        shared: the script's `output_dir`.
        own: this learner's `output_dir`.

    Raises:
        CheckpointRefused: the script has chosen a step, and that checkpoint is damaged.
    """
    found = _own_checkpoint(shared, own, given)
    if not found or not Path(found).is_dir() or not NAME.fullmatch(Path(found).name):
        return found
    path = Path(found)
    if path.resolve() != Path(get_last_checkpoint(own) or "").resolve():
        if not _is_whole(path):
            raise checkpoints.damaged(path)
        return found
    steps = {
        int(match[1]): entry for entry in own.iterdir() if (match := NAME.fullmatch(entry.name))
    }
    newest = [steps[step] for step in sorted(steps, reverse=True)]
    return str(checkpoints.first_whole(newest, _is_whole) or "")


def force_to_disk(folder: Path, step: int) -> None:
    """Force the checkpoint that the Trainer has just written to the disk."""
    checkpoint = folder / f"checkpoint-{step}"
    if checkpoint.is_dir():  # a search for hyperparameters writes elsewhere
        # Another rank may still be writing its random states, under a name that it then changes.
        files = [path for path in checkpoint.rglob("*") if path.suffix != PARTIAL]
        for path in (*files, checkpoint, folder):
            sync_folder(path)


def _own_checkpoint(shared: Path, own: Path, given: bool | str | Path) -> str:
    """Translate a checkpoint from the `shared` folder into this learner's `own`.

    A script looks for it before the Trainer exists, and so before `output_dir` has changed. Without
    a checkpoint of its own, the learner takes a plain training's, but no other learner's.
    """
    newest = (get_last_checkpoint(shared) if shared.is_dir() else None) or ""
    path = (newest or get_last_checkpoint(own) or "") if given is True else str(given)
    if shared == own or not path or Path(path).resolve().parent != shared.resolve():
        return path
    same = own / Path(path).name
    if same.is_dir() and same.name != Path(newest).name:
        return str(same)  # the script has chosen a step
    last = get_last_checkpoint(own) or ""
    return last if last or guarded(path, True, _is_a_learners, path) else path


def _is_a_learners(checkpoint: str | Path) -> bool:
    state = json.loads(Path(checkpoint, STATE).read_text())
    return checkpoints.CHECKPOINT_KEY in state["stateful_callbacks"]


def _is_whole(checkpoint: Path) -> bool:
    """Verify all that can be verified. A safetensors file has a length, but no checksum."""
    try:
        json.loads((checkpoint / STATE).read_bytes())
        for file in checkpoint.glob("*.safetensors"):
            with safe_open(file, "pt"):
                pass
    except (FileNotFoundError, NotADirectoryError, ValueError, SafetensorError):
        return False
    of_torch = ("optimizer.*", "scheduler.pt", "scaler.pt", "rng_state*.pth", "pytorch_model*.bin")
    return all(checkpoints.whole(file) for name in of_torch for file in checkpoint.glob(name))
