"""torchtitan's Trainer as a learner. It takes the arguments of `torchtitan.train`."""

import pickle
import sys
from dataclasses import dataclass, fields

import torch
from torchtitan.components.data.loader import GrainDataLoader
from torchtitan.config import ConfigLoader
from torchtitan.observability.logging import init_logger
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine

import dd_lightning


class SiteLoader(GrainDataLoader):
    @dataclass(kw_only=True, slots=True)
    class Config(GrainDataLoader.Config):
        pass

    def __init__(self, config, *, dp_world_size, dp_rank, **rest):
        # Streams are dealt in turn, and other data in blocks. These numbers give a site the same
        # part, however many ranks it has.
        slot = dd_lightning.data_slot()
        in_turn = dp_rank * slot.count + slot.index
        in_blocks = slot.index * dp_world_size + dp_rank
        rank = in_turn if "StreamingSource" in repr(config.dataset) else in_blocks
        super().__init__(config, dp_world_size=slot.count * dp_world_size, dp_rank=rank, **rest)


class LearnerEngine(TrainingEngine):
    def __init__(self, config, **rest):
        super().__init__(config, **rest)
        config.dump_folder += f"/slot-{dd_lightning.data_slot().index}"
        self.output_dir = config.dump_folder

    def initialize(self, **options):
        super().initialize(**options)
        self.learner = dd_lightning.Learner(
            self.model_parts[0],
            self.optim.optimizers,
            scheduler=self.optim.lr_schedulers,
            max_steps=self.config.training.steps,
            own_order=False,  # the loader above divides the data
        )

    def optim_step(self):
        grad_norm = super().optim_step()
        tokens = self.config.training.num_tokens_per_microbatch_per_dp_rank
        ranks = self.parallelism_context
        loss = self.loss * (ranks.world_size // ranks.tp)  # each rank has its share of the mean
        self.learner.step(tokens * self.num_accumulation_steps // ranks.cp, loss=loss)
        return grad_norm

    def save_checkpoint(self, *, last_step=False):
        if self.learner.done:
            self.learner.load_global()
        return super().save_checkpoint(last_step=self.learner.done)

    def state_dict(self):  # as one value, since torch loads only the keys that a new learner has
        return super().state_dict() | {"learner": pickle.dumps(self.learner.state_dict())}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.learner.load_state_dict(pickle.loads(state["learner"]))


class LearnerTrainer(Trainer):
    engine_cls = LearnerEngine

    def __init__(self, config):
        given = config.dataloader
        values = {field.name: getattr(given, field.name) for field in fields(given)}
        config.dataloader = SiteLoader.Config(**values)
        super().__init__(config)

    def should_continue_training(self):
        return not self.engine.learner.done

    def train(self):
        paused = self.engine.learner.paused()  # nobody waits for a validation or a save
        if self.config.validator:
            self.validator.validate = paused(self.validator.validate)
        if self.config.checkpointer:
            self.engine.checkpointer.dcp_save = paused(self.engine.checkpointer.dcp_save)
        try:
            super().train()
        finally:
            self.engine.learner.end(sys.exception())


if __name__ == "__main__":
    init_logger()
    trainer = LearnerTrainer(ConfigLoader().load())
    try:
        trainer.train()
    finally:
        trainer.close()
    torch.distributed.destroy_process_group()
