"""The root of the tree of a launch's settings. Each subject has a module beside this one.

`read_struct(Experiment, values)` reads it from what Hydra has composed, or from a `config.yaml`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.baseline import DataParallel, is_data_parallel, stand_in
from dd_lightning.experiment.settings.chaos import ChaosSettings, FaultPlan, RunShape
from dd_lightning.experiment.settings.launcher import Launcher
from dd_lightning.experiment.settings.learner import GROUPS, Learner
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.simulated import Simulate, StepTimes
from dd_lightning.experiment.settings.site_settings import SITES, Site, read_site
from dd_lightning.experiment.settings.study import LOSS, StudyPlan
from dd_lightning.experiment.settings.syncer_settings import OF_SYNCER, gathered
from dd_lightning.experiment.settings.task import (
    KEYS_OF_TASK,
    KEYS_OF_TRAINER,
    TrainerArguments,
    check_classes,
    check_script,
    check_trainer,
)
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.saving.checkpoint_interval import automatic_interval_s
from dd_lightning.settings.fields import (
    OF_THE_RUN,
    AtLeast0,
    AtLeast1,
    Derived,
    Keys,
    May,
    Positive,
    ReadAs,
    Role,
    fields_of,
)
from dd_lightning.settings.reading import check_keys, check_values
from dd_lightning.stored.settings import FORMAT
from dd_lightning.transport.addresses import all_addresses, parse_address

LEARNER_BYTES_A_PARAMETER = 12  # in a learner's checkpoint: a weight and Adam's two moments
NEVER_S = 1e9  # in place of infinity, which is no `timedelta`


class Evaluate(Struct, frozen=True, kw_only=True):
    """The evaluator validates the global model while a task trains."""

    every_s: Positive = 30.0
    """The evaluator validates the newest checkpoint at most once in this many seconds."""
    accelerator: Literal["auto", "cpu"] = "auto"
    """With `auto`, the evaluator uses the last GPU of the syncer's machine, if it has any. With
    `cpu`, it never does."""
    timeout_s: Positive = 3600.0
    """The run waits this many seconds for its final evaluation."""
    points: Annotated[int, Meta(ge=0, le=1000)] | None = None
    """A simulation makes this many further evaluations, spread evenly over its steps. `null` means
    10 in a sweep or for a model of up to 10 million parameters, and otherwise 0."""
    harness: list[str] | None = None
    """Each evaluation also runs these tasks of lm-evaluation-harness, such as `[hellaswag, piqa]`.
    Give a task of your own as its YAML file."""
    harness_samples: AtLeast1 | None = None
    """Each of those tasks is scored on at most this many samples. `null` takes all."""


class Experiment(Struct, frozen=True, kw_only=True):
    """These settings concern the whole run."""

    format: Annotated[int, Derived()] = FORMAT
    """The number of the format in which the settings are stored."""
    mode: Literal["processes", "simulate"] = "processes"
    """With `processes`, the syncer and the learners are real processes. With `simulate`, they share
    one process, and the clock and the network are simulated."""
    learners: Annotated[int, Meta(ge=1, le=200)] = 4  # each has a loopback address of its own
    """The number of learners that the run expects. Each is one process or a group of them."""
    syncers: AtLeast1 = 1
    """The number of syncers. They divide the model, and so the memory and the traffic."""
    seed: AtLeast0 = 1
    """The seed of a task's initial weights, the order of the data, and all other random choices."""
    tokens_per_parameter: Positive | None = None
    """This sets `budget.tokens` to so many for each trained parameter, and `trainer.max_steps` to
    the steps that they take if the task has a `sequence_length`."""
    objective: Annotated[str | list[str], Role.OPERATES] = LOSS
    """The measure, or list of measures, that a run returns to a sweeper such as Optuna."""
    syncer: Annotated[SyncerConfig, May.OPEN, Keys({"*": May.RESUME | May.OPEN})]
    """Give any setting of `dd-lightning syncer` here, as in `syncer.advertise=HOST`."""
    baseline: Annotated[DataParallel | None, Derived()] = None
    """The settings of `algorithm=data_parallel`, if that is chosen."""
    launcher: Launcher
    learner: Annotated[Learner, May.JOIN]
    evaluate: Annotated[Evaluate, Keys({"*": May.RESUME}), Role.RECORDS]
    simulate: Simulate
    study: Annotated[StudyPlan, Keys({"*": May.OPEN})] = StudyPlan()
    network: Annotated[dict[str, Any], ReadAs(WanProfile)]
    chaos: Annotated[dict[str, Any], ReadAs(ChaosSettings)]
    phases: Annotated[dict[str, Any], OF_THE_RUN, Keys({"*": OF_THE_RUN | May.OPEN})] = {}
    """What a task changes from a step on, as in `phases.anneal.at_step=800
    phases.anneal.task.data.train=books`. See docs/phases.md."""
    # These are passed on to constructors that are not ours.
    task: Annotated[dict[str, Any], May.JOIN, KEYS_OF_TASK]
    trainer: Annotated[dict[str, Any], ReadAs(TrainerArguments), May.JOIN, KEYS_OF_TRAINER]
    logger: Annotated[dict[str, Any] | None, Role.RECORDS]

    @classmethod
    def arranged(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a launch's settings in the shape of these fields."""
        check_keys(values, [*(key for key in fields_of(cls) if key != "baseline"), *OF_SYNCER])
        # Before the syncer's fields, whose bounds are wider
        shared = {key: values[key] for key in ("learners", "seed") if key in values}
        check_values(cls, shared)
        if isinstance(values.get("trainer"), Mapping):
            check_trainer(values["trainer"])
        if not is_data_parallel(values):
            return gathered(values)
        own = {"algorithm": stand_in(values["algorithm"]), "baseline": DataParallel.of(values)}
        return gathered({**values, **own})

    def __post_init__(self) -> None:
        self._check_addresses()
        if self.is_script:
            check_script(self.task, runs_here=not self.launcher.sites)
        else:
            check_classes(self.task)
        if self.is_simulated:
            self._check_simulation()
        if self.learner.validate_global and self.trainer.get("limit_val_batches") == 0:
            raise SettingError(
                "learner.validate_global is True, but trainer.limit_val_batches is 0, so that "
                "learners never validate; allowed: false, or trainer.limit_val_batches=1.0 with "
                "trainer.val_check_interval."
            )
        if self.step_floor_s < self.launcher.step_floor_s:  # faults are planned by the least
            allowed = f"at least launcher.step_floor_s = {self.launcher.step_floor_s:g}, or null"
            raise refuse("learner.step_floor_s", self.step_floor_s, allowed, "Lower that one.")

    def _check_addresses(self) -> None:
        others = self.launcher.other_syncers or ()
        if others and (self.launcher.name != SITES or len(others) != self.syncers - 1):
            allowed = f"under launcher=sites, tcp://HOST:PORT of {self.syncers - 1} (syncers - 1)"
            raise refuse("launcher.other_syncers", others, allowed)
        for address in others:
            parse_address(address)
        if self.launcher.address is not None:
            all_addresses(self.launcher.address, self.syncers)

    def _check_simulation(self) -> None:
        if self.is_script:
            allowed = "processes for a script, which may do anything at any time"
            fix = "For virtual time make its module a task: docs/extending.md."
            raise refuse("mode", self.mode, allowed, fix)
        if self.learner.name in GROUPS:
            fix = "Simulate single learners with the batches of a whole group instead."
            allowed = "single under mode=simulate, where a learner is a thread"
            raise refuse("learner", self.learner.name, allowed, fix)
        if self.learner.step_floor_s is not None:
            allowed = "null under mode=simulate, where simulate.speeds says who is slow"
            raise refuse("learner.step_floor_s", self.learner.step_floor_s, allowed)

    @property
    def is_simulated(self) -> bool:
        """Whether the run is in virtual time."""
        return self.mode == "simulate"

    @property
    def sites(self) -> dict[str, Site]:
        """The sites by their names: the planned ones, then those that were added."""
        return {name: read_site(name, own) for name, own in (self.launcher.sites or {}).items()}

    @property
    def is_script(self) -> bool:
        """Whether learners run a program of the user's own."""
        return "script" in self.task

    @property
    def max_steps(self) -> int | None:
        """Of a learner; None where only its program knows."""
        return None if self.is_script else self.trainer["max_steps"]

    @property
    def num_data_slots(self) -> int:
        """Parts into which the learners' data is divided."""
        return self.syncer.num_data_slots

    @property
    def evaluator_accelerator(self) -> str:
        """`cpu` where training or evaluation asks for that; else `auto`."""
        return "cpu" if self.trainer.get("accelerator") == "cpu" else self.evaluate.accelerator

    @property
    def step_floor_s(self) -> float:
        """The shortest step of this learner."""
        own = self.learner.step_floor_s
        return self.launcher.step_floor_s if own is None else own

    @property
    def run_shape(self) -> RunShape:
        """What a fault plan must fit."""
        step_floor_s = self.launcher.step_floor_s
        if self.is_simulated:
            step_floor_s = StepTimes.of_settings(self.simulate).least_s(self.learners)
        return RunShape(
            learners=tuple(map(str, range(self.learners))),
            spare=tuple(map(str, range(self.learners, self.num_data_slots))),
            seed=self.seed,
            max_steps=self.max_steps or math.inf,
            step_floor_s=step_floor_s,
            first_checkpoint_s=self.learner_checkpoint_s(),
            virtual=self.is_simulated,
            syncers=self.syncers,
        )

    def fault_plan(self) -> FaultPlan:
        """Return what `chaos` plans. Raises SettingError if that cannot happen in this run."""
        return FaultPlan.load(self.chaos, self.run_shape, self.simulate.as_faults())

    def learner_checkpoint_s(self, parameters: float = 0) -> float:
        """Return the seconds between the checkpoints of a learner with so many parameters."""
        every_s = self.syncer.checkpoint_every_s
        if isinstance(every_s, str):
            return automatic_interval_s(LEARNER_BYTES_A_PARAMETER * parameters)
        return min(every_s, NEVER_S)
