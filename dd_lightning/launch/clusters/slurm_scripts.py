"""Builds a run's Slurm batch scripts. All of the user's values are quoted, except `setup`.

Every script is `SCRIPT`: it runs the user's `setup`, and then the supervisor (`slurm_job`), which
asks `FATE` what Slurm is doing with the job. Braces are doubled for `str.format`.
"""

from __future__ import annotations

import math
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.experiment.job_sizes import with_learner_memory
from dd_lightning.experiment.running.roles import SYNCER, learner_role
from dd_lightning.experiment.settings.site_gpus import gpus_per_node
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.launch.clusters import slurm_job
from dd_lightning.launch.clusters.engine import RunProcesses
from dd_lightning.launch.clusters.exit_codes import code_file
from dd_lightning.launch.clusters.syncer_job import syncer_options
from dd_lightning.learner.process.machine import CPUS_PER_GPU
from dd_lightning.supervision.ending import MOST_LEAVE_S

HEAD = "syncer"  # the name of the syncer's script and log
LEARNER = "learner"  # and of a learner's
SHARD = "shard"  # the job array of the syncers after the first
IDS = "ids"  # folder with an empty file for each job, as learner-4711
FATE_FILE = "fate.sh"
WARNED = "warned"  # in IDS, begins the name of a file for each start whose time limit is near
ENDING_LEARNERS = (  # the options of each call of scancel; at USR2 a job saves, and ends for good
    ("--state=PENDING",),
    ("--state=SUSPENDED",),
    ("--state=RUNNING", "--batch", "--signal=USR2"),
)
WARNING_S = 60  # before the time limit; also Slurm's default
REQUEUE_S = 10  # before the time limit, a job is requeued even if it is still saving
TASK = "\0"  # stands for the number of the array's task until a text is quoted

# A requeue is counted at once, and a cancelled job keeps its count. A preemption with a GraceTime
# only sets PreemptTime and sends SIGTERM: a job that then ends by itself is not requeued by Slurm.
FATE = """\
#!/bin/sh
# Says what Slurm does with the job $DD_JOB, and succeeds where that may be started again.
job=$(SLURM_TIME_FORMAT=standard scontrol -o show job "$DD_JOB") || { echo unknown; exit 0; }
case $job in
  *" Restarts=$((${SLURM_RESTART_COUNT:-0} + 1)) "*) echo requeued;;
  *" JobState=RUNNING "*" Requeue=1 "*" PreemptTime="[0-9]*) echo preempted;;
  *" JobState=RUNNING "*) [ -e "$DD_WARNED" ] || { echo running; exit 1; }; echo preempted;;
  *) echo cancelled; exit 1;;
esac
"""
# Slurm sends USR1 (the time limit is near) and USR2 (the run is over) to this shell alone. It kills
# a job 30 s after a requeue or a cancel, so `end_step` first sends only SIGTERM to the ranks.
SCRIPT = """\
#!/bin/bash
{options}
# {about}
{variables}
export DD_RETURNS={returns}
export DD_WARNED={warned}-$DD_JOB-${{SLURM_RESTART_COUNT:-0}}
[ -z "$SLURM_CPUS_PER_TASK" ] || export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
{setup}
patiently() {{ for pause in 2 8 30 60; do "$@" && return; sleep $pause; done; "$@"; }}
end_step() {{
  local until=$((SECONDS + $1)) next=0; shift
  while [ $SECONDS -lt $until ]; do  # again and again, since the step may be only starting
    [ $SECONDS -lt $next ] || {{ scancel --quiet --signal=TERM "$DD_JOB"; next=$((SECONDS + 30)); }}
    sleep 1
  done
  echo "$(date +%T) it has not ended in time, and may be killed before it has saved"
  patiently "$@" "$DD_JOB"
}}
timers=()
trap 'signalled=1; : > "$DD_WARNED"; end_step {save_s} scontrol requeue & timers+=($!)' USR1
trap 'signalled=1 leaves=1; kill -USR2 $supervisor; rm -f "$DD_WARNED"
  end_step {leave_s} scancel & timers+=($!)' USR2
trap 'kill "${{timers[@]}}" 2>/dev/null' EXIT
trap 'signalled=1' TERM
(trap '' TERM; DD_COMMAND=$dd_command exec {supervisor}) &
supervisor=$! signalled=1
while [ "$signalled" ]; do signalled=; wait $supervisor; code=$?; done  # a signal ends `wait` early
[ -z "$leaves" ] || code=130
[ $code -le 130 ] || ! eval "$DD_RETURNS" || code=75  # Slurm has killed the supervisor first
[ $code != 75 ] || exit 75  # the job is requeued
{last}
exit $code
"""


