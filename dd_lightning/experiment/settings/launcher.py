"""The settings `launcher.*`: where the processes of a run live, and how they are started."""

from __future__ import annotations

import socket
from typing import Annotated, Any, Literal

from msgspec import Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.site_settings import LOOPBACK, SITES
from dd_lightning.settings.fields import (
    OF_THE_RUN,
    AtLeast0,
    AtLeast1,
    Derived,
    Keys,
    May,
    Only,
    Role,
    Seconds,
    fields_of,
)
from dd_lightning.transport.addresses import PORTS_A_SYNCER

LAST = "last"  # launcher.resume: from the newest checkpoints
JOB_OPTIONS = (  # of a learner's job on Slurm or Ray, which leave the number of its ranks as it is
    *("mem", "mem_per_cpu", "mem_per_gpu", "memory", "cpus_per_task", "num_cpus"),
    *("time", "partition", "account", "qos", "reservation", "constraint", "exclude"),
)
ON_CLUSTERS = Only("slurm", "ray")
AT_SITES = Only(SITES)
ELSEWHERE = Only("slurm", "ray", SITES)
OF_A_JOB = May.RESUME | May.OPEN


class Launcher(Struct, frozen=True, kw_only=True):
    """The defaults are those of `launcher=local`. `conf/launcher/` has what the others change."""

    name: Literal["local", "slurm", "ray", "sites"]
    """The launcher's name. Choose it with `launcher=local`, `slurm`, `ray` or `sites`."""
    listen: Annotated[str, May.RESUME, Role.RECORDS] = LOOPBACK
    """The address at which the syncer listens. Port 0 takes any free port. For sites, `null` means
    `tcp://0.0.0.0:29400`, or loopback if every site has a tunnel."""
    keys: bool = False
    """Whether the run gets key files of its own, which other machines need. Otherwise it has your
    key, and it is private either way."""
    threads_per_process: AtLeast1 = 1
    """The number of CPU threads of each process, as in `OMP_NUM_THREADS`."""
    step_floor_s: Seconds = 0.0
    """Learners sleep so that each step takes at least this many seconds."""
    step_log: Annotated[bool, Role.RECORDS] = False
    """Whether each learner writes the duration of every step to `steps.csv`."""
    max_restarts: Annotated[AtLeast0 | Literal["auto"], OF_THE_RUN] = "auto"
    """How often a crashed process is restarted. On one machine, `auto` means never, or 20 times if
    `chaos` kills processes. Elsewhere it means until the process is in a crash loop."""
    restart_after_s: Annotated[Seconds, OF_THE_RUN] = 1.0
    """A crashed process is restarted after this many seconds."""
    resume: Annotated[str | None, Role.OPERATES] = None
    """Set this to `last`, or to a distributed checkpoint's id, to continue the run in
    `hydra.run.dir`."""
    mirror: Annotated[str | None, May.RESUME, Role.OPERATES] = None
    """The syncer copies its checkpoints to this folder or fsspec URL."""
    recovery_key: Annotated[str | None, May.RESUME, Role.OPERATES] = None
    """The path of your copy of `keys/recovery.key`. With it, a new machine takes the run over from
    the mirror."""
    metrics: Annotated[str | None, May.RESUME, Role.OPERATES] = None
    """The syncer serves Prometheus' `/metrics` and `/healthz` at this `HOST:PORT`."""
    queue_s: Annotated[Seconds, ELSEWHERE, OF_THE_RUN | May.ADD] = 0.0
    """If nobody trains, the run waits this many seconds for learners that are queued or offline."""
    setup: Annotated[str, ELSEWHERE] = ""
    """Shell commands that run before SSH, Slurm or Ray start a process, for example to load
    modules."""
    wait: Annotated[bool, Only("slurm"), May.RESUME, Role.OPERATES] = True
    """With `false`, the launcher submits the jobs and exits. Repeat the command with `true` to
    watch them."""
    parameters: Annotated[AtLeast1 | None, ON_CLUSTERS, OF_A_JOB] = None
    """The number of trained parameters, by which jobs request cores and memory. With `null`, a
    task's parameters are counted."""
    frozen_parameters: Annotated[AtLeast0 | None, ON_CLUSTERS, OF_A_JOB] = None
    """The number of frozen parameters. Give it only with `launcher.parameters`."""
    syncer: Annotated[dict[str, Any] | None, ON_CLUSTERS, OF_A_JOB] = None
    """The options of the syncer's job: those of `sbatch`, such as `partition=cpu`, or of a Ray
    task, such as `resources={cpu_node:1}`."""
    learner: Annotated[
        dict[str, Any] | None, ON_CLUSTERS, May.OPEN, Keys(dict.fromkeys(JOB_OPTIONS, OF_A_JOB))
    ] = None
    """The options of each learner's job: those of `sbatch`, such as `nodes=2` and
    `gpus_per_node=8`, or of a Ray task, such as `num_gpus=8`, and its `nodes`. On Ray it gets four
    CPUs for each GPU by default."""
    sites: Annotated[dict[str, Any] | None, AT_SITES, Keys({"*": May.OPEN})] = None
    """The sites, as a YAML file, a mapping of names to settings, or a list of names."""
    address: Annotated[str | None, AT_SITES, May.RESUME | May.ADD] = None
    """The `tcp://HOST:PORT` to which sites connect. `null` means this machine's name, with the port
    of `launcher.listen`."""
    other_syncers: Annotated[list[str] | None, AT_SITES, May.RESUME | May.ADD] = None
    """With `syncers=N`, the `tcp://HOST:PORT` of each syncer after the first, if they are to run on
    other machines. Each gets a file for `dd-lightning join`. `null` means that all run here."""
    ssh_command: Annotated[str, AT_SITES, May.RESUME | May.ADD] = "ssh"
    """The SSH client with its options, such as `ssh -F other_config`."""
    ranks: Annotated[dict[str, Any] | None, Derived()] = None
    """The `learner.name` and `learner.devices` that the user has chosen for all sites."""
    changed: Annotated[tuple[str, ...], Derived()] = ()
    """The settings that resumes have changed."""
    commit: Annotated[str | None, Derived(), Role.OPERATES] = None
    """The Git commit of the folder in which the run was launched, and whether it had edits."""

    @property
    def is_local(self) -> bool:
        """Whether this launcher's machine runs everything."""
        return self.name == "local"

    @property
    def is_cluster(self) -> bool:
        """Whether an engine runs the syncer too, in a folder that all machines share."""
        return self.name in ON_CLUSTERS.choices

    def __post_init__(self) -> None:
        parse_listen(self.listen, self.is_local)
        if (self.name == SITES) != bool(self.sites):
            raise refuse("launcher.sites", self.sites, "names under launcher=sites, else none")
        if self.sites and not self.keys:
            raise refuse("launcher.keys", False, "true under launcher=sites: a key names its site")
        if not self.is_cluster and (self.syncer, self.learner, self.parameters) != (None,) * 3:
            raise SettingError(
                "launcher.parameters, launcher.syncer and launcher.learner are options of a "
                "cluster's engine; allowed: with launcher=slurm or launcher=ray."
            )
        if self.frozen_parameters is not None and not self.parameters:
            allowed = "a number only beside launcher.parameters, which counts the trained ones"
            raise refuse("launcher.frozen_parameters", self.frozen_parameters, allowed)
        if not self.is_local and self.resume not in (None, LAST):
            fix = "For a distributed checkpoint, start the processes yourself (docs/operating.md)."
            raise refuse("launcher.resume", self.resume, "null or last on a cluster", fix)
        if self.resume is not None and not self.resume.isidentifier():
            allowed = "null, last, or an id that `dd-lightning checkpoint` has printed, as c1"
            raise refuse("launcher.resume", self.resume, allowed)


