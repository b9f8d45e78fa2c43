"""Main of the evaluator's process: the task's validation loss, from the syncer's checkpoints.

`python -m dd_lightning.experiment.training.evaluator RUN/config.yaml`. It evaluates the initial
values, then the newest checkpoint every `evaluate.every_s`, and when its stdin is closed the last
one, and ends. Each evaluation is a line of `evaluations.jsonl`; the launcher puts them on the tape.
"""

from __future__ import annotations

import contextlib
import io
import logging
import math
import os
import select
import sys
import time
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from torch import Tensor
from torch.nn.parameter import is_lazy

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.commands.export_state import NOT_STORED, UNKNOWN, TrainedState
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.experiment import Evaluate
from dd_lightning.experiment.training.harness import Harness
from dd_lightning.experiment.training.task import task_validation
from dd_lightning.experiment.training.task_trainer import is_built_in
from dd_lightning.experiment.training.validation import VALIDATION_LOSS, loss_name
from dd_lightning.files import write_atomically
from dd_lightning.protocol.messages import Extra
from dd_lightning.records.quality import EXAMPLES
from dd_lightning.records.tape import EVALUATIONS, TapeWriter, read_evaluations
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.stored.checkpoint import WholeCheckpoint
from dd_lightning.syncer.best import kept_if_best
from dd_lightning.syncer.folder import list_checkpoints
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.parts import NEWEST, Choice, find_checkpoint
from dd_lightning.theta import load_theta, read_whole

log = logging.getLogger(__name__)
INITIAL = "-0.ckpt"  # how the name of the initial values' checkpoint ends
POLL_S = 0.2
NICE = 10  # the learners come first
MOST_EXAMPLES = 4
PICTURE_PIXELS = 224
EXAMPLES_EVERY = 10  # the first so many evaluations have examples, then one in so many


def main(config: Path) -> None:
    """Evaluate as long as stdin is open, then the last checkpoint."""
    os.nice(NICE)
    values = read_stored(config)
    folder = config.absolute().parent
    mask_output(values)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    evaluator = Evaluator(values, folder)
    done = newest_evaluated(folder)
    every_s = read_struct(Evaluate, values["evaluate"], "evaluate.").every_s
    due = 0.0
    is_last = False
    while not is_last:  # once more after the end: the run may have been over before we began
        is_last = _stdin_closes(POLL_S)
        if time.monotonic() < due:
            continue
        initial = None if done else _initial_choice(folder)
        try:
            found = find_checkpoint(folder / "syncer", initial or NEWEST)
        except (SettingError, FileNotFoundError):
            continue  # there is none yet
        if found.path == done:
            continue
        try:
            evaluator.evaluate(found, initial=bool(initial), final=False)
        except ValueError:
            if all(map(Path.exists, found.files)):
                raise
            continue  # removed for newer ones since it was listed
        done = found.path
        due = time.monotonic() + every_s
    if list_checkpoints(folder / "syncer"):
        evaluator.evaluate(find_checkpoint(folder / "syncer"), initial=False, final=True)


def _initial_choice(run: Path) -> Choice | None:
    """Choose the checkpoint of the initial values, if there is a sound one."""
    oldest = read_history(run / "syncer")[-1:]
    return next((Choice(names=[info.file]) for info in oldest if info.file.endswith(INITIAL)), None)


