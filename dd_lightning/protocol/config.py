"""The run's configuration, owned by the syncer and handed to every learner that joins.

The defaults stand here, and `conf/` repeats them for Hydra; a preset holds only what differs from
them. The bounds on waiting that can be set are in `Timeouts`, checked against each other. Nothing
here starts anything: a wrong value is a ValueError before any process does.
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from dd_lightning.algorithm.checks import CODECS, FRAGMENTERS, MERGE_RULES, WEIGHTS, check_kind
from dd_lightning.algorithm.outer import check_outer
from dd_lightning.errors import SettingError
from dd_lightning.protocol.bandwidth.link_plan import is_adaptive
from dd_lightning.protocol.defaults import automatic
from dd_lightning.protocol.messages import Join
from dd_lightning.settings.reading import read_struct
from dd_lightning.stored.settings import migrate_settings

AUTO = "auto"  # a preset, and a value of each setting that it leaves open
PAPER = "paper"
# everyone contributes before a merge, so there is nobody left to grant a grace window to
_SYNCHRONOUS = {"quorum": "all", "grace_rule": "none", "merge": "average", "wait": "overlap"}
_SYNCHRONOUS["clock"] = "own"  # they keep in step by waiting
_DILOCO = _SYNCHRONOUS | {"fragments": 1, "overlap": 0, "codec": "none"}
_NO_OUTER_STEP = {"outer": {"lr": 1.0, "momentum": 0.0}}
PRESETS: dict[str, dict[str, Any]] = {
    # follows the run's length, its model and its learners (`automatic.py`): what commands choose
    AUTO: {
        "fragments": AUTO,
        "sync_every": AUTO,
        "weights": AUTO,
        "merge": AUTO,
        "apply": AUTO,
        "codec": AUTO,
        "peer_state": AUTO,
        "outer": {"lr": AUTO, "momentum": AUTO},
    },
    # the paper's but for grace rule and codec, for long runs: the values of `AlgorithmConfig`
    PAPER: {},
    # few merges per fragment: a gain lr / (1 - mu) far above 1 has no time to pay off
    "short_run": {"fragments": 12, "sync_every": 12, "outer": {"lr": 0.7, "momentum": 0.3}},
    # the synchronous ancestor: everyone waits, the whole model at once and as it is
    "diloco": _DILOCO,
    # P, H and tau of `paper`, so that a comparison shows quorum, merge rule and waiting only
    "streaming": _SYNCHRONOUS,
    # published methods; docs/methods.md has their sources and our differences
    "local_sgd": {**_DILOCO, **_NO_OUTER_STEP},
    "muloco": {**_DILOCO, "sync_every": 30, "outer": {"lr": 0.9, "momentum": 0.8}},
    "isoloco": {
        **_DILOCO,
        "sync_every": 30,
        "merge": "iso_c",
        "outer": {"lr": 1.8, "momentum": 0.8},
    },
    "sparseloco": {
        **_DILOCO,
        **_NO_OUTER_STEP,
        "sync_every": 15,
        "merge": "sparse_average",
        "codec": "topk",
    },
}
APPLY_MODES = (AUTO, "overwrite", "rebase", "mix")
GRACE_RULES = ("lateness", "paper", "none")
WAIT_MODES = ("never", "overlap")
CLOCKS = ("run", "own")
PEER_STATE = (AUTO, "always", "never")
LOST_QUORUM = ("degrade", "wait")
# what learners keep to once they have joined, so that a resumed run cannot change it
OF_LEARNERS = ("sync_every", "overlap", "apply", "mix_alpha", "wait", "codec", "local_tensors")
# with the settings by which the global weights are split, all that a resumed run cannot change
FIXED = (*OF_LEARNERS, "fragments", "fragmentation", "average_tensors", "buffers")
# a run keeps these as it began; the values are those of releases that did not have the setting
IF_NOT_STORED = {"clock": "own", "auto_version": 1}
DEFAULT_MAX_STALE = 20
DEFAULT_MIX_ALPHA = 0.5
LEAST_SILENCE_S = 1.0
MOST_LEARNERS = 10_000
MOST_FRAGMENTS = 10_000
MOST_MERGE_THREADS = 1024
GPU_MEMORY_GB = (1, 10_000)  # the least and the most
LEAST_CHECKPOINT_S = 30.0  # checkpoint_every_s=auto, for a small model
MOST_COUNT = 2**63 - 1  # of steps and tokens: what a message can carry
STAY_UNTIL_STOPPED_S = 7 * 86400.0  # timeouts.stay where a launcher ends the syncer
RECOVERY_S = 1800.0  # in which a person can copy a file to each site
QUEUE_S = 86400.0  # timeouts.queue, where nothing else is said
LATE_SHARE = 0.2  # of H: a merge that comes back after more steps than that comes late
MERGES_BELOW_WHICH_MOMENTUM_HURTS = 30


def _fail(name: str, value: object, allowed: str, fix: str = "") -> None:
    raise SettingError(f"{name} is {value!r}; allowed: {allowed}.{' ' + fix if fix else ''}")


def _at_most(name: str, value: object, most: int) -> None:
    if isinstance(value, int) and value > most:
        _fail(name, value, f"at most {most:,}")


class AlgorithmConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The keys of `algorithm.*`; the defaults are the paper's."""

    preset: str = PAPER  # where the values come from; shown, never computed with
    fragments: int = 24  # P
    fragmentation: str | dict[str, Any] = "balanced"  # name or {_target_: ...}
    sync_every: int = 24  # H, inner steps between two merges of a fragment
    overlap: int = 2  # tau, inner steps
    quorum: int | str = 1  # K, or "all" for every planned learner
    grace_rule: str = "lateness"
    grace_safety: float = 0.8  # gamma
    grace_cap: float | None = None  # in median steps; None: max(2, H/6)
    weights: str = "tokens"  # of contributions in a merge: tokens | proportional | uniform | auto
    merge: str | dict[str, Any] = "rda"  # a name in `MERGE_RULES`, or {_target_: ...}
    apply: str = "overwrite"  # auto: rebase where more than H/5 steps would be lost
    mix_alpha: float = DEFAULT_MIX_ALPHA  # share of local kept, under `apply: mix`
    wait: str = "never"
    average_tensors: str = AUTO  # output heads; or a pattern of names
    local_tensors: str = ""  # pattern of tensors that each learner keeps for itself; "": none
    buffers: bool = True  # False keeps all buffers local
    outer: dict[str, Any] = msgspec.field(default_factory=lambda: {"lr": 0.7, "momentum": 0.9})
    # auto (as many bits as each link carries) | auto_int2 (at most 2) | none | bf16 | int8 | int4 |
    # int2 | int1 | topk, or {_target_: ...}
    codec: str | dict[str, Any] = "int4"
    max_in_flight: int | str = "auto"
    min_learners: int | str | None = None  # rounds start with so many training; all; None: K
    max_learners: int | None = None  # data slots; None: the planned learners, else 64
    on_lost_quorum: str = "degrade"
    max_norm_ratio: float | None = 5.0  # the guard; None: off
    max_stale: int = DEFAULT_MAX_STALE  # codec=auto: merges behind after which late work is dropped
    clock: str = "run"  # what schedules and the end follow: the run's progress | own steps
    # whether a joiner takes a peer's optimizer state: always | never | auto (where that is quick)
    peer_state: str = "always"
    auto_version: int = 3  # of our own rules for a merge; 1: as until 0.5.0, 2: as until 0.8.0

    def __post_init__(self) -> None:
        for name, least in (("fragments", 1), ("sync_every", 2), ("overlap", 0), ("max_stale", 1)):
            if getattr(self, name) < least:
                _fail(f"algorithm.{name}", getattr(self, name), f"an integer >= {least}")
        for name in ("fragments", "max_in_flight"):
            _at_most(f"algorithm.{name}", getattr(self, name), MOST_FRAGMENTS)
        for name in ("sync_every", "overlap", "max_stale"):
            _at_most(f"algorithm.{name}", getattr(self, name), MOST_COUNT)
        _at_most("algorithm.max_learners", self.max_learners, MOST_LEARNERS)
        for name, allowed in (
            ("grace_rule", GRACE_RULES),
            ("apply", APPLY_MODES),
            ("wait", WAIT_MODES),
            ("clock", CLOCKS),
            ("peer_state", PEER_STATE),
            ("on_lost_quorum", LOST_QUORUM),
            ("weights", WEIGHTS),
            ("auto_version", (1, 2, 3)),
        ):
            if getattr(self, name) not in allowed:
                _fail(f"algorithm.{name}", getattr(self, name), " | ".join(map(str, allowed)))
        if self.quorum != "all" and (not isinstance(self.quorum, int) or self.quorum < 1):
            _fail("algorithm.quorum", self.quorum, "an integer >= 1, or all")
        if not 0.0 <= self.mix_alpha <= 1.0:
            _fail("algorithm.mix_alpha", self.mix_alpha, "0 (overwrite) to 1 (keep local)")
        if not 0.0 < self.grace_safety <= 1.0:
            _fail("algorithm.grace_safety", self.grace_safety, "above 0 and at most 1")
        if self.grace_cap is not None and self.grace_cap < 0:
            _fail("algorithm.grace_cap", self.grace_cap, "steps >= 0, or null for max(2, H/6)")
        if self.max_in_flight != "auto" and (
            not isinstance(self.max_in_flight, int) or self.max_in_flight < 1
        ):
            _fail("algorithm.max_in_flight", self.max_in_flight, "an integer >= 1, or auto")
        if self.max_learners is not None and self.max_learners < 1:
            _fail("algorithm.max_learners", self.max_learners, "an integer >= 1, or null")
        least = self.min_learners
        if least is not None and least != "all" and (isinstance(least, str) or least < 1):
            _fail("algorithm.min_learners", least, "an integer >= 1, all, or null for the quorum")
        if self.max_norm_ratio is not None and self.max_norm_ratio <= 1:
            _fail("algorithm.max_norm_ratio", self.max_norm_ratio, "above 1, or null for no guard")
        for name in ("average_tensors", "local_tensors"):
            try:
                re.compile(getattr(self, name))
            except re.error as error:
                _fail(f"algorithm.{name}", getattr(self, name), "a regular expression", str(error))

    def check_names(self) -> None:
        """Raise SettingError for an unknown rule, codec or optimizer. This imports the classes that
        the settings name, so it is only for settings that the user has given."""
        kinds = {"merge": MERGE_RULES, "fragmentation": FRAGMENTERS, "codec": CODECS}
        try:
            for name, registry in kinds.items():
                check_kind(name, getattr(self, name), registry)
            check_outer(self.outer)
        except ValueError as error:
            raise SettingError(f"algorithm.{error}") from error

    @property
    def shares_clock(self) -> bool:
        """Whether schedules follow the run's progress. Learners that wait for each other
        (`wait: overlap`) keep in step by that, and skip nothing."""
        return self.clock == "run" and self.wait == "never"

    @property
    def keeps_length(self) -> bool:
        """Whether 2 bits and 1 bit get the scale that keeps an update's length."""
        return self.auto_version >= 3

    @property
    def grace_cap_steps(self) -> float:
        """`grace_cap`, or its default."""
        return max(2.0, self.sync_every / 6) if self.grace_cap is None else self.grace_cap

    @property
    def adapts(self) -> bool:
        """Whether each learner's traffic is fitted to its link."""
        return is_adaptive(self.codec) and self.wait == "never"

    def averages(self, name: str, is_head: bool = False) -> bool:
        """Whether `average_tensors` takes this tensor: `auto` takes output heads, and any other
        value is a pattern of names. Embeddings are averaged whatever this says."""
        if self.average_tensors == AUTO:
            return is_head
        return re.search(self.average_tensors, name) is not None

    def cautions(self) -> list[str]:
        """What is allowed but rarely wanted, or without effect: one sentence each."""
        said = []
        if self.sync_every < 2 * (self.overlap + 1):
            said.append(
                f"algorithm.sync_every={self.sync_every} is below 2·(overlap+1)="
                f"{2 * (self.overlap + 1)}: fragments will be stale when they are merged"
            )
        if self.fragments > 4 * self.sync_every:
            said.append(
                f"algorithm.fragments={self.fragments} is above 4·sync_every="
                f"{4 * self.sync_every}: more than four rounds would open in every step"
            )
        mixes = self.apply == "mix" or (self.apply, self.auto_version) == (AUTO, 1)
        if not mixes and self.mix_alpha not in (0.0, DEFAULT_MIX_ALPHA):
            said.append(
                f"algorithm.mix_alpha={self.mix_alpha} has no effect under apply={self.apply}"
            )
        if self.max_stale != DEFAULT_MAX_STALE and not self.adapts:
            said.append(
                f"algorithm.max_stale={self.max_stale} has no effect under codec={self.codec} and "
                f"wait={self.wait}: it needs codec=auto and wait=never"
            )
        if self.grace_cap is not None and self.grace_rule == "none":
            said.append("algorithm.grace_cap has no effect under grace_rule=none")
        return said


