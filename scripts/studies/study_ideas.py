"""Tries ideas that might bring decoupled training nearer to data-parallel training.

python scripts/studies/study_ideas.py [--folder runs/ideas]

Each is a change of the shipped settings on `compare_text` with Muon, in virtual time, three seeds.
Runs that have finished are not made again.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable, Iterable
from pathlib import Path
from unittest import mock

import torch
from compare_optimizers import SEEDS, Row

from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.protocol import run_state
from dd_lightning.protocol.run_state import RoundBook
from dd_lightning.syncer.folder import list_checkpoints
from dd_lightning.theta import load_parameters, load_theta

AVERAGED = 8  # checkpoints
DECAY = 0.7  # the weight of each checkpoint, beside that of the next
OUTER = "algorithm.outer"
LAST_PHASE = "the last fifth with merges three times as often"
IDEAS: dict[str, tuple[str, ...]] = {
    "shipped": ("checkpoint.keep=100", "checkpoint.every_s=0.5"),
    "Nesterov momentum every fourth merge": (
        f"+{OUTER}._target_=study_ideas.DelayedNesterov",
        f"{OUTER}.momentum=0.8",
    ),
    **{
        f"Adam as outer optimizer, rate {rate}": (
            f"+{OUTER}._target_=torch.optim.Adam",
            f"~{OUTER}.momentum",
            f"{OUTER}.lr={rate}",
        )
        for rate in (0.01, 0.03)
    },
    "twice the batch, half the steps": ("task.data.batch_size=8", "trainer.max_steps=120"),
    "half the batch, twice the steps": ("task.data.batch_size=2", "trainer.max_steps=480"),
    **{
        f"second moments of AdamW kept longer, {beta}": (f"+task.module.optimizer.beta2={beta}",)
        for beta in (0.98, 0.995)
    },
    "merges twice as often": ("algorithm.sync_every=6",),
    LAST_PHASE: (),
}


class DelayedNesterov(torch.optim.Optimizer):
    """Every merge is a plain step; every fourth moves on by the momentum of the four too."""

    def __init__(
        self, params: Iterable[torch.nn.Parameter], lr: float, momentum: float, every: int = 4
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "every": every})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._move(parameter, self.state[parameter], group)

    def _move(self, parameter: torch.Tensor, state: dict, group: dict) -> None:
        gradient = parameter.grad
        every = group["every"]
        if not state:
            state["momentum"] = torch.zeros_like(gradient)
            state["sum"] = torch.zeros_like(gradient)
            state["count"] = 0
        state["sum"] += gradient
        state["count"] += 1
        parameter.sub_(gradient, alpha=group["lr"])
        if state["count"] % every == 0:
            state["momentum"].mul_(group["momentum"]).add_(state["sum"], alpha=1 / every)
            state["sum"].zero_()
            parameter.sub_(state["momentum"], alpha=group["lr"] * group["momentum"])


class ShortLastPhase(RoundBook):
    """Rounds come three times as often from step 192 of 240 on."""

    FROM_STEP = 192
    TIMES = 3

    def due(self, clock: int) -> bool:
        """Whether the next round's time has come."""
        if clock >= self.FROM_STEP and not getattr(self, "has_begun", False):
            self.has_begun = True
            self.sync_every //= self.TIMES
            self.offset = clock * self.fragments - self.next_round * self.sync_every
        return super().due(clock)


def averaged_loss(run: Path) -> float:
    """Validation loss of an average of the run's last checkpoints, newer ones counting more."""
    newest = list_checkpoints(run / "syncer")[:AVERAGED]
    weights = [DECAY**age for age in range(len(newest))]
    found = [load_parameters(path) for path in newest]
    average = {
        name: sum(w * gradient[name] for w, gradient in zip(weights, found, strict=True))
        / sum(weights)
        for name in found[0]
    }
    trained = load_trained(run)
    load_theta(trained.module, average)
    return trained.validate()["val_loss"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, default=Path("runs/ideas"))
    arguments = parser.parse_args()
    print("| idea | loss | to the shipped settings |\n|---|---|---|", flush=True)
    base = 0.0
    for number, (idea, changed) in enumerate(IDEAS.items()):
        row = Row("compare_text", "decoupled", "muon", arguments.folder / str(number), changed)
        book = ShortLastPhase if idea == LAST_PHASE else RoundBook
        with mock.patch.object(run_state, "RoundBook", book):
            losses = [row.run(1.0, seed, "report")[0] for seed in SEEDS]
        base = base or statistics.mean(losses)
        show(idea, losses, base)
        if number == 0:
            runs = arguments.folder / "0" / "compare_text" / "decoupled_muon"
            averaged = [averaged_loss(runs / f"report_{seed}_1") for seed in SEEDS]
            show("an average of the last global weights", averaged, base)


def show(idea: str, losses: list[float], base: float) -> None:
    mean = statistics.mean(losses)
    spread = statistics.stdev(losses)
    print(f"| {idea} | {mean:.4f} ± {spread:.4f} | {mean / base - 1:+.1%} |", flush=True)


if __name__ == "__main__":
    main()
