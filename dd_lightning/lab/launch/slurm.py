"""A run on Slurm: its head is a requeued job, its learners are one job array.

Both batch scripts are written to `RUN/slurm`, where one can read them and submit them by hand:
`sbatch --array=7 RUN/slurm/learner.sh` adds a learner. The number of an array's task is the id of
the learner, also after a requeue.
"""

from __future__ import annotations

import hashlib
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.lab.launch.engine import NoAnswer, RunProcesses, learner_job
from dd_lightning.lab.launch.processes import scrubbed_environment
from dd_lightning.lab.launch.settings import Settings
from dd_lightning.lab.launch.supervision import SYNCER, learner_role

COMMAND_S = 60.0  # for an answer of Slurm
FOLDER = "slurm"
HEAD, LEARNER = "syncer", "learner"  # names of scripts and logs

# A crash is started again on the nodes that the job has. A lost node, preemption and the time limit
# (of which USR1 tells a minute before) are Slurm's requeue.
SCRIPT = """\
#!/bin/bash
{options}
# {about}
{variables}{setup}
trap 'scontrol requeue "$task"' USR1
crashes=0
while :; do
  began=$SECONDS
  srun --kill-on-bad-exit=1 {command} &
  while wait $!; code=$?; [ $code = 138 ]; do :; done  # 138: USR1 came, and srun goes on
  echo "$(date +%T) ended with $code on $SLURM_JOB_NODELIST"
  case $code in 0|2|130) break;; 75) exit 75;; esac
  crashes=$((SECONDS - began < 120 ? crashes + 1 : 0))
  [ $crashes -lt 5 ] || break
  sleep {pause_s:g}
done
{last}
exit $code
"""
RETURNS = """\
export DD_RETURNS="scontrol show job -o $task | grep -q Restarts=$((${SLURM_RESTART_COUNT:-0} + 1))"
"""  # a requeue is counted at once; a cancelled job keeps its number


