"""The run's configuration, owned by the syncer and handed to every learner that joins.

Each field has its bounds, its default, its help and who may change it (`settings/fields.py`).
Nothing here starts anything: a wrong value is a SettingError before any process does.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from dd_lightning.algorithm.checks import (
    CODECS,
    FRAGMENTERS,
    MERGE_RULES,
    check_choice,
    check_kind,
    refuse,
)
from dd_lightning.algorithm.grace import GraceEstimator
from dd_lightning.algorithm.outer import check_outer
from dd_lightning.errors import SettingError
from dd_lightning.protocol.bandwidth.link_plan import LEAST_GRACE_CAP_S, is_adaptive
from dd_lightning.protocol.defaults import automatic
from dd_lightning.protocol.defaults.presets import AUTO, PAPER, PRESETS
from dd_lightning.protocol.messages import Join
from dd_lightning.settings.fields import (
    FINITE,
    OF_THE_RUN,
    AtLeast0,
    AtLeast1,
    Derived,
    Fixed,
    Keys,
    May,
    Positive,
    Spelled,
    defaults_of,
    fields_of,
)
from dd_lightning.settings.reading import check_fields, read_struct
from dd_lightning.stored.settings import FORMAT, migrate_given

__all__ = ["AUTO", "AlgorithmConfig", "SyncerConfig", "Timeouts"]

DEFAULT_MAX_STALE = 20
DEFAULT_MIX_ALPHA = 0.5
GPU_MEMORY_GB = (1, 10_000)  # the least and the most
LEAST_CHECKPOINT_S = 30.0  # checkpoint_every_s=auto, for a small model
MOST_COUNT = 2**63 - 1  # of steps and tokens: what a message can carry
STAY_UNTIL_STOPPED_S = 7 * 86400.0  # timeouts.stay where a launcher ends the syncer
RECOVERY_S = 1800.0  # in which a person can copy a file to each site
QUEUE_S = 86400.0  # timeouts.queue, where nothing else is said
MERGES_BELOW_WHICH_MOMENTUM_HURTS = 30

Auto = Literal["auto"]
NameOrClass = str | dict[str, Any]  # a built-in choice, or {_target_: ...}
Count = Annotated[int, Meta(ge=1, le=MOST_COUNT)]
Several = Annotated[int, Meta(ge=1, le=10_000)]  # learners or fragments
Wait = Annotated[float, Meta(gt=0, le=FINITE, title="seconds")]
WaitOr0 = Annotated[float, Meta(ge=0, le=FINITE, title="seconds")]
Interval = Annotated[float, Meta(gt=0, title="seconds")]  # infinity means never
IntervalOr0 = Annotated[float, Meta(ge=0, title="seconds")]
Shares = Annotated[dict[int | str, Positive], Meta(min_length=1)]  # by learner
GpuMemory = Annotated[float, Meta(ge=GPU_MEMORY_GB[0], le=GPU_MEMORY_GB[1])]

OF_LEARNERS = Fixed("Learners that go on with the run keep to it.")
OF_LAYOUT = Fixed("The global weights are split by it.")
EVERY_KEY = Keys({"*": OF_THE_RUN})
OF_SYNCERS = Derived("It follows from syncers=N.")


class AlgorithmConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings `algorithm.*`. Their defaults are those of the preset `paper`."""

    preset: Annotated[str, May.SEND] = PAPER
    """Settings that you do not give take their values from this preset."""
    fragments: Annotated[Several, OF_LAYOUT] = 24
    """The number of parts, P, into which the model is split. Each is merged separately. `auto`
    takes 24, or 12 if the run has fewer than 720 steps or an unknown length. It takes more if the
    GPU's memory needs smaller fragments."""
    fragmentation: Annotated[NameOrClass, OF_LAYOUT] = "balanced"
    """How tensors are assigned to fragments: `balanced`, `layer`, `strided`, `tensor` or
    `{_target_: ...}`."""
    sync_every: Annotated[int, Meta(ge=2, le=MOST_COUNT), OF_LEARNERS] = 24
    """The sync interval, H: the optimizer steps between two merges of the same fragment. `auto`
    takes the same number as it does for the fragments."""
    halves_interval: bool = False
    """Under `codec=auto`, whether merges come every H / 2 steps while all links and machines have
    the room. That lowers the loss, and doubles the traffic. `auto` is true where `sync_every` is
    `auto` and comes to 24 or more."""
    overlap: Annotated[int, Meta(ge=0, le=MOST_COUNT), OF_LEARNERS] = 2
    """A merge is due this many steps (tau) after a learner has copied the fragment."""
    quorum: AtLeast1 | Literal["all"] = 1
    """A round needs this many uploads, K, before its grace window begins. With `all`, it needs
    every learner's."""
    grace_rule: Literal["lateness", "paper", "none"] = "lateness"
    """How long a round waits for further uploads: by the learners' measured `lateness`, by the rule
    of the `paper`, or `none`."""
    grace_safety: Annotated[float, Meta(gt=0, le=1)] = 0.8
    """The grace window may use this share of the time until the merge is due."""
    grace_cap: Annotated[float, Meta(ge=0)] | None = None
    """The longest grace window, in median steps. `null` means the larger of 2 and H / 6, and under
    `lateness` at least 0.15 s."""
    weights: Literal["tokens", "uniform", "proportional", "auto"] | Shares = "tokens"
    """How much each learner counts in a merge: `proportional` to its tokens, by the paper's rule
    `tokens` (tokens² / steps), `uniform`, or by shares such as `{paris: 40, tokyo: 60}`. The last
    two hold at any speeds. `auto` is `proportional`, but a resumed run keeps its rule."""
    merge: NameOrClass = "rda"
    """The rule that combines the learners' updates: `average`, `whitened_average`, `rda`,
    `rda_rows`, `whitened`, `adaptive`, `isotropic`, `iso_c`, `sparse_average` or `{_target_: ...}`.
    `auto` is the weighted average. Under Adam it is whitened, as far as the syncer has time."""
    apply: Annotated[Literal["auto", "overwrite", "rebase", "mix"], OF_LEARNERS] = "overwrite"
    """What happens to the steps that a learner makes during a merge: `overwrite` drops them,
    `rebase` adds them to the merged weights, and `mix` blends both weights. `auto` overwrites, but
    rebases if more than H / 5 steps would be lost."""
    mix_alpha: Annotated[float, Meta(ge=0, le=1), OF_LEARNERS] = DEFAULT_MIX_ALPHA
    """Under `apply=mix`, a learner keeps this share of its own weights."""
    wait: Annotated[Literal["never", "overlap"], OF_LEARNERS] = "never"
    """With `never`, learners do not wait for merges. With `overlap`, a learner waits for a merge
    that is overdue, which makes training synchronous."""
    average_tensors: Annotated[str, OF_LAYOUT] = AUTO
    """A regular expression for tensors that are plainly averaged, as embeddings are. `auto` finds
    the output heads."""
    local_tensors: Annotated[str, OF_LEARNERS] = ""
    """A regular expression for tensors that are not merged, so each learner keeps its own."""
    buffers: Annotated[bool, OF_LAYOUT] = True
    """Whether buffers, such as BatchNorm's statistics, are averaged. With `false`, each learner
    keeps its own."""
    outer: Annotated[dict[str, Any], May.SEND, Keys({"_target_": May.SEND, "*": OF_THE_RUN})] = (
        msgspec.field(default_factory=lambda: {"lr": 0.7, "momentum": 0.9})
    )
    """The syncer's outer optimizer. It is SGD with Nesterov momentum, unless you name a `_target_`.
    `auto` takes a learning rate of 1, and a momentum that grows with the number of learners."""
    codec: Annotated[NameOrClass, OF_LEARNERS] = "int4"
    """The compression on the network: `none`, `bf16`, `int8`, `int4`, `int2`, `int1`, `topk` or
    `{_target_: ...}`. `auto` is `int4` on good links, and `auto_int2` is `int2`. Under both, a slow
    link gets fewer bits, and then fewer rounds."""
    max_in_flight: Several | Auto = "auto"
    """The most rounds that are open at once. `auto` goes by the latency and the step time."""
    min_learners: AtLeast1 | Literal["all"] | None = None
    """The first round waits for this many learners, for up to `timeouts.start`. `null` means the
    quorum."""
    max_learners: Annotated[Several | None, May.SEND] = None
    """The run has this many data slots, and refuses further learners. With `null`, any number can
    be added. Only a script that divides its data by `data_slot()` needs slots for later sites."""
    on_lost_quorum: Literal["degrade", "wait"] = "degrade"
    """If fewer learners are left than the quorum, `degrade` merges those, and `wait` pauses the
    merges."""
    max_norm_ratio: Annotated[float, Meta(gt=1)] | None = 5.0
    """The syncer refuses an update of this many times the usual size. `null` turns that check
    off."""
    max_stale: Count = DEFAULT_MAX_STALE
    """Under `codec=auto`, the work of a learner that has missed more merges of a fragment than this
    is dropped."""
    clock: Annotated[Literal["run", "own"], OF_LEARNERS] = "run"
    """With `run`, learning-rate schedules and the end follow the run's step. With `own`, each
    learner counts its own steps."""
    peer_state: Literal["auto", "always", "never"] = "always"
    """Whether a learner that joins without a checkpoint copies a peer's optimizer state: `always`,
    or `never`, in which case it warms up its learning rate. `auto` takes the state unless its
    transfer would last more than H steps."""

    def __post_init__(self) -> None:
        check_fields(self, "algorithm.")
        for name in ("average_tensors", "local_tensors"):
            pattern = getattr(self, name)
            try:
                re.compile(pattern)
            except re.error as error:
                allowed = "a regular expression"
                raise refuse(f"algorithm.{name}", pattern, allowed, str(error)) from error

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
    def grace_cap_steps(self) -> float:
        """`grace_cap`, or its default."""
        return max(2.0, self.sync_every / 6) if self.grace_cap is None else self.grace_cap

    def grace_estimator(self) -> GraceEstimator:
        """Return a new estimator of the grace window. The default cap allows for a busy machine."""
        is_default = self.grace_cap is None and self.grace_rule == "lateness"
        least_s = LEAST_GRACE_CAP_S if is_default else 0.0
        return GraceEstimator(
            self.grace_rule, self.grace_safety, self.overlap, self.grace_cap_steps, least_s
        )

    @property
    def has_shares(self) -> bool:
        """Whether `weights` states how much each learner's data counts, whatever its speed."""
        return self.weights == "uniform" or isinstance(self.weights, dict)

    @property
    def adapts(self) -> bool:
        """Whether each learner's traffic is fitted to its link."""
        return is_adaptive(self.codec) and self.wait == "never"

    @property
    def may_halve_interval(self) -> bool:
        """Whether `halves_interval` acts. Whoever has asked for fewer bits wants less traffic."""
        return self.halves_interval and self.adapts and self.codec == AUTO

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
        if self.apply != "mix" and self.mix_alpha not in (0.0, DEFAULT_MIX_ALPHA):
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


