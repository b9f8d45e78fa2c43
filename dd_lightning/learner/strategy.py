"""The strategy that users name: what it is told, and how it takes in the user's own strategy."""

from __future__ import annotations

import functools
import types
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Self

from dd_lightning.deprecated import OldStrategyMembers, with_options_as_attributes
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


@with_options_as_attributes
class DecoupledDiLoCoStrategy(CombinedStrategy, OldStrategyMembers):
    """Trains this Trainer's model as one learner of a Decoupled DiLoCo run.

    What a failure costs: a syncer that is away, nothing (work is kept and handed in on its
    return); a learner killed, its tokens since its last contribution. Its data goes on where it was
    last heard of if the datamodule has `skip_to(batches)`.

    Args:
        syncer: address, "tcp://HOST:PORT", or the run's folder on storage that its machines share;
            default: DD_SYNCER. Of several syncers the addresses of all, with commas between them.
        learner: id in the run, the same after a restart; default: DD_LEARNER, else the host name.
        inner: "auto", "ddp", "ddp_spawn", "fsdp", "fsdp2", "single_device", or a strategy object
            whose options are kept (an untested class gets a warning). "auto" is DDP
            for several devices, and as on a single device for one. Rank 0 alone talks to
            the syncer; a rank that is lost ends this learner, never another. Around a strategy of
            Fabric's the result is a `FabricStrategy`.
        key: path of this learner's key file (`dd-lightning keys new`); default: DD_KEY. With it the
            channel is encrypted, and only the syncer whose key the file holds is talked to.
        tokens: tokens of a batch, where the module has no `count_tokens(batch)`; default: the
            attention mask's sum, else the elements of `input_ids`, else the batch size.
        data: "seed" (a loader that shuffles gets an order of its own), "shard" (disjoint parts) or
            "none" (samplers stay as they are).
        connect_timeout: bound on the first connection (seconds or timedelta), after which `fit`
            raises ConnectionError. Later interruptions have no bound.
        takeover: join although a living learner holds the id.
        data_slot: part of the data in the run, 0 to max_learners - 1; default: the syncer's choice.
        validate_global: at every validation of a fit, evaluate the global weights too, before the
            learner's own weights; what the module logs then has "global/" before its name.
        ckpt_weights_only: passed on to the loading of checkpoints; False lets `fit(ckpt_path=...)`
            take a file that holds more than plain values and tensors (a DictConfig among the
            hyperparameters), so only files you trust. Default: what Lightning was told.
        own_randomness: False leaves the global random generators as the script has seeded them, so
            that learners with one seed draw the same noise and dropout masks.
        tokenizer: a tokenizer or processor of transformers, to be compared and exported; default:
            the attribute `processor` or `tokenizer` of the module or the datamodule.
        meaning: further values by name in which all learners must agree, beside those that a
            method `weights_meaning()` of the module or the datamodule returns.
        may_differ: fields in which this learner may differ from the run; default: DD_MAY_DIFFER.
        sets_rates: True says that the module times its own changes of rates, optimizers and
            schedulers by `schedule_step`, which switches off the warnings about them.
        own_order: under data="seed", True mixes the learner's id into the seeds of samplers, and
            begins a webdataset at this learner's shards. False leaves both alone, for a script
            that divides its data itself. "auto" is True unless the script seems to do that.
        start_weights: what `on_train_start` of a late learner sees: the run's "global" weights, as
            an EMA needs, or those that the "script" has built, as a fixed reference model needs.
            "auto" is "global", with a warning if the script has such a hook.
        start_epoch: the `current_epoch` at which a late learner begins: that of the "run", or
            "zero". "auto" is "run" unless the script seems to wait for a particular epoch.
        prepare_data: whether copies of the script in one folder call that hook "once" between
            them, as DDP's ranks do, or "each" in turn. "auto" is "once" for calls that seem equal.

    Raises:
        ValueError: an argument that is not allowed.
    """

    def __init__(
        self,
        syncer: str | None = None,
        learner: str | int | None = None,
        inner: str | Strategy = "auto",
        *,
        key: str | None = None,
        tokens: Callable[[Any], int] | None = None,
        data: str = "seed",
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
