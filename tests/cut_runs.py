"""Runs over real sockets with learners as threads, which can be cut, thrown away and restored."""

from __future__ import annotations

import contextlib
import os
import threading
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.records import read_tape
from dd_lightning.syncer.folder import read_manifest
from dd_lightning.syncer.run import SyncerRun
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.transport.learner_channel import OperatorChannel
from dd_lightning.transport.rendezvous import lookup
from tests.trainers import QUIET, WAIT_S, Regression, StartTogether


class Batches:
    """An endless, resumable stream of batches; batch k is the same whenever it is drawn."""

    def __init__(self, seed: int, rows: int = 4) -> None:
        self.seed, self.rows, self.position = seed, rows, 0

    def __iter__(self):
        while True:
            generator = torch.Generator().manual_seed(1000 * self.seed + self.position)
            self.position += 1
            x = torch.randn(self.rows, 3, generator=generator)
            yield x, torch.randn(self.rows, 1, generator=generator)

    def __len__(self) -> int:
        return 1 << 30  # Lightning fetches one ahead of a stream without a length

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.position = state["position"]


class Model(Regression):
    """With a choice of optimizer, and a schedule."""

    def __init__(self, seed: int, optimizer: str = "sgd") -> None:
        super().__init__(seed)
        self.optimizer = optimizer

    def configure_optimizers(self):
        if self.optimizer == "sgd":
            optimizer = torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.5)
        else:
            optimizer = torch.optim.AdamW(self.parameters(), lr=self.lr)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 5, gamma=0.9)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": schedule, "interval": "step"},
        }


class AtStep(pl.Callback):
    """Calls `what()` once, at the end of the batch after which so many steps are done."""

    def __init__(self, step: int, what) -> None:
        self.step, self.what = step, what

    def on_train_batch_end(self, trainer, module, *_: object) -> None:
        if trainer.global_step == self.step:
            self.what()


class Run:
    """One start of the syncer in the main thread, with its learners as threads.

    Args:
        cut: restore the whole run from this one.
        resume: go on from the syncer's newest checkpoint.
        callbacks: made for each learner by `callbacks(run, index)`.
        data: makes a learner's loader from its index.
        options: more of its Trainer.
    """

    def __init__(
        self,
        folder: Path,
        config,
        steps: int,
        modules,
        *,
        cut=None,
        resume=False,
        callbacks=None,
        learners=None,
        data=Batches,
        **options,
    ) -> None:
        self.folder, self.config, self.steps, self.modules = folder, config, steps, modules
        self.cut, self.resume, self.options = cut, resume or cut is not None, options
        self.data = data
        self.errors: list[BaseException] = []
        self.trainers: list[pl.Trainer] = []
        self.learners = range(len(modules)) if learners is None else learners
        self._callbacks = callbacks or (lambda run, index: [])
        self.manifest = read_manifest(folder / "syncer", cut) if cut else None
        self.syncer: SyncerRun | None = None

    def execute(self) -> str:
        """To its end; its status. The first error of a learner is raised."""
        settings = SyncerSettings(
            "tcp://127.0.0.1:0", self.folder, self.resume, self.config, cut=self.cut
        )  # fmt: skip
        with contextlib.ExitStack() as close:
            self.syncer = SyncerRun(settings, close)
            threads = [
                threading.Thread(target=self._guarded, args=(i,), daemon=True)
                for i in self.learners
            ]
            for thread in threads:
                thread.start()
            outcome = self.syncer.execute()
        for thread in threads:
            thread.join(WAIT_S)
            assert not thread.is_alive(), "a learner does not end"
        if self.errors:
            raise self.errors[0]
        return outcome.status

    def tape(self) -> list[dict]:
        return list(read_tape(self.folder / "tape.jsonl"))

    def stop(self) -> None:
        """Throw it away."""
        self.syncer.server.request_stop("thrown away")

    def _guarded(self, index: int) -> None:
        try:
            self._train(index)
        except BaseException as error:
            self.errors.append(error)
            os.kill(os.getpid(), 2)  # the syncer is not to wait for it

    def _train(self, index: int) -> None:
        name = str(index)
        strategy = DecoupledDiLoCoStrategy(self.syncer.address, learner=name, data="none")
        trainer = pl.Trainer(
            **QUIET, strategy=strategy, max_steps=self.steps,
            default_root_dir=str(self.folder / "learners" / name),
            callbacks=self._callbacks(self, index), **self.options,
        )  # fmt: skip
        self.trainers.append(trainer)
        file = self.manifest["learners"][name]["file"] if self.manifest else None
        trainer.fit(self.modules[index], self.data(index), ckpt_path=file)


def cut_and_throw_away(
    folder: Path, config, steps: int, modules, at_step: int, more=lambda index: [], **options
) -> dict[str, Any]:
    """Run until a cut asked for at that step of learner 0 is complete; its manifest.

    Args:
        more: callbacks of a learner, by its index.
        options: as of `Run`.
    """
    barrier = threading.Barrier(len(modules))
    found: list = []

    def ask(run: Run) -> None:
        channel = OperatorChannel(lookup(run.syncer.address, WAIT_S), connect_timeout_s=WAIT_S)

        def wait() -> None:
            try:
                found.append(channel.ask("checkpoint", WAIT_S))
            finally:
                channel.close()
                run.stop()

        threading.Thread(target=wait, daemon=True).start()

    def callbacks(run: Run, index: int):
        asks = [AtStep(at_step, lambda: ask(run))] if index == 0 else []
        return [StartTogether(barrier), *more(index), *asks]

    run = Run(folder, config, steps, modules, callbacks=callbacks, **options)
    assert run.execute() == "interrupted"
    (manifest,) = found
    return manifest