# what a resumed run cannot change, with the reason
FIXED = {
    name: fixed.reason
    for name, field in fields_of(AlgorithmConfig).items()
    if (fixed := field.mark(Fixed))
}


class Timeouts(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All timeouts are in seconds. Several grow by themselves for large models and long steps.

    On Slurm, Ray and sites, `rejoin`, `finish` and `resume` rise to `launcher.queue_s`.
    """

    heartbeat: Wait = 2.0
    """A learner's background thread reports to the syncer at least this often."""
    silence: Annotated[float, Meta(ge=1, le=FINITE, title="seconds")] = 2.0
    """A learner reconnects if it has heard nothing from the syncer for this long. It hears a
    sign of life twice a second."""
    lease: Wait = 10.0
    """The syncer counts a learner as lost after this long without a report."""
    connect: Wait = 60.0
    """A task's learner waits this long for its first connection, and for its first fragments. A
    script has the strategy's `connect_timeout` instead."""
    start: Wait = 60.0
    """After this long, rounds begin with fewer than `algorithm.min_learners`, with a warning."""
    pull_least: Wait = 2.0
    """The syncer repeats a request for an upload after this long, or after four median steps and a
    round trip if that is longer."""
    round: Wait = 60.0
    """A round stops expecting a learner's upload after this long."""
    reanchor: Wait = 30.0
    """After a restart, the syncer's first merges wait this long for further learners to return."""
    cut: Wait = 20.0
    """A distributed checkpoint holds back the rounds for at most this long."""
    finish: Wait = 60.0
    """A straggler may keep training for this long after all others have finished."""
    flush: Wait = 90.0
    """A finished learner waits this long for its last uploads, from the time that the next is
    due."""
    rejoin: WaitOr0 = 10.0
    """The run waits this long for a lost learner before it may end. Where processes are restarted,
    it is at least `launcher.restart_after_s` plus `timeouts.connect`."""
    stay: WaitOr0 = 0.0
    """After the last learner has left, the syncer waits this long for new ones."""
    donor: Wait = 15.0
    """If the transfer of a peer's optimizer state stalls for this long, another peer is asked."""
    resume: Wait = 120.0
    """A resumed syncer waits this long for the first learner to return."""
    shutdown: Wait = 3.0
    """After SIGINT or SIGTERM, a learner waits this long for its uploads, and a syncer has this
    long to end. Saving may take longer."""
    store: Wait = 5.0
    """One attempt to look up the syncer at its address may take this long."""
    queue: WaitOr0 | None = None
    """If nobody trains, an unfinished run waits this long for its planned learners. `null` means
    `launcher.queue_s`, and a day for a syncer that you start yourself."""
    recovery: Wait | None = None
    """A recovery merge waits this long for the sites with most of the tokens. `null` means at most
    1800. If set, it is also the least time for which the clock waits for an absent large site."""

    def is_set(self, name: str) -> bool:
        """Whether this timeout has another value than its default."""
        return bool(getattr(self, name) != fields_of(Timeouts)[name].default)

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
        given = [getattr(self, name) for name in ("rejoin", "resume") if self.is_set(name)]
        return min(given, default=QUEUE_S)

    def __post_init__(self) -> None:
        check_fields(self, "timeouts.")
        for low, high, factor in (
            ("silence", "lease", 1),
            ("heartbeat", "lease", 3),
            ("lease", "round", 1),
            ("reanchor", "round", 1),
            ("round", "flush", 1),
        ):
            if getattr(self, low) * factor > getattr(self, high):
                times = f"{factor}·" if factor > 1 else ""
                raise refuse(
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

    format: Annotated[int, Derived()] = FORMAT
    """The number of the format in which the settings are stored."""
    algorithm: Annotated[AlgorithmConfig, Spelled("algorithm"), May.SEND, EVERY_KEY] = (
        msgspec.field(default_factory=AlgorithmConfig)
    )
    timeouts: Annotated[Timeouts, Spelled("timeouts"), May.SEND, EVERY_KEY] = msgspec.field(
        default_factory=Timeouts
    )
    learners: Several | None = None
    """The number of learners that the run expects. With `null`, it takes whoever joins."""
    max_steps: Count | None = None
    """The length of the run in optimizer steps, if it is known."""
    budget_tokens: Annotated[Count | None, Spelled("budget.tokens"), OF_THE_RUN] = None
    """The run ends after this many merged tokens, summed over all learners. Under
    `algorithm.clock=run`, the learning-rate schedule then follows the tokens too. With `null`, the
    run ends at `max_steps`."""
    seed: int = 0
    """The seed that learners get with their data slot."""
    checkpoint_every_s: Annotated[Interval | Auto, Spelled("checkpoint.every_s"), OF_THE_RUN] = (
        "auto"
    )
    """The seconds between two checkpoints of the syncer, and of a task's learners. `auto` is 30 for
    a tiny model, and grows with the model."""
    checkpoint_keep: Annotated[AtLeast1, Spelled("checkpoint.keep"), OF_THE_RUN] = 3
    """The syncer keeps this many of its newest checkpoints."""
    checkpoint_history: Annotated[AtLeast0, Spelled("checkpoint.history"), OF_THE_RUN] = 12
    """The syncer also keeps this many older checkpoints, further apart the older they are."""
    keep_every_tokens: Annotated[
        Count | None, Spelled("checkpoint.keep_every_tokens"), OF_THE_RUN
    ] = None
    """The syncer keeps a checkpoint for good whenever this many more tokens are merged."""
    keep_at_steps: Annotated[
        list[Count] | None, Spelled("checkpoint.keep_at_steps"), OF_THE_RUN
    ] = None
    """The syncer keeps a checkpoint for good at each of these steps, such as `[4000, 8000]`."""
    mirror_every_s: Annotated[
        IntervalOr0 | None, Spelled("checkpoint.mirror_every_s"), OF_THE_RUN
    ] = None
    """The seconds between two copies to the mirror. `null` means 600, or 20 times
    `checkpoint.every_s` if you have set that."""
    merge_threads: Annotated[
        Annotated[int, Meta(ge=1, le=1024)] | Auto, Spelled("merge_threads"), May.RESUME
    ] = "auto"
    """The number of threads that compute a merge. `auto` takes the syncer's cores, less
    `reserved_cores`."""
    reserved_cores: AtLeast0 | None = None
    """The syncer leaves this many cores to other processes. `null` leaves those of learners on the
    same machine."""
    free_cores: Annotated[AtLeast1, Derived("Give merge_threads or reserved_cores.")] = 1
    """What `merge_threads=auto` stands for. Each start of the syncer sets it."""
    insecure: bool = False
    """With `true`, other machines may connect without keys or encryption."""
    advertise: str | None = None
    """Learners connect to the syncer's second port directly, at this host."""
    run_id: Annotated[str, May.OPEN] = ""
    """The name of the run. If it is empty, a random one is made."""
    proxied: Annotated[bool, Derived("It follows from network and chaos.")] = False
    """Whether learners must come through the launcher's proxy."""
    shard: Annotated[str | None, OF_SYNCERS] = None
    """Which of several syncers this is, counted from 0, so `1/3` is the second of three."""
    other_shards: Annotated[tuple[str, ...], OF_SYNCERS] = ()
    """The addresses of the other syncers, for the first one and for learners that know only
    that."""
    undecided: Annotated[tuple[str, ...], Derived("It follows from algorithm's auto.")] = ()
    """The settings of `algorithm` that are chosen when the first learner joins."""
    planned: Annotated[tuple[str, ...], Derived("It follows from launcher.sites.")] = ()
    """The names of the expected learners, so that `status` can say who is missing."""
    planned_kills: Annotated[tuple[str, ...], Derived("It follows from chaos.")] = ()
    """A learner's name for each time that it is to be killed on purpose, which is no warning."""
    stands_for: Annotated[int | None, Derived("Give simulate.parameters.")] = None
    """The parameters of the large model that a simulation charges."""
    gpu_memory_gb: GpuMemory | None = None
    """The memory of the run's smallest GPU, to which `algorithm.fragments=auto` fits the fragments.
    `null` takes the first learner's."""

    def __post_init__(self) -> None:
        check_fields(self)
        algorithm = self.algorithm
        index, count = self.part
        if index >= count:
            raise refuse("shard", self.shard, "K/N with K from 0 to N - 1, as 0/3, 1/3 and 2/3")
        others = self.other_shards
        if others and (len(others) != count - 1 or not all("://" in url for url in others)):
            raise refuse(
                "other_shards", others, f"tcp://HOST:PORT of each of the {count - 1} after number 0"
            )
        if algorithm.fragments < count:
            raise refuse(
                "algorithm.fragments",
                algorithm.fragments,
                f"at least 1 for each of {count} syncers",
            )
        for name in ("quorum", "min_learners"):
            if getattr(algorithm, name) == "all" and self.learners is None:
                raise refuse(
                    f"algorithm.{name}",
                    "all",
                    "an integer when `learners` is not given",
                    "Give the syncer learners=M.",
                )
        slots = self.num_data_slots
        if self.learners is not None and self.learners > slots:
            raise refuse("algorithm.max_learners", slots, f"at least learners = {self.learners}")
        most = self.learners or slots
        if self.quorum > most:
            raise refuse(
                "algorithm.quorum", algorithm.quorum, f"1 to {most} (the learners), or all"
            )
        if self.min_learners > most:
            raise refuse("algorithm.min_learners", self.min_learners, f"1 to {most} (the learners)")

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
        config = self
        least, most = GPU_MEMORY_GB
        if "fragments" in self.undecided and self.gpu_memory_gb is None:
            # One that has been in the run knows the GPU that the run was decided for.
            said = join.config.get("gpu_memory_gb") if join.config else join.gpu_memory_gb
            if isinstance(said, int | float) and least <= said <= most:
                config = msgspec.structs.replace(self, gpu_memory_gb=float(said))
        trained = sum(math.prod(tensor.shape) for tensor in join.tensors if tensor.is_trained)
        return config.for_steps(join.max_steps, trained)

    def as_before(self, config: Mapping[str, Any]) -> SyncerConfig:
        """With what `auto` has stood for in an earlier start of the run, whose settings these are.

        Raises SettingError if a setting differs that a resumed run cannot change.
        """
        before = defaults_of(AlgorithmConfig) | config["algorithm"]
        kept = {name: automatic.value_of(before, name) for name in self.undecided}
        for name in ("average_tensors", "weights", "merge", "apply", "codec"):
            if getattr(self.algorithm, name) == AUTO:
                kept[name] = before[name]
        found = self._decided(kept)
        for name, reason in FIXED.items():
            now = getattr(found.algorithm, name)
            if now != before[name]:
                allowed = f"{before[name]!r}, as the run began"
                raise refuse(f"algorithm.{name}", now, allowed, reason)
        gpu_memory_gb = self.gpu_memory_gb or config.get("gpu_memory_gb")
        return msgspec.structs.replace(found, gpu_memory_gb=gpu_memory_gb)

    def _decided(self, values: Mapping[str, Any]) -> SyncerConfig:
        chosen = automatic.with_values(msgspec.structs.asdict(self.algorithm), values)
        return msgspec.structs.replace(self, algorithm=AlgorithmConfig(**chosen), undecided=())

    def chosen(self, steps: int | None) -> str:
        """What preset `auto` came to, and why: a sentence; "" for other presets."""
        algorithm = self.algorithm
        if algorithm.preset != AUTO:
            return ""
        reason = "an unknown number of steps (give the run or its loop max_steps)"
        if steps is not None:
            merges = steps / algorithm.sync_every
            reason = f"{steps} steps, or about {merges:.0f} merges of each part of the model"
        if self.gpu_memory_gb:
            reason += f", GPUs of {self.gpu_memory_gb:.0f} GB"
        reason += f", and learners={self.learners or 'unknown'}"
        return (
            f"settings chosen for {reason}: algorithm.fragments={algorithm.fragments}, "
            f"algorithm.sync_every={algorithm.sync_every}"
            + (" (half of it while the links have room)" if algorithm.may_halve_interval else "")
            + f", algorithm.outer={algorithm.outer}"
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

    def to_dict(self) -> dict[str, Any]:
        """Return plain values for `load`, which JSON, YAML and msgpack can store."""
        values: dict[str, Any] = msgspec.to_builtins(self)
        return values

    @classmethod
    def load(cls, values: Mapping[str, Any]) -> SyncerConfig:
        """Build the settings from nested dictionaries, which override `algorithm.preset`.

        The default preset is `paper` here, while the commands choose `auto`.
        """
        values = migrate_given(values)
        algorithm = _mapping("algorithm", values.get("algorithm"), "algorithm: {preset: short_run}")
        preset = check_choice("algorithm.preset", algorithm.get("preset", PAPER), PRESETS)
        outer = _mapping("algorithm.outer", algorithm.get("outer"), "outer: {lr: 0.7}")
        changed = PRESETS[preset]
        algorithm = {**changed, **algorithm, "preset": preset}
        if "_target_" not in outer:
            outer = {**AlgorithmConfig().outer, **changed.get("outer", {}), **outer}
        algorithm["outer"] = outer
        for name in ("fragments", "sync_every"):
            if isinstance(given := algorithm.get(name), str) and given != AUTO:
                raise refuse(f"algorithm.{name}", given, "an integer, or auto")
        if names := [key for key in automatic.NAMES if automatic.value_of(algorithm, key) == AUTO]:
            given = values.get("undecided")  # stored settings have it beside momentum=auto
            earlier = given if isinstance(given, list | tuple) else ()
            values["undecided"] = [key for key in automatic.NAMES if key in (*names, *earlier)]
            placeholders = automatic.decide(algorithm, automatic.NAMES, None, None)
            algorithm = automatic.with_values(algorithm, {key: placeholders[key] for key in names})
        config = read_struct(cls, values | {"algorithm": algorithm})
        if config.max_steps is None:
            return config
        # The values are those of a small model, until the first learner has shown its own.
        still_open = config.undecided if "fragments" in config.undecided else ()
        return msgspec.structs.replace(config.for_steps(config.max_steps), undecided=still_open)


def _mapping(name: str, value: Any, example: str) -> dict[str, Any]:
    if value is not None and not isinstance(value, Mapping):
        raise refuse(name, value, "a mapping of settings", f"For example {example}.")
    return dict(value or {})