class BatchScripts:
    """The batch scripts of a run: for the syncer, for any further syncers, and for the learners.

    Args:
        folder: the folder of the scripts and their logs.
        names: the names of the jobs, unless the user gives others.

    Raises:
        ValueError: Slurm cannot be told the folder's name.
    """

    def __init__(
        self, settings: Settings, processes: RunProcesses, folder: Path, names: Mapping[str, str]
    ) -> None:
        if re.search(r"[\\\n]", str(folder)):
            allowed = "under launcher=slurm, a path without a backslash or a line break"
            raise refuse("hydra.run.dir", str(folder.parent), allowed)
        self._settings = settings
        self._processes = processes
        self._folder = folder
        self._names = names

    def options(self, part: str) -> dict[str, Any]:
        """Return the `sbatch` options for `HEAD`, `SHARD` or `LEARNER`. The user's come first."""
        launcher = self._settings.launcher
        experiment = self._settings.experiment
        user_options = launcher.learner or {}
        if part != LEARNER:
            user_options = syncer_options(self._settings, index=1 if part == SHARD else 0)
        user_options = {str(name).replace("-", "_"): value for name, value in user_options.items()}
        logs = str(self._folder).replace("%", "%%")  # sbatch replaces %j and the like
        defaults: dict[str, Any] = {
            "job_name": self._names[part],
            "output": f"{logs}/{HEAD}.log" if part == HEAD else f"{logs}/{LEARNER}-%a.log",
            "open_mode": "append",
            "requeue": True,
            "signal": f"B:USR1@{WARNING_S}",
        }
        if part == HEAD:
            return defaults | {"ntasks": 1} | user_options
        if part == SHARD:
            array = {"array": f"1-{experiment.syncers - 1}", "output": f"{logs}/{HEAD}-%a.log"}
            return defaults | {"ntasks": 1} | array | user_options
        defaults["array"] = f"0-{experiment.learners - 1}"
        if not user_options.keys() & {"ntasks", "ntasks_per_gpu"}:
            defaults["ntasks_per_node"] = gpus_per_node(user_options) or experiment.learner.devices
            names_cpus = user_options.keys() & {"cpus_per_gpu", "exclusive", "ntasks_per_node"}
            if gpus_per_node(user_options) and not names_cpus:
                defaults["cpus_per_task"] = CPUS_PER_GPU
        has_gpus = bool(
            gpus_per_node(user_options)
            or user_options.get("gpus_per_task")
            or user_options.get("gpus")
        )
        options = defaults | user_options
        ranks = ranks_per_node(options)
        nodes = _least(options, "nodes")
        # Slurm books the same on all nodes of a job, so each gets what the first needs.
        return with_learner_memory(self._settings, options, ranks, has_gpus, nodes)

    def head(self) -> str:
        """Return the script of the syncer's job."""
        ids = shlex.quote(str(self._folder / IDS))
        ways: dict[str, Sequence[tuple[str, ...]]] = {LEARNER: ENDING_LEARNERS}
        if self._processes.syncers:
            ways[SHARD] = [()]
        cancel = [
            f'for id in {ids}/{part}-*; do {scancel} "${{id##*-}}"; done\n'
            f"{scancel} --name={self._names[part]}"
            for part in ways
            for scancel in (shlex.join(["scancel", "--quiet", *way]) for way in ways[part])
        ]
        return self._script(
            HEAD,
            about="The syncer, evaluations, the report. Started again it goes on where it was.",
            variables=f"export DD_JOB=$SLURM_JOB_ID\n{_as_variable(self._processes.head)}",
            last="\n".join(["# who is left looks for a syncer in vain", *cancel]),
        )

    def shard(self) -> str:
        """Return the script of the job array of the syncers after the first."""
        lines = ["case $SLURM_ARRAY_TASK_ID in"]
        for index, command in self._processes.syncers.items():
            lines.append(f"  {index}) {_as_variable(command)};;")
        about = "One task of this array is one syncer. Started again it goes on where it was."
        return self._array_script(SHARD, f"{SYNCER} {TASK}", about, [*lines, "esac"])

    def learner(self) -> str:
        """Return the script of the learners' job array."""
        environment = {"DD_RANKS": "srun"} | self._processes.learner_environment(TASK)
        lines = [
            *(f"export {name}={_quoted(value)}" for name, value in environment.items()),
            f"touch {_quoted(self._folder / IDS / LEARNER)}-$SLURM_ARRAY_JOB_ID",
            _as_variable(self._processes.learner),
        ]
        about = "One task of this array is one learner; `sbatch --array=7 THIS_FILE` adds one."
        return self._array_script(LEARNER, learner_role(TASK), about, lines)

    def _array_script(self, part: str, role: str, about: str, lines: list[str]) -> str:
        """Return the script of a job array, each of whose tasks records its last exit code."""
        file = code_file(self._processes.folder, role)
        variables = [
            "export DD_JOB=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID",
            *lines,
            f"mkdir -p {_quoted(file.parent)}; : > {_quoted(file)}",
        ]
        last = f"echo $code > {_quoted(file)}  # for good"
        return self._script(part, about=about, variables="\n".join(variables), last=last)

    def _script(self, part: str, **fields: str) -> str:
        fate = str(self._folder / FATE_FILE)
        launcher = self._settings.launcher
        limits = (str(launcher.max_restarts), str(launcher.restart_after_s))
        options = self.options(part)
        seconds = str(options.get("signal")).partition("@")[2]
        warning_s = int(seconds) if seconds.isdecimal() else WARNING_S
        return SCRIPT.format(
            options=sbatch_options(options),
            warned=shlex.quote(str(self._folder / IDS / WARNED)),
            save_s=max(0, warning_s - REQUEUE_S),
            leave_s=MOST_LEAVE_S,
            returns=shlex.quote(f"sh {shlex.quote(fate)} >/dev/null"),
            setup=launcher.setup.rstrip(),
            supervisor=shlex.join([sys.executable, "-m", slurm_job.__name__, fate, *limits]),
            **fields,
        )