class Slurm:
    """The jobs of one run; as an `Engine`."""

    def __init__(self, run: Path) -> None:
        self._folder = run / FOLDER
        digest = hashlib.sha256(str(run).encode()).hexdigest()[:8]
        # of the jobs, by which Slurm finds them
        self.names = {part: f"dd-{digest}-{part}" for part in (HEAD, LEARNER)}

    def submit(self, settings: Settings, processes: RunProcesses) -> None:
        """Learners start after the syncer, so that none holds a GPU while that one is queued."""
        self._folder.mkdir(exist_ok=True)
        self._write_head(settings, processes)
        self._write_learner(settings, processes)
        threads = settings.launcher.threads_per_process
        head = self._sbatch(HEAD, threads)
        try:
            self._sbatch(LEARNER, threads, f"--dependency=after:{head}")
        except ValueError:
            self.cancel()
            raise

    def states(self) -> dict[str, str]:
        """Of those that are queued or running."""
        names = ",".join(self.names.values())
        asked = _run("squeue", "--noheader", "--array", f"--name={names}", "--format=%j|%K|%T|%r")
        if asked.returncode:
            raise NoAnswer(f"Slurm does not answer ({' '.join(asked.stderr.split())})")
        found = {}
        for line in asked.stdout.splitlines():
            name, task, state, reason = line.strip().split("|")
            role = SYNCER if name == self.names[HEAD] else learner_role(task)
            waits = f" ({reason})" if reason != "None" else ""
            found[role] = f"{state.lower()}{waits}"
        return found

    def cancel(self) -> None:
        """Running ones get SIGTERM first."""
        for name in self.names.values():
            _run("scancel", f"--name={name}")

    def log(self, role: str) -> Path:
        """In `RUN/slurm`."""
        return self._folder / (f"{HEAD}.log" if role == SYNCER else f"{role.replace(' ', '-')}.log")

    # ------------------------------------------------------------------ the two scripts

    def _write_head(self, settings: Settings, processes: RunProcesses) -> None:
        self._write(
            HEAD,
            settings,
            processes.head,
            {"ntasks": 1, **(settings.launcher.syncer or {})},
            about="The syncer, evaluations, the report. Started again it goes on where it was.",
            variables=f"task=$SLURM_JOB_ID\n{RETURNS}",
            last=f"scancel --quiet --name={self.names[LEARNER]}  # who is left looks for a syncer "
            "in vain",
        )

    def _write_learner(self, settings: Settings, processes: RunProcesses) -> None:
        given, experiment = settings.launcher.learner or {}, settings.experiment
        own = {
            "output": self._folder / f"{LEARNER}-%a.log",
            "array": f"0-{experiment.learners - 1}",
            "ntasks_per_node": given.get("gpus_per_node", experiment.learner.devices),
            **given,
        }
        environment = processes.learner_environment("$SLURM_ARRAY_TASK_ID")
        exports = "\n".join(f'export {name}="{value}"' for name, value in environment.items())
        ended = learner_job(processes.folder, "$SLURM_ARRAY_TASK_ID")
        self._write(
            LEARNER,
            settings,
            processes.learner,
            own,
            about="One task of this array is one learner; `sbatch --array=7 THIS_FILE` adds one.",
            variables="task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID\n"
            f"export DD_RANKS=srun\n{exports}\n{RETURNS}"
            f'ended="{ended}"; mkdir -p "${{ended%/*}}"; : > "$ended"\n',
            last='bash -c "$DD_RETURNS" || echo $code > "$ended"  # for good',
        )

    def _write(
        self,
        part: str,
        settings: Settings,
        command: Sequence[str],
        options: Mapping[str, Any],
        **fields: str,
    ) -> None:
        """Write a script; `fields` are more of `SCRIPT`."""
        own = {
            "job_name": self.names[part],
            "output": self._folder / f"{part}.log",
            "open_mode": "append",
            "requeue": True,
            "signal": "B:USR1@60",
            **options,
        }
        script = SCRIPT.format(
            options=sbatch_options(own),
            setup=settings.launcher.setup.rstrip(),
            command=shlex.join(command),
            pause_s=settings.restart_after_s,
            **fields,
        )
        (self._folder / f"{part}.sh").write_text(script)

    def _sbatch(self, part: str, threads: int, *arguments: str) -> str:
        """Submit a script; the id of its job. Raises ValueError where Slurm refuses it."""
        environment = scrubbed_environment(threads)
        script = str(self._folder / f"{part}.sh")
        done = _run("sbatch", "--parsable", *arguments, script, environment=environment)
        if done.returncode:
            said = " ".join(done.stderr.split())
            raise ValueError(
                f"Slurm refuses the {part}'s job, whose options are launcher.{part}.*: {said}"
            )
        return done.stdout.strip().partition(";")[0]


def sbatch_options(options: Mapping[str, Any]) -> str:
    """The lines `#SBATCH --key=value` of a script; `cpus_per_task` is `--cpus-per-task`."""
    lines = []
    for name, value in options.items():
        if value is None or value is False:
            continue
        flag = "--" + str(name).replace("_", "-")
        lines.append(f"#SBATCH {flag}" if value is True else f"#SBATCH {flag}={value}")
    return "\n".join(lines)


def _run(*command: str, environment: Mapping[str, str] | None = None) -> Any:
    try:
        return subprocess.run(
            command, capture_output=True, text=True, timeout=COMMAND_S, env=environment, check=False
        )
    except FileNotFoundError:
        raise ValueError(
            f"launcher is 'slurm', but there is no `{command[0]}` here; allowed: on a machine from "
            "which jobs of the cluster are submitted (`dd-lightning doctor` shows what is found)."
        ) from None
    except subprocess.TimeoutExpired as error:
        return subprocess.CompletedProcess(command, 1, "", f"no answer in {error.timeout:g} s")
