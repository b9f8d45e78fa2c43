"""Remembers what a Trainer has concluded from its scores, for a restart without a checkpoint.

Passing through the missed epochs brings back all that depends on steps and epochs. It cannot bring
back the best checkpoints, the patience that is used up, or the rates that plateaus have cut.
"""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import Any, Literal

import msgspec
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from dd_lightning.checksums import DamagedFile, read_json, write_json
from dd_lightning.files import is_url
from dd_lightning.learner.folders import MARKS, folder_name
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.lightning import EarlyStopping, ModelCheckpoint

FORGETS = "The learner goes on without its earlier best checkpoints, patience and plateaus."
NOT_WRITTEN = (
    "its best scores cannot be saved ({error}), so a restart without a checkpoint would forget "
    "them. Give the Trainer a `default_root_dir` that can be written."
)


class Patience(msgspec.Struct):
    """The best score so far, and the checks since then."""

    best: float
    waited: int
    cooldown: int = 0


class Scores(msgspec.Struct):
    """The content of the file. Callbacks go by their `state_key`, and schedulers by their index.

    Attributes:
        rollbacks: that the run had had. Another one resets `EarlyStopping`, as in a live learner.
        checkpoints: the score of each file that a `ModelCheckpoint` keeps.
        cuts: the factor by which scores have changed the rate of each parameter group.
    """

    format: Literal[1] = 1
    rollbacks: int | None = None
    checkpoints: dict[str, dict[str, float]] = {}
    stoppers: dict[str, Patience] = {}
    plateaus: dict[int, Patience] = {}
    cuts: dict[int, float] = {}


class KeptScores:
    """Writes the `Scores` of one fit, and gives a restarted learner its former ones.

    The file is in the Trainer's root folder. A script's later fits have none.
    """

    def __init__(self, trainer: Any, learner: Learner) -> None:
        self._trainer = trainer
        self._learner = learner
        self._path: Path | None = None  # in rank 0
        self._written = Scores()
        self._cuts: dict[int, float] = {}
        self._owed: dict[int, float] = {}  # the cuts from before a restart, until they are made

    def begin(self) -> None:
        """Restore callbacks and schedulers, once the start hooks have run. All ranks call it."""
        learner = self._learner
        group = learner.group
        root = self._trainer.default_root_dir
        if learner.refits.earlier is not None:
            return
        if (group is None or group.leads) and not is_url(root):
            name = folder_name(f"{learner.welcome.run_id}-{learner.welcome.learner}")
            self._path = Path(root, MARKS, f"scores-{name}.json")
        if learner.has_checkpoint or learner.was_interrupted:
            return
        scores = self._read() if group is None else group.shared(self._read, Scores)
        for saver in self._callbacks(ModelCheckpoint):
            _give_checkpoints(saver, scores.checkpoints.get(saver.state_key, {}))
        for stopper in self._callbacks(EarlyStopping):
            if known := scores.stoppers.get(stopper.state_key):
                stopper.best_score = torch.tensor(known.best)
                stopper.wait_count = known.waited
        for index, plateau in self._plateaus().items():
            if known := scores.plateaus.get(index):
                plateau.best = known.best
                plateau.num_bad_epochs = known.waited
                plateau.cooldown_counter = known.cooldown
        self._cuts = scores.cuts
        self._owed = dict(scores.cuts)

    def _read(self) -> Scores:
        welcome = self._learner.welcome
        if self._path is None or welcome.is_new_id or not self._path.is_file():
            return Scores()
        try:
            scores: Scores = read_json(self._path, Scores, FORGETS)
        except (DamagedFile, OSError) as error:
            self._learner._warn(str(error))
            return Scores()
        if scores.rollbacks != welcome.rollbacks:
            scores.stoppers = {}
        for key, files in scores.checkpoints.items():
            scores.checkpoints[key] = {own: files[own] for own in files if _may_exist(own)}
        return scores

    def restore_rates(self) -> None:
        """Cut the rates as before the restart. A peer's rates, if any come, replace them."""
        groups = (group for own in self._trainer.optimizers for group in own.param_groups)
        for index, group in enumerate(own for own in groups if isinstance(own.get("lr"), float)):
            group["lr"] *= self._owed.pop(index, 1.0)

    def note_cut(self, before: list[float], after: list[float]) -> None:
        """A score may have changed the learning rates, as `RatesByHand.read` gives them."""
        for index, (old, new) in enumerate(zip(before, after, strict=False)):
            if old > 0 and new != old:
                self._cuts[index] = self._cuts.get(index, 1.0) * new / old

    def write(self) -> None:
        """Write the file, if a score has changed anything."""
        if self._path is None:
            return
        scores = self._present()
        if scores == self._written:
            return
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_json(self._path, scores)
            self._written = scores
        except OSError as error:
            self._learner._warn(NOT_WRITTEN.format(error=error))
            self._path = None

    def _present(self) -> Scores:
        scores = Scores(cuts=dict(self._cuts))
        for saver in self._callbacks(ModelCheckpoint):
            files = {str(path): float(score) for path, score in saver.best_k_models.items()}
            if finite := {path: score for path, score in files.items() if math.isfinite(score)}:
                scores.checkpoints[saver.state_key] = finite
        for stopper in self._callbacks(EarlyStopping):
            if math.isfinite(best := float(stopper.best_score)):
                scores.stoppers[stopper.state_key] = Patience(best, stopper.wait_count)
                scores.rollbacks = self._learner.welcome.rollbacks
        for index, own in self._plateaus().items():
            if math.isfinite(own.best):
                scores.plateaus[index] = Patience(
                    own.best, own.num_bad_epochs, own.cooldown_counter
                )
        return scores

    def _callbacks(self, kind: type) -> list[Any]:
        return [own for own in self._trainer.callbacks if isinstance(own, kind)]

    def _plateaus(self) -> dict[int, Any]:
        schedulers = enumerate(config.scheduler for config in self._trainer.lr_scheduler_configs)
        return {index: own for index, own in schedulers if isinstance(own, ReduceLROnPlateau)}


def _may_exist(path: str) -> bool:
    return is_url(path) or os.path.exists(path)


def _give_checkpoints(saver: Any, files: dict[str, float]) -> None:
    """Let a `ModelCheckpoint` rank these files too, which may be in its former folder."""
    ranked = sorted(files, key=files.__getitem__, reverse=saver.mode == "max")
    if saver.save_top_k >= 0:
        del ranked[saver.save_top_k :]
    if ranked:
        saver.best_k_models = {path: torch.tensor(files[path]) for path in ranked}
        saver.best_model_path = ranked[0]
        saver.best_model_score = saver.best_k_models[ranked[0]]
        saver.kth_best_model_path = ranked[-1]
        saver.kth_value = saver.best_k_models[ranked[-1]]