def sbatch_arguments(options: Mapping[str, Any]) -> list[str]:
    """Turn options into `sbatch` arguments: `cpus_per_task: 8` gives `--cpus-per-task=8`.

    Raises:
        ValueError: an option has a line break.
    """
    arguments = []
    for name, value in options.items():
        if value is None or value is False:
            continue
        flag = "--" + str(name).replace("_", "-")
        arguments.append(flag if value is True else f"{flag}={_joined(value)}")
        if "\n" in arguments[-1]:
            raise refuse(f"sbatch's option {name}", value, "one line")
    return arguments


def sbatch_options(options: Mapping[str, Any]) -> str:
    """Return the options as `#SBATCH` lines, quoting values that sbatch would split or cut."""
    lines = []
    for argument in sbatch_arguments(options):
        flag, equals, value = argument.partition("=")
        if re.search(r"""[\s#'"\\]""", value):
            value = '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'
        lines.append(f"#SBATCH {flag}{equals}{value}")
    return "\n".join(lines)


def ranks_per_node(options: Mapping[str, Any]) -> int:
    """Return the most ranks that these `sbatch` options put on a node."""
    spread = math.ceil(_least(options, "ntasks") / _least(options, "nodes"))
    tasks = _least(options, "ntasks_per_node") if options.get("ntasks_per_node") else spread
    return max(tasks, gpus_per_node(options))


def _least(options: Mapping[str, Any], name: str) -> int:
    """Return an option's number, or the lower end of a range such as `nodes=2-4`; by default 1."""
    match = re.match(r"[1-9]\d*", str(options.get(name)))
    return int(match[0]) if match else 1


def _joined(value: Any) -> str:
    return ",".join(map(str, value)) if isinstance(value, list) else str(value)


def _as_variable(command: Sequence[str]) -> str:
    return f"dd_command={shlex.quote(shlex.join(command))}"


def _quoted(text: str | Path) -> str:
    """Quote text as one shell word, in which only the array task's number is expanded."""
    parts = (shlex.quote(part) if part else "" for part in str(text).split(TASK))
    return '"$SLURM_ARRAY_TASK_ID"'.join(parts)
