"""`python -m tests.together FOLDER COUNT MODULE ARGUMENTS`: run a module whose learner
makes its first step only when COUNT learners are ready for theirs. They meet in FOLDER.

Otherwise one process may finish a short run before another has joined.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path

from dd_lightning.learner.learner import Learner
from tests.syncer_process import until

# The same as a method of a LightningModule, for two learners under `dd-lightning run`.
START_TOGETHER = """
    def on_train_start(self):
        import os, pathlib, time
        pathlib.Path(os.environ["DD_LEARNER"] + ".ready").touch()
        for _ in range(600):
            if len(list(pathlib.Path().glob("*.ready"))) < 2:
                time.sleep(0.1)
"""


def hold_first_step(folder: Path, count: int) -> None:
    start = Learner.start

    def start_together(learner: Learner) -> None:
        Learner.start = start
        start(learner)
        (folder / f"{os.getpid()}.ready").touch()
        until(lambda: len(list(folder.glob("*.ready"))) >= count)

    Learner.start = start_together


if __name__ == "__main__":
    folder, count, *sys.argv = sys.argv[1:]
    hold_first_step(Path(folder).resolve(), int(count))
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
