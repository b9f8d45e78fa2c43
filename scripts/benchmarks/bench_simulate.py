"""What virtual time costs: a simulated run's processor time beside that of plain Trainers.

python scripts/benchmarks/bench_simulate.py [--learners 16] [--steps 30] [experiment=benchmark ...]

Two runs, the second three times as long; figures are of their difference, so that start and end do
not count. Processor time, since wall time on a busy machine measures the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from hydra import compose, initialize_config_module
from lightning.pytorch.callbacks import LambdaCallback
from omegaconf import OmegaConf

from dd_lightning.experiment.running.view import open_view
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.experiment.training.task import build_data, build_module, check_task
from dd_lightning.lab.simulate import run
from dd_lightning.lab.simulate.learner import VirtualLearner
from dd_lightning.lab.simulate.run import SimulatedRun

LONGER = 3


class MeasuredLearner(VirtualLearner):
    """Counts the processor time of all learners' steps, without what lets virtual time pass."""

    steps_s = 0.0

    def on_train_batch_start(self, *arguments: Any) -> None:
        super().on_train_batch_start(*arguments)
        MeasuredLearner.steps_s -= time.thread_time()

    def on_train_batch_end(self, *arguments: Any) -> None:
        super().on_train_batch_end(*arguments)
        MeasuredLearner.steps_s += time.thread_time()

    def _make_step(self) -> None:
        MeasuredLearner.steps_s += time.thread_time()
        super()._make_step()
        MeasuredLearner.steps_s -= time.thread_time()


run.VirtualLearner = MeasuredLearner


def settings_of(*overrides: str) -> Settings:
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        config = compose("config", ["experiment=smoke", "mode=simulate", *overrides])
    return check_settings(OmegaConf.to_container(config, resolve=True))


def plain_step_s(settings: Settings, steps: int) -> float:
    """Return the processor seconds of a step of the same task in a plain Trainer."""
    values = settings.values
    ends_s = []
    clock = LambdaCallback(on_train_batch_end=lambda *_: ends_s.append(time.process_time()))
    quiet = {"logger": False, "enable_checkpointing": False, "callbacks": [clock]}
    trainer = pl.Trainer(**values["trainer"] | quiet | {"max_steps": steps + 1, "devices": 1})
    trainer.fit(build_module(values), datamodule=build_data(values))
    return (ends_s[-1] - ends_s[0]) / steps


def play(folder: Path, *overrides: str) -> tuple[float, float, float]:
    """Processor seconds and wall seconds of one run, and processor seconds of its steps."""
    settings = settings_of(*overrides)
    data = check_task(settings.values, settings.syncer.num_data_slots)
    simulated = SimulatedRun(settings, folder, data, open_view(folder), draw=False)
    MeasuredLearner.steps_s = 0.0
    cpu_s = time.process_time()
    wall_s = time.perf_counter()
    with contextlib.redirect_stdout(sys.stderr):
        outcome = simulated.execute()
    if outcome.status != "finished":
        raise RuntimeError(f"the run failed: {outcome.problems}")
    spent_s = time.process_time() - cpu_s, time.perf_counter() - wall_s
    return *spent_s, MeasuredLearner.steps_s


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--learners", type=int, default=16)
    parser.add_argument("--steps", type=int, default=30, help="of each learner in the short run")
    parser.add_argument("overrides", nargs="*", help="Hydra's, for both runs")
    arguments = parser.parse_intermixed_args()
    torch.set_num_threads(1)
    given = [f"learners={arguments.learners}", "evaluate.every_s=1000", *arguments.overrides]
    with tempfile.TemporaryDirectory() as temporary:
        play(Path(temporary) / "warm-up", "trainer.max_steps=2", *given)
        before_s = plain_step_s(settings_of(*given), LONGER * arguments.steps)
        short, long = (
            play(Path(temporary) / str(steps), f"trainer.max_steps={steps}", *given)
            for steps in (arguments.steps, LONGER * arguments.steps)
        )
    plain_s = (before_s + plain_step_s(settings_of(*given), LONGER * arguments.steps)) / 2
    cpu_s, wall_s, steps_s = (after - before for before, after in zip(short, long, strict=True))
    num_steps = (LONGER - 1) * arguments.steps * arguments.learners
    print(f"learners             {arguments.learners:>8}")
    print(f"a step               {1000 * steps_s / num_steps:>8.2f} ms of CPU time")
    print(f"all else, per step   {1000 * (cpu_s - steps_s) / num_steps:>8.2f} ms")
    print(f"overhead             {cpu_s / steps_s - 1:>8.1%}")
    print(f"beside plain loops   {cpu_s / num_steps / plain_s:>8.2f} times their CPU time")
    print(f"CPU / wall           {cpu_s / wall_s:>8.1%} (below 100%: the machine was busy)")


if __name__ == "__main__":
    main()
