"""A user's script for each loop but Lightning's Trainer: `loops.py LOOP [resume]`.

The first start saves in the folder LOOP after `SAVED_AT` steps, and waits to be killed. The second
goes on from there, and prints the number of steps that it has made.
"""

import sys
import time
from pathlib import Path

import torch

import dd_lightning

SAVED_AT, STEPS = 40, 80
X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))


def wait_for_the_others(step):
    """Keep the three loops in step: one that fell behind would skip steps, and save elsewhere."""
    Path(f"{sys.argv[1]}-{step}.log").touch()
    deadline = time.monotonic() + 300
    while not all(Path(f"{name}-{step}.log").exists() for name in LOOPS):
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1))
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        if "resume" not in sys.argv:
            wait_for_the_others(self.calls)
        elif self.calls == 1:  # or two may finish the run while the third imports its library
            wait_for_the_others("resumed")
        if self.calls > SAVED_AT and "resume" not in sys.argv:
            Path(sys.argv[1], "saved").touch()
            time.sleep(600)
        time.sleep(0.02)
        return {"loss": torch.nn.functional.mse_loss(self.net(x), x.sum(1, keepdim=True))}


def plain(model, resumes):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    with dd_lightning.Learner(model, optimizer, scheduler=scheduler, max_steps=STEPS) as learner:
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "learner": learner}
        if resumes:
            for name, state in torch.load("plain/state.pt").items():
                parts[name].load_state_dict(state)
        while not learner.done:
            model(X)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            learner.step(tokens=len(X))
            if model.calls == SAVED_AT:
                torch.save(
                    {name: one.state_dict() for name, one in parts.items()}, "plain/state.pt"
                )


def fabric(model, resumes):
    from lightning import Fabric

    fabric = Fabric(accelerator="cpu", strategy=dd_lightning.FabricStrategy(max_steps=STEPS))
    wrapped, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=1e-2))
    state = {"model": wrapped, "optimizer": optimizer}
    if resumes:
        fabric.load("fabric/state.ckpt", state)
    while not fabric.strategy.learner.done:
        fabric.backward(wrapped(X)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if model.calls == SAVED_AT:
            fabric.save("fabric/state.ckpt", state)
    fabric.strategy.learner.end()


def huggingface(model, resumes):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "huggingface", max_steps=STEPS, save_steps=SAVED_AT, learning_rate=1e-2, use_cpu=True,
        report_to="none", disable_tqdm=True,
    )  # fmt: skip
    data, callback = [{"x": row} for row in X] * STEPS, dd_lightning.DecoupledDiLoCoCallback()
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[callback])
    trainer.train(resume_from_checkpoint=resumes)


LOOPS = {"plain": plain, "fabric": fabric, "huggingface": huggingface}

if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(exist_ok=True)
    trained = Model()
    LOOPS[sys.argv[1]](trained, "resume" in sys.argv)
    print(trained.calls, flush=True)