class Timeouts(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Bounds on waiting, in seconds: heartbeat·3, silence <= lease < round < flush."""

    heartbeat: float = 2.0  # the comm thread reports at least this often
    silence: float = 2.0  # a learner that hears nothing at all for so long dials anew
    lease: float = 10.0  # without a report for so long a generation ends
    connect: float = 60.0  # a learner's first connection, and its first fragments
    start: float = 60.0  # rounds start with fewer than min_learners after this, with a warning
    pull_least: float = 2.0  # a pull is repeated after max(this, 4 median steps + RTT)
    round: float = 60.0  # a member that has not contributed is struck from the roster
    reanchor: float = 30.0  # a restarted syncer's first merges wait so long for learners
    cut: float = 20.0  # a distributed checkpoint holds back rounds at most so long
    finish: float = 60.0  # a straggler may train on so long after the last other is done
    flush: float = 90.0  # a finished learner waits so long once its next upload is due
    rejoin: float = 10.0  # a lost learner is expected back so long before the run may end
    stay: float = 0.0  # after the last learner has left, the syncer waits so long for more
    donor: float = 15.0  # a transfer of inner state without progress goes to another donor
    resume: float = 120.0  # a resumed syncer waits so long for the first learner to come back
    shutdown: float = 3.0  # any role ends within this after SIGINT or SIGTERM, state written
    store: float = 5.0  # one attempt at the rendezvous store
    queue: float | None = None  # an unfinished run that nobody trains waits for planned learners
    recovery: float | None = None  # a recovery merge waits so long for most of the tokens

    @property
    def recovery_s(self) -> float:
        """`recovery`. Without it half an hour, unless no learner is expected back for so long."""
        return self.recovery or min(RECOVERY_S, max(self.queue_s, self.rejoin))

    @property
    def absence_s(self) -> float:
        """For how long at least the run's clock waits for a large learner that is away."""
        return self.recovery or max(RECOVERY_S, self.queue_s)

    @property
    def queue_s(self) -> float:
        """`queue`. Without it a day, unless `rejoin` or `resume` are set to bound that wait."""
        if self.queue is not None:
            return self.queue
        names = ("rejoin", "resume")
        given = [
            getattr(self, one) for one in names if getattr(self, one) != getattr(Timeouts(), one)
        ]
        return min(given, default=QUEUE_S)

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if value is None and name in ("queue", "recovery"):
                continue
            may_be_0 = name in ("rejoin", "stay", "queue")
            if not (0 < value < math.inf or (value == 0 and may_be_0)):  # NaN neither
                zero = "0 turns this wait off." if may_be_0 else ""
                _fail(f"timeouts.{name}", value, "seconds above 0, not infinite", zero)
        if self.silence < LEAST_SILENCE_S:
            _fail(
                "timeouts.silence",
                self.silence,
                f"at least {LEAST_SILENCE_S:g} (a sign of life comes twice a second)",
            )
        for low, high, factor in (
            ("silence", "lease", 1),
            ("heartbeat", "lease", 3),
            ("lease", "round", 1),
            ("reanchor", "round", 1),
            ("round", "flush", 1),
        ):
            if getattr(self, low) * factor > getattr(self, high):
                times = f"{factor}·" if factor > 1 else ""
                _fail(
                    f"timeouts.{high}",
                    getattr(self, high),
                    f"at least {times}timeouts.{low} = {factor * getattr(self, low)}",
                    f"Raise timeouts.{high} or lower timeouts.{low}.",
                )


class SyncerConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Holds the settings of a run, which the syncer sends to each learner that joins.

    Raises ValueError (from `load` and the constructor) naming the setting, what was given and what
    is allowed.
    """

    algorithm: AlgorithmConfig = msgspec.field(default_factory=AlgorithmConfig)
    timeouts: Timeouts = msgspec.field(default_factory=Timeouts)
    learners: int | None = None  # planned; None: whoever comes
    max_steps: int | None = None  # inner steps each learner is planned to do, if known
    budget_tokens: int | None = None  # the run ends when so many have been merged
    seed: int = 0
    # seconds between two checkpoints; auto: 30 for a small model, and more as the model grows
    checkpoint_every_s: float | Literal["auto"] = "auto"
    checkpoint_keep: int = 3  # how many of the newest checkpoints stay
    checkpoint_history: int = 12  # how many older checkpoints stay, further apart with age
    keep_every_tokens: int | None = None  # a snapshot that stays, whenever so many more are merged
    # seconds between two copies to the mirror; None: 600, or 20 times a given checkpoint_every_s
    mirror_every_s: float | None = None
    # threads that share each merge; auto: the cores that the syncer may use, less reserved_cores
    merge_threads: int | Literal["auto"] = "auto"
    # cores that merge_threads=auto leaves to others; None: those of learners on the same machine
    reserved_cores: int | None = None
    free_cores: int = 1  # what merge_threads=auto stands for; each start of the syncer sets it
    insecure: bool = False  # allow plaintext off loopback
    advertise: str | None = None  # host at which learners dial the channel's own port directly
    run_id: str = ""  # the run's name; empty: a random one
    proxied: bool = False  # learners must come through the launcher's proxy
    shard: str | None = None  # "1/3": of three syncers the second; None: there is one
    other_shards: tuple[str, ...] = ()  # their addresses, for the first syncer and for learners
    undecided: tuple[str, ...] = ()  # `auto` in `algorithm`: chosen when the first learner joins
    planned: tuple[str, ...] = ()  # names of the planned learners, to say who is missing
    stands_for: int | None = None  # simulated runs: parameters of the large model that is charged
    # GB of the run's smallest GPU, which algorithm.fragments=auto suits; None: the first learner's
    gpu_memory_gb: float | None = None

    def __post_init__(self) -> None:
        algorithm = self.algorithm
        for name in ("learners", "max_steps", "budget_tokens", "keep_every_tokens"):
            value = getattr(self, name)
            if value is not None and value < 1:
                _fail(name, value, "an integer >= 1, or null")
            _at_most(name, value, MOST_LEARNERS if name == "learners" else MOST_COUNT)
        _at_most("merge_threads", self.merge_threads, MOST_MERGE_THREADS)
        if self.threads < 1:
            _fail("merge_threads", self.merge_threads, "an integer >= 1, or auto")
        if not self.least_checkpoint_s > 0:
            _fail("checkpoint_every_s", self.checkpoint_every_s, "seconds above 0, or auto")
        if self.checkpoint_keep < 1:
            _fail("checkpoint_keep", self.checkpoint_keep, "an integer >= 1")
        for name in ("checkpoint_history", "mirror_every_s", "reserved_cores"):
            if not (getattr(self, name) or 0) >= 0:
                _fail(name, getattr(self, name), "0 or more")
        least_gb, most_gb = GPU_MEMORY_GB
        if self.gpu_memory_gb is not None and not least_gb <= self.gpu_memory_gb <= most_gb:
            _fail("gpu_memory_gb", self.gpu_memory_gb, f"{least_gb} to {most_gb:,}, or null")
        index, count = self.part
        if index >= count:
            _fail("shard", self.shard, "K/N with K from 0 to N - 1, as 0/3, 1/3 and 2/3")
        others = self.other_shards
        if others and (len(others) != count - 1 or not all("://" in one for one in others)):
            _fail(
                "other_shards", others, f"tcp://HOST:PORT of each of the {count - 1} after number 0"
            )
        if algorithm.fragments < count:
            _fail(
                "algorithm.fragments",
                algorithm.fragments,
                f"at least 1 for each of {count} syncers",
            )
        for name in ("quorum", "min_learners"):
            if getattr(algorithm, name) == "all" and self.learners is None:
                _fail(
                    f"algorithm.{name}",
                    "all",
                    "an integer when `learners` is not given",
                    "Give the syncer learners=M.",
                )
        slots = self.num_data_slots
        if self.learners is not None and self.learners > slots:
            _fail("algorithm.max_learners", slots, f"at least learners = {self.learners}")
        most = self.learners or slots
        if self.quorum > most:
            _fail("algorithm.quorum", algorithm.quorum, f"1 to {most} (the learners), or all")
        if self.min_learners > most:
            _fail("algorithm.min_learners", self.min_learners, f"1 to {most} (the learners)")

    def for_steps(self, steps: int | None, parameters: float = 0) -> SyncerConfig:
        """With the settings that are still open, for learners of so many steps (None: unknown) and
        so many trained parameters. `max_steps` and `stands_for` come first."""
        values = automatic.decide(
            msgspec.structs.asdict(self.algorithm),
            self.undecided,
            self.max_steps or steps,
            self.learners,
            self.stands_for or parameters,
            self.gpu_memory,
        )
        return self._decided(values)

    def for_join(self, join: Join) -> SyncerConfig:
        """With the settings that are still open, for a run that begins with this learner."""
        config, (least, most) = self, GPU_MEMORY_GB
        if "fragments" in self.undecided and self.gpu_memory_gb is None:
            # One that has been in the run knows the GPU that the run was decided for.
            said = join.config.get("gpu_memory_gb") if join.config else join.gpu_memory_gb
            if isinstance(said, int | float) and least <= said <= most:
                config = msgspec.structs.replace(self, gpu_memory_gb=float(said))
        trained = sum(math.prod(one.shape) for one in join.tensors if one.is_trained)
        return config.for_steps(join.max_steps, trained)

    def as_before(self, config: Mapping[str, Any]) -> SyncerConfig:
        """With what an earlier start of the run has chosen; `config`: its `to_dict`. Raises
        ValueError where learners that go on would do otherwise than this says."""
        before = msgspec.to_builtins(AlgorithmConfig()) | config["algorithm"]  # with newer settings
        found = self._decided({name: automatic.value_of(before, name) for name in self.undecided})
        began = {name: config["algorithm"].get(name, old) for name, old in IF_NOT_STORED.items()}
        found = msgspec.structs.replace(
            found,
            algorithm=msgspec.structs.replace(found.algorithm, **began),
            gpu_memory_gb=self.gpu_memory_gb or config.get("gpu_memory_gb"),
        )
        for name in ("average_tensors", "weights", "merge", "codec"):  # these stay as they were
            if getattr(found.algorithm, name) == AUTO:
                kept = msgspec.structs.replace(found.algorithm, **{name: before[name]})
                found = msgspec.structs.replace(found, algorithm=kept)
        for name in OF_LEARNERS:
            now = getattr(found.algorithm, name)
            if now != before[name]:
                fix = "Learners that go on with the run keep to it."
                _fail(f"algorithm.{name}", now, f"{before[name]!r}, as the run began", fix)
        return found

    def _decided(self, values: Mapping[str, Any]) -> SyncerConfig:
        chosen = automatic.with_values(msgspec.structs.asdict(self.algorithm), values)
        return msgspec.structs.replace(self, algorithm=AlgorithmConfig(**chosen), undecided=())

    def chosen(self, steps: int | None) -> str:
        """What preset `auto` came to, and why: a sentence; "" for other presets."""
        algorithm = self.algorithm
        if algorithm.preset != AUTO:
            return ""
        reason = "an unknown number of steps (give Trainer, Learner or FabricStrategy max_steps)"
        if steps is not None:
            merges = steps / algorithm.sync_every
            reason = f"{steps} steps, or about {merges:.0f} merges of each part of the model"
        if self.gpu_memory_gb:
            reason += f", GPUs of {self.gpu_memory_gb:.0f} GB"
        reason += f", and learners={self.learners or 'unknown'}"
        return (
            f"settings chosen for {reason}: algorithm.fragments={algorithm.fragments}, "
            f"algorithm.sync_every={algorithm.sync_every}, algorithm.outer={algorithm.outer}"
        )

    @property
    def gpu_memory(self) -> float:
        """`gpu_memory_gb` in bytes, or the size that is assumed without it."""
        return 1e9 * (self.gpu_memory_gb or 0) or automatic.DEFAULT_GPU_MEMORY_BYTES

    @property
    def threads(self) -> int:
        """`merge_threads` as a number."""
        return self.free_cores if isinstance(self.merge_threads, str) else self.merge_threads

    @property
    def least_checkpoint_s(self) -> float:
        """`checkpoint_every_s` as a number; under `auto`, the interval of a small model."""
        every_s = self.checkpoint_every_s
        return LEAST_CHECKPOINT_S if isinstance(every_s, str) else every_s

    @property
    def part(self) -> tuple[int, int]:
        """Which syncer of the run this is, from 0, and how many there are."""
        if self.shard is None:
            return 0, 1
        found = re.fullmatch(r"(\d{1,4})/(\d{1,4})", self.shard)
        return (1, 0) if found is None else (int(found[1]), int(found[2]))

    @property
    def quorum(self) -> int:
        """K as a number."""
        quorum = self.algorithm.quorum
        return self.learners or 1 if isinstance(quorum, str) else quorum

    @property
    def min_learners(self) -> int:
        """Learners that must be training before rounds start."""
        least = self.algorithm.min_learners
        if isinstance(least, str):
            return self.learners or 1
        return self.quorum if least is None else least

    @property
    def num_data_slots(self) -> int:
        """Data slots, fixed for the run: a learner beyond them is refused."""
        return self.algorithm.max_learners or self.learners or 64

    def cautions(self) -> list[str]:
        """Return a warning for each setting that is allowed, but rarely wanted."""
        said = self.algorithm.cautions()
        if self.reserved_cores is not None and self.merge_threads != AUTO:
            said.append(f"reserved_cores has no effect beside merge_threads={self.merge_threads}")
        momentum = self.algorithm.outer.get("momentum", 0.0)
        merges = (self.max_steps or 0) / self.algorithm.sync_every
        is_high = isinstance(momentum, int | float) and momentum >= 0.8  # else: refused elsewhere
        if self.max_steps and merges < MERGES_BELOW_WHICH_MOMENTUM_HURTS and is_high:
            said.append(
                f"each fragment will see about {merges:.0f} merges, too few for outer momentum "
                f"{momentum} to pay off: algorithm=auto or algorithm=short_run suits it"
            )
        return said

    def warn(self) -> None:
        """Issue `cautions()` as warnings."""
        for sentence in self.cautions():
            warnings.warn(sentence, stacklevel=2)

    def to_dict(self) -> dict[str, Any]:
        """Return plain values for `load`, which JSON, YAML and msgpack can store."""
        return msgspec.to_builtins(self)

    @classmethod
    def load(cls, values: Mapping[str, Any]) -> SyncerConfig:
        """Build the settings from nested dictionaries, which override `algorithm.preset`.

        The default preset is `paper` here, while the commands choose `auto`.
        """
        values = migrate_settings(values)
        algorithm = _mapping("algorithm", values.get("algorithm"), "algorithm: {preset: short_run}")
        preset = algorithm.get("preset", PAPER)
        if not isinstance(preset, str) or preset not in PRESETS:
            _fail("algorithm.preset", preset, " | ".join(PRESETS))
        outer = _mapping("algorithm.outer", algorithm.get("outer"), "outer: {lr: 0.7}")
        changed = PRESETS[preset]
        algorithm = {**changed, **algorithm, "preset": preset}
        if "_target_" not in outer:
            outer = {**AlgorithmConfig().outer, **changed.get("outer", {}), **outer}
        algorithm["outer"] = outer
        for name in ("fragments", "sync_every"):
            if isinstance(given := algorithm.get(name), str) and given != AUTO:
                _fail(f"algorithm.{name}", given, "an integer, or auto")
        if names := [one for one in automatic.NAMES if automatic.value_of(algorithm, one) == AUTO]:
            given = values.get("undecided")  # stored settings have it beside momentum=auto
            earlier = given if isinstance(given, list | tuple) else ()
            values["undecided"] = [one for one in automatic.NAMES if one in (*names, *earlier)]
            placeholders = automatic.decide(algorithm, automatic.NAMES, None, None)
            algorithm = automatic.with_values(algorithm, {one: placeholders[one] for one in names})
        config = read_struct(cls, values | {"algorithm": algorithm})
        if config.max_steps is None:
            return config
        # The values are those of a small model, until the first learner has shown its own.
        still_open = config.undecided if "fragments" in config.undecided else ()
        return msgspec.structs.replace(config.for_steps(config.max_steps), undecided=still_open)


def _mapping(name: str, value: Any, example: str) -> dict[str, Any]:
    if value is not None and not isinstance(value, Mapping):
        _fail(name, value, "a mapping of settings", f"For example {example}.")
    return dict(value or {})
