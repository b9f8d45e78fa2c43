"""The strategy that users name: what it is told, and how it takes in the user's own strategy."""

from __future__ import annotations

import functools
import types
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Self

from dd_lightning.learner.hooks import LearnerHooks
from dd_lightning.learner.inner import inner_strategy, over
from dd_lightning.learner.lightning import Strategy
from dd_lightning.learner.loops.fabric import FabricStrategy, is_of_fabric
from dd_lightning.learner.loops.trainer_folders import wrap_lightning
from dd_lightning.learner.options import Options


class CombinedStrategy(LearnerHooks):
    """Creates, at runtime, a class that inherits from our strategy and the user's own.

    So Lightning sees a DDPStrategy (or whatever it is) with every option that the user gave, and
    each hook of ours runs before that one's. `__new__` stands in a base, not in the strategy
    itself, because LightningCLI would else read its arguments instead of those of `__init__`.
    """

    named_class: type[CombinedStrategy]  # what the user has called: this, or a class derived

    def __new__(
        cls, syncer: str | None = None, learner: Any = None, inner: Any = "auto", **options: Any
    ) -> Self:
        """An object of a class made for `cls` and the class of `inner`."""
        if is_of_fabric(inner):
            return FabricStrategy(syncer, learner, inner, **options)  # type: ignore[return-value]
        users = inner_strategy(inner)
        strategy: Any = _bare(cls, type(users))
        strategy.__dict__.update(vars(users))
        return strategy

    def _extend(self, inner: type[Strategy]) -> None:
        self.__class__ = _combined(self.named_class, inner)

    def __reduce__(self) -> tuple[Any, ...]:
        """The class is made at runtime, so pickle keeps the two that it is made of."""
        return _bare, (self.named_class, self.inner_class), self.__getstate__()


@functools.cache
def _combined(named: type[CombinedStrategy], inner: type[Strategy]) -> type[CombinedStrategy]:
    bases = (over(inner), named, inner)
    body = {"named_class": named, "inner_class": inner, "__module__": __name__}
    return types.new_class(
        f"{named.__name__}Over{inner.__name__}",
        bases,
        exec_body=lambda namespace: namespace.update(body),
    )


def _bare(named: type[CombinedStrategy], inner: type[Strategy]) -> Any:
    wrap_lightning()
    return object.__new__(_combined(named, inner))


class DecoupledDiLoCoStrategy(CombinedStrategy):
    """Trains a Trainer's model as one learner of a Decoupled DiLoCo run::

        strategy = DecoupledDiLoCoStrategy(inner="ddp")
        trainer = pl.Trainer(strategy=strategy, devices=8, max_steps=100_000)

    While the syncer is offline, the learner keeps training, and uploads that work when the syncer
    returns. A learner that is killed loses the work since its last upload. After a restart it
    goes on with its next batch. A stream reads its way back, unless the data module has `skip_to`.

    `dd-lightning run` and `join` set `syncer`, `learner` and `key` through the environment.

    Args:
        syncer: Give the address as "tcp://HOST:PORT", or the run's folder on shared storage.
            Separate several syncers by commas. The default is `DD_SYNCER`.
        learner: This id must stay the same after a restart. The default is `DD_LEARNER`, or else
            the host name.
        inner: Choose the strategy within this learner: "ddp", "ddp_spawn", "fsdp", "fsdp2",
            "single_device", or a strategy object, whose options are kept. "auto" uses DDP if there
            are several devices. An untested class draws a warning, and a strategy of Fabric gives a
            `FabricStrategy`. Only rank 0 connects to the syncer, and a failed rank ends only its
            own learner.
        key: This file from `dd-lightning keys new` encrypts the connection, and authenticates both
            ends. The default is `DD_KEY`.
        tokens: This function counts the tokens of a batch, if the module has no
            `count_tokens(batch)`. The default is the sum of the attention mask, or else the size of
            `input_ids`, or else the batch size.
        data: By default the syncer deals the samples, and an epoch is divided among the planned
            learners. "seed" keeps whole epochs, and "shard" also divides a stream by samples.
            "none" leaves the loader alone, and "live" does not even resume it after a restart.
        connect_timeout: `fit` raises ConnectionError if the first connection takes longer than this
            many seconds. Later outages have no time limit.
        takeover: If True, this learner replaces a connected learner with the same id.
        data_slot: Ask for this part of the data, from 0 to `max_learners - 1`. By default the
            syncer chooses.
        validate_global: If True, each validation during `fit` first evaluates the global weights,
            and logs their metrics with the prefix "global/".
        ckpt_weights_only: If False, `fit(ckpt_path=...)` unpickles any object, such as a DictConfig
            among the hyperparameters, so load only files that you trust. By default Lightning's own
            `weights_only` applies.
        own_randomness: If False, the global random generators stay as the script has seeded them,
            so learners with the same seed draw the same noise and dropout masks.
        tokenizer: This Hugging Face tokenizer or processor is compared between learners, and
            exported with the model. The default is the attribute `processor` or `tokenizer` of the
            module or the data module.
        meaning: All learners must agree on these named values, such as class labels. They are added
            to those from a method `weights_meaning()` of the module or the data module.
        may_differ: List the compared fields in which this learner may differ from the run. The
            default is `DD_MAY_DIFFER`.
        sets_rates: This has no effect under a Trainer, whose own counters follow the run.
        own_order: False leaves the loader alone, as `data="none"` does.
        start_weights: In a learner that joins late, `on_train_start` sees the weights that the
            "script" has built, as in the first learner. Choose "global" for the run's trained ones.
        start_epoch: A learner that is behind passes through every epoch from "zero" on, so that
            their hooks run. Choose "run" to go straight to the run's epoch.
        prepare_data: Copies of the script in one folder call this hook "once" between them, as
            DDP's ranks do, or "each" in turn. "auto" means "once" if their command lines are equal
            and the hook sets no attribute.

    Raises:
        ValueError: An argument has a value that is not allowed.
    """

    def __init__(
        self,
        syncer: str | None = None,
        learner: str | int | None = None,
        inner: str | Strategy = "auto",
        *,
        key: str | None = None,
        tokens: Callable[[Any], int] | None = None,
        data: str = "auto",
        connect_timeout: float | timedelta = 60.0,
        takeover: bool = False,
        data_slot: int | None = None,
        validate_global: bool = False,
        ckpt_weights_only: bool | None = None,
        own_randomness: bool = True,
        tokenizer: Any = None,
        meaning: Mapping[str, Any] | None = None,
        may_differ: str | Sequence[str] = (),
        sets_rates: bool = False,
        own_order: bool | str = "auto",
        start_weights: str = "auto",
        start_epoch: str = "auto",
        prepare_data: str = "auto",
    ) -> None:
        self.options = Options.of(
            syncer,
            learner,
            key=key,
            tokens=tokens,
            data=data,
            connect_timeout=connect_timeout,
            takeover=takeover,
            data_slot=data_slot,
            own_randomness=own_randomness,
            tokenizer=tokenizer,
            meaning=meaning,
            may_differ=may_differ,
            sets_rates=sets_rates,
            own_order=own_order,
            start_weights=start_weights,
            start_epoch=start_epoch,
            prepare_data=prepare_data,
        )
        self.validate_global, self.ckpt_weights_only = validate_global, ckpt_weights_only


# objects are always of a subclass that lacks nothing; LightningCLI takes no abstract class
DecoupledDiLoCoStrategy.__abstractmethods__ = frozenset()
