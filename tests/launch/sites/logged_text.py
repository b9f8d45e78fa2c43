"""The text task, with a row in `steps.jsonl` for each step. A file `../spike` spoils its labels."""

import json
import os

from dd_lightning.tasks.text import GPTModule


class LoggedText(GPTModule):
    def training_step(self, batch, batch_index):
        self.samples = [bytes(one.tolist()).hex() for one in batch["input_ids"]]
        if os.path.exists("../spike"):
            batch = batch | {"labels": batch["labels"].flip(1)}
        return super().training_step(batch, batch_index)

    def on_train_batch_end(self, outputs, batch, batch_index):
        if self.trainer.strategy.is_idle:
            return
        row = {
            "step": self.trainer.strategy.schedule_step,
            "max_steps": self.trainer.max_steps,
            "lr": self.trainer.optimizers[0].param_groups[0]["lr"],
            "decay": self.trainer.optimizers[0].param_groups[0]["weight_decay"],
            "clip": self.trainer.gradient_clip_val,
            "loss": outputs["loss"].item(),
            "samples": self.samples,
        }
        with open("steps.jsonl", "a") as file:
            print(json.dumps(row), file=file)