class Examples(pl.Callback):
    """Collects what a module's `validation_examples(batch)` yields for the first batch.

    Each example has a PIL `picture`, which is saved in the run's folder, and the texts `generated`,
    `expected` and perhaps `prompt`.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.is_due = False
        self.found: list[dict[str, str]] = []

    def on_validation_batch_end(
        self, trainer: pl.Trainer, pl_module: Any, outputs: Any, batch: Any, *_: Any, **__: Any
    ) -> None:
        if not self.is_due or not hasattr(pl_module, "validation_examples"):
            return
        self.is_due = False
        try:
            with trainer.precision_plugin.forward_context():
                for example in islice(pl_module.validation_examples(batch), MOST_EXAMPLES):
                    name = f"{EXAMPLES}/{len(self.found)}.jpg"
                    picture = example["picture"]
                    (self._folder / EXAMPLES).mkdir(exist_ok=True)
                    picture.thumbnail((PICTURE_PIXELS, PICTURE_PIXELS))
                    picture.save(data := io.BytesIO(), "JPEG", quality=90)
                    write_atomically(self._folder / name, data.getvalue())
                    self.found.append({**example, "picture": name})
        except Exception as error:  # the loss must not be lost with them
            log.warning("the task's examples cannot be made: %r", error)


class Evaluator:
    """Validates checkpoints of one run folder with the task's own validation_step."""

    def __init__(self, values: Mapping[str, Any], folder: Path) -> None:
        self._folder = folder
        self._values = values
        self._task = values["task"]
        self._examples = Examples(folder)
        self._count = 0
        self._harness = Harness(values)
        self._validation = task_validation(values, [self._examples, self._harness])

    def count_weights(self) -> int:
        """Return the number of the model's weights, as far as it has made its layers."""
        module: Any = self._validation.module
        if is_built_in(self._values) and hasattr(module, "count_weights"):
            return int(module.count_weights())  # It makes its network only for a Trainer.
        return sum(weight.numel() for weight in module.parameters() if not is_lazy(weight))

    def evaluate(self, checkpoint: WholeCheckpoint, initial: bool, final: bool) -> dict[str, Any]:
        """Append the loss and metrics of one checkpoint to `evaluations.jsonl`; return them."""
        with kept_if_best(self._folder, checkpoint.path):
            theta = read_whole(checkpoint)
            return self.evaluate_theta(theta.whole, theta.path.name, initial, final, theta.extra)

    def evaluate_theta(
        self,
        theta: Mapping[str, Tensor],
        name: str,
        initial: bool,
        final: bool,
        extra: Mapping[str, Extra] | None = None,
        **position: Any,
    ) -> dict[str, Any]:
        """The same for parameters by name, which the tape knows as checkpoint `name`.

        Weights that are in no checkpoint come with their `position`: step, tokens and time.
        `extra` has the records of the tensors that are not merged.
        """
        unknown: list[str] = []

        def load(module: pl.LightningModule) -> None:
            if not extra:
                load_theta(module, theta)
                return
            state = TrainedState.of_weights(theta, extra, kinds={})
            state.into_module(module)
            if not {*state.missing.values()} <= {NOT_STORED, UNKNOWN}:
                raise SettingError(f"the evaluator's model lacks {state.describe_missing()}.")
            # What the run does not store must not enter a loss unnoticed, so it is made NaN.
            unknown[:] = [state.describe_missing()] if state.missing else []
            for key, value in module.state_dict().items():
                is_float = isinstance(value, Tensor) and value.is_floating_point()
                if is_float and state.missing.get(canonical_name(key)) == NOT_STORED:
                    value.fill_(math.nan)
            if state.missing and self._count == 1:
                log.warning("the evaluator's model lacks %s", state.describe_missing())

        if configure_for := getattr(self._validation.module, "configure_for", None):
            configure_for(theta)  # its shapes follow the weights
        self._examples.found = []
        self._count += 1
        is_early = self._count < EXAMPLES_EVERY
        self._examples.is_due = final or is_early or self._count % EXAMPLES_EVERY == 0
        metrics = self._validation.metrics(load) | self._harness.scores
        if unknown and math.isnan(metrics[loss_name(metrics, self._task)]):
            raise SettingError(
                f"the validation loss cannot be computed without {unknown[0]}. Leave them out of "
                "`validation_step`, or evaluate an export that `--learner` has completed."
            )
        found = {
            "file": name,
            "loss": metrics.pop(loss_name(metrics, self._task)),
            "metrics": metrics,
            "initial": initial,
            "final": final,
            **position,
            **({EXAMPLES: self._examples.found} if self._examples.found else {}),
        }
        with contextlib.closing(TapeWriter(self._folder / EVALUATIONS)) as written:
            written.write("evaluation", 0.0, **found)
        log.info("%s: %s %.4f", name, VALIDATION_LOSS, found["loss"])
        return found


def newest_evaluated(folder: Path) -> Path | None:
    """The checkpoint that an earlier start of the run evaluated last: it is not repeated."""
    files = [found["file"] for found in read_evaluations(folder)]
    return folder / "syncer" / files[-1] if files else None


def _stdin_closes(timeout_s: float) -> bool:
    """Whether stdin reached its end; waits for that at most `timeout_s`."""
    ready, _, _ = select.select([sys.stdin], [], [], timeout_s)
    return bool(ready) and not os.read(sys.stdin.fileno(), 4096)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
