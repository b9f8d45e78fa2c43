"""One rank of plain Lightning's DDP, which trains every task here: `real_ddp.py STEPS`."""

import os
import sys
from pathlib import Path

import lightning as L
from hydra.utils import instantiate
from omegaconf import OmegaConf
from tasks_of_others import Diary

for file in sorted(Path(__file__).parent.glob("conf/task/*.yaml")):
    config = OmegaConf.load(file)
    L.seed_everything(1, workers=True)
    module, data = instantiate(config.module), instantiate(config.data)
    trainer = L.Trainer(
        strategy="ddp_find_unused_parameters_true",
        accelerator="cpu",
        devices=2,
        max_steps=int(sys.argv[1]),
        gradient_clip_val=1.0 if module.automatic_optimization else None,
        accumulate_grad_batches=4 if file.stem == "accumulated" else 1,
        limit_val_batches=1.0 if file.stem == "template" else 0,
        num_sanity_val_steps=0,
        callbacks=[Diary()],
        default_root_dir=f"{file.stem}/learners/{os.environ['LOCAL_RANK']}",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, data)
assert not [name for name in sys.modules if name.startswith("dd_lightning.lab.")]
# All is written. If the interpreter shut down while a thread of gloo still releases the tensors of
# the last collective, torch would abort the process (pytorch/pytorch#190489).
sys.stdout.flush()
os._exit(0)
