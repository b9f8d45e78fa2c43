"""What a notebook does: it calls `fit` twice, with a syncer that stays in between."""

import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringDataModule, DemoModel

from dd_lightning import DecoupledDiLoCoStrategy

model = DemoModel()
for epochs in (1, 2):  # two cells
    strategy = DecoupledDiLoCoStrategy("tcp://127.0.0.1:29400", learner="notebook")
    pl.Trainer(strategy=strategy, devices=1, max_epochs=epochs).fit(model, BoringDataModule())
strategy.load_global(model)
