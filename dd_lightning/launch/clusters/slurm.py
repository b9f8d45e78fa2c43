"""A run on Slurm: its head is a requeued job, its learners are one job array.

Further syncers are another job array.

The batch scripts are written to `RUN/slurm`, where one can read them and submit them by hand:
`sbatch --array=7 RUN/slurm/learner.sh` adds a learner. The number of an array's task is the id of
the learner, also after a requeue.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from dd_lightning.errors import SettingError
from dd_lightning.experiment.running.roles import LEARNER_PREFIX, SYNCER, learner_role
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.files import write_atomically
from dd_lightning.host.cores import CORES
from dd_lightning.host.gpus import AMD_GPUS, GPUS
from dd_lightning.launch.clusters.engine import NoAnswer, RunProcesses
from dd_lightning.launch.clusters.slurm_scripts import (
    ENDING_LEARNERS,
    FATE,
    FATE_FILE,
    HEAD,
    IDS,
    LEARNER,
    SHARD,
    WARNED,
    BatchScripts,
    sbatch_arguments,
)
from dd_lightning.supervision.processes import scrubbed_environment

COMMAND_S = 60.0  # for an answer of Slurm
FOLDER = "slurm"
WHERE = "where.json"  # in IDS: the arguments with which squeue and scancel find the jobs
NOTE = re.compile(rf"({HEAD}|{SHARD}|{LEARNER}|{WARNED})-[\d_-]+|{re.escape(WHERE)}")  # in IDS
# Variables of a user's profile that would hide jobs, or make other jobs than ours. The other
# SBATCH_* stay, as defaults for what the run does not say.
IGNORED = (
    "SQUEUE_",
    "SCANCEL_",
    "SBATCH_ARRAY_INX",
    "SBATCH_ERROR",
    "SBATCH_EXPORT",
    "SBATCH_WAIT",
    "SLURM_MEM_PER_",  # srun refuses one of these beside the one that its own job sets
)
# A job that submits a run, such as a notebook's, has variables that describe its own allocation.
# The new jobs would inherit them, and srun would read them as its options.
OF_GPUS = (GPUS, AMD_GPUS, "ROCR_VISIBLE_DEVICES")
OF_A_JOB = ("SLURM_", "SLURMD_", "SRUN_", "PMI_", "PMIX_", *OF_GPUS, CORES)
OF_THE_CLUSTER = ("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT", "SLURM_ACCOUNT", "SLURM_MPI_TYPE")
SILENT = re.compile(r"no answer in|timed out|Unable to contact|Zero Bytes", re.IGNORECASE)


class Queued(NamedTuple):
    """A job of the run, or a task of its array, as Slurm has it."""

    job: str  # id
    role: str
    state: str


class Slurm:
    """The `Engine` that submits one run's jobs with `sbatch`."""

    def __init__(self, run: Path) -> None:
        self._folder = run / FOLDER
        self._ids = self._folder / IDS
        digest = hashlib.sha256(str(run).encode()).hexdigest()[:8]
        self.names = {part: f"dd-{digest}-{part}" for part in (HEAD, SHARD, LEARNER)}

    def submit(self, settings: Settings, processes: RunProcesses) -> None:
        """Write the scripts anew and submit them. No learner holds a GPU before the syncer runs."""
        scripts = BatchScripts(settings, processes, self._folder, self.names)
        texts = {f"{LEARNER}.sh": scripts.learner(), FATE_FILE: FATE}
        if processes.head:
            texts[f"{HEAD}.sh"] = scripts.head()
        if processes.syncers:
            texts[f"{SHARD}.sh"] = scripts.shard()
        for note in self._ids.glob("*"):  # of a start that is over
            if NOTE.fullmatch(note.name):
                note.unlink(missing_ok=True)
        self._ids.mkdir(parents=True, exist_ok=True)
        for name, text in texts.items():
            write_atomically(self._folder / name, text, private=True)  # `setup` may hold tokens
        threads = settings.launcher.threads_per_process
        try:
            options = scripts.options(LEARNER)
            if processes.head:
                after = f"after:{self._sbatch(HEAD, scripts.options(HEAD), threads)}"
                if processes.syncers:
                    after += f":{self._sbatch(SHARD, scripts.options(SHARD), threads)}"
                options["dependency"] = ",".join(filter(None, (after, options.get("dependency"))))
            self._sbatch(LEARNER, options, threads)
        except (ValueError, NoAnswer):
            with contextlib.suppress(NoAnswer):
                self.cancel()
            raise

    def states(self) -> dict[str, str]:
        return {queued.role: queued.state for queued in self._queued()}

    def cancel(self) -> None:
        """Cancel the jobs, and give running learners the time to save. Raises NoAnswer."""
        found = self._queued()
        learners = {queued.job for queued in found if queued.role.startswith(LEARNER_PREFIX)}
        others = {queued.job for queued in found} - learners
        for jobs, way in [*((learners, way) for way in ENDING_LEARNERS), (others, ())]:
            if not jobs:
                continue
            done = _run("scancel", "--quiet", *way, *self._where(), *sorted(jobs))
            if done.returncode and _said(done):  # it fails quietly for a job that has just ended
                raise NoAnswer(f"Slurm has not cancelled {', '.join(sorted(jobs))} ({_said(done)})")

    def log(self, role: str) -> Path:
        return self._folder / (f"{HEAD}.log" if role == SYNCER else f"{role.replace(' ', '-')}.log")

    def _queued(self) -> list[Queued]:
        """Ask once for the user's jobs in all partitions, and return ours. Raises NoAnswer."""
        form = "--format=%F|%K|%T|%r|%j|%o"
        asked = _run("squeue", "--noheader", "--all", "--array", *self._where(), form)
        if asked.returncode:
            raise NoAnswer(f"Slurm does not answer ({_said(asked)})")
        found = []
        for line in asked.stdout.splitlines():
            if line.count("|") < form.count("|"):
                continue  # the name of a cluster
            job, task, state, reason, name_and_script = line.strip().split("|", 4)
            waits = f" ({reason})" if reason != "None" else ""
            roles = {HEAD: SYNCER, SHARD: f"{SYNCER} {task}", LEARNER: learner_role(task)}
            for part, role in roles.items():
                if self._is_ours(part, job, name_and_script):
                    found.append(Queued(job, role, f"{state.lower()}{waits}"))
        return found

    def _is_ours(self, part: str, job: str, name_and_script: str) -> bool:
        """Recognize a job by its id and its script's name, since Slurm may give an id out again.

        No id is noted of a job that was added by hand and still waits, or whose sbatch got no
        answer: these are known by their script's path, or by the name that it gives them.
        """
        has_id = (self._ids / f"{part}-{job}").exists()
        script = f"{part}.sh" if has_id else f"|{self._folder / part}.sh"
        return name_and_script.endswith(script) or name_and_script.startswith(
            f"{self.names[part]}|"
        )

    def _where(self) -> list[str]:
        file = self._ids / WHERE
        return json.loads(file.read_text()) if file.exists() else [f"--user={os.getuid()}"]

    def _sbatch(self, part: str, options: Mapping[str, object], threads: int) -> str:
        """Submit a script and note its job's id, which is returned.

        The options are given again as arguments: variables SBATCH_* override a script's lines.

        Raises:
            SettingError: Slurm refuses it.
            NoAnswer: whether Slurm has taken it is not known.
        """
        arguments = [*sbatch_arguments(options), str(self._folder / f"{part}.sh")]
        done = _run("sbatch", "--parsable", *arguments, environment=scrubbed_environment(threads))
        if done.returncode and SILENT.search(done.stderr):
            raise NoAnswer(
                f"Slurm does not answer ({_said(done)}), and may have taken the {part}'s job: "
                f"cancel what `squeue --me` shows of {self._folder}, and give the command again."
            )
        if done.returncode:
            part = HEAD if part == SHARD else part
            memory = f" It asks for launcher.{part}.mem={options.get('mem')}."
            raise SettingError(
                f"Slurm refuses the {part}'s job, whose options are launcher.{part}.*: "
                f"{_said(done)}{memory if options.get('mem') else ''}"
            )
        job, _, cluster = done.stdout.split()[-1].partition(";")
        where = [f"--user={os.getuid()}", *([f"--clusters={cluster}"] if cluster else [])]
        write_atomically(self._ids / WHERE, json.dumps(where))
        (self._ids / f"{part}-{job}").touch()
        return job


def _said(done: subprocess.CompletedProcess[str]) -> str:
    return " ".join(done.stderr.split())


def _is_handed_on(variable: str) -> bool:
    if "SLURM_JOB_ID" in os.environ and variable.startswith(OF_A_JOB):
        return variable.startswith(OF_THE_CLUSTER)
    return not variable.startswith(IGNORED)


def _run(
    *command: str, environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    given = (environment or os.environ).items()
    own = {name: value for name, value in given if _is_handed_on(name)}
    try:
        return subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=COMMAND_S, env=own
        )
    except FileNotFoundError:
        raise SettingError(
            f"launcher is 'slurm', but there is no `{command[0]}` here; allowed: on a machine from "
            "which jobs of the cluster are submitted (`dd-lightning doctor` shows what is found)."
        ) from None
    except subprocess.TimeoutExpired as error:
        return subprocess.CompletedProcess(command, 1, "", f"no answer in {error.timeout:g} s")