AT_HOME = tuple(  # what only the syncer's machine uses, so that a site's file leaves it out
    name
    for name, field in fields_of(Launcher).items()
    if field.mark(Derived) or {AT_SITES, Role.OPERATES} & {*field.marks}
)


def parse_listen(listen: str, is_local: bool = True) -> tuple[str, int]:
    """Host and port of `tcp://HOST:PORT`.

    Raises:
        ValueError: it does not look like that, or `is_local` and the host is no loopback address.
    """
    host, _, port = listen.removeprefix("tcp://").rpartition(":")
    if not listen.startswith("tcp://") or not host or not port.isdigit() or int(port) > 65535:
        raise refuse("launcher.listen", listen, "tcp://HOST:PORT, as tcp://127.0.0.1:0")
    if is_local and not host.startswith("127."):
        raise refuse(
            "launcher.listen",
            listen,
            "an address 127.x.x.x, since the launcher runs everything on this machine",
            "For other hosts use launcher=sites, or start `dd-lightning syncer` there.",
        )
    return host, int(port)


def check_port_is_free(listen: str, syncers: int) -> None:
    """Each syncer takes two ports, from this one on."""
    host, port = parse_listen(listen)
    for taken in range(port, port + PORTS_A_SYNCER * syncers) if port else ():
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, taken))
            except OSError as error:
                raise SettingError(
                    f"launcher.listen is {listen!r}, but port {taken} cannot be "
                    f"listened on ({error.strerror}); allowed: a port that is free like the one "
                    "after it, or 0 for any."
                ) from error
