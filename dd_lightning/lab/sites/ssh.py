"""Starts a site through the system's OpenSSH, and connects again when the connection drops.

The remote command is always `REMOTE_SHELL`. Names, paths and the key go to its stdin, quoted, so no
login shell reads them and no process list shows them.
"""

from __future__ import annotations

import secrets
import shlex
import time
from collections.abc import Callable
from pathlib import Path

from dd_lightning.errors import ExitCode
from dd_lightning.lab.launch.logs import NewLines
from dd_lightning.lab.launch.processes import Child, scrubbed_environment
from dd_lightning.lab.launch.settings import Launcher
from dd_lightning.lab.launch.site_settings import Site
from dd_lightning.lab.launch.supervision import MOST_BACK_OFF_S
from dd_lightning.lab.sites.background import ATTACHED
from dd_lightning.lab.sites.runner import FINAL
from dd_lightning.lab.sites.site_file import SiteFile, site_path
from dd_lightning.transport import locate

REMOTE_SHELL = "bash -l -s"
OPTIONS = ("BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=10", "RemoteCommand=none")
CHECK, ATTACH, STOP = "--check", "--background", "--stop"  # flags of `join`
# Each connection takes another one: sshd holds that of a dropped connection until it notices.
TUNNEL_PORTS = range(20_000, 29_000)
TUNNEL_REFUSED, TUNNEL_TRIES = "remote port forwarding failed for listen port", 3
# Braces make bash read all of it first, so `setup` cannot swallow the rest.
SCRIPT = """\
{{
cd -- {workdir} || exit 2
{setup}
command -v dd-lightning >/dev/null || {{
  echo 'dd-lightning is not on the PATH there; install it, or activate its environment in `setup`.'
  exit 2
}}
dd_file=$(mktemp) || exit 1
trap 'rm -f -- "$dd_file"' EXIT
printf %s {contents} > "$dd_file" || exit 1
dd-lightning join "$dd_file" {flags}
exit
}} </dev/null"""


def remote_script(workdir: str | None, setup: str, contents: str, flags: list[str]) -> str:
    """What the site's bash runs. It begins in the home directory, so `~/` is left out."""
    folder = f"{workdir or '.'}/".removeprefix("~/") or "."
    return SCRIPT.format(
        workdir=shlex.quote(folder),
        setup=setup,
        contents=shlex.quote(contents),
        flags=shlex.join(flags),
    )


class SshSite:
    """The connection to one site, which runs one `dd-lightning join` at a time.

    Attributes:
        exit_code: of that command; None while it runs, or is connected to again.
        last_line: of its output.
    """

    def __init__(
        self, name: str, site: Site, launcher: Launcher, run: Path, say: Callable[[str], None]
    ) -> None:
        self.name, self.action, self.last_line = name, "", ""
        self.exit_code: int | None = None
        self._site, self._launcher, self._run, self._say = site, launcher, run, say
        self._log = site_path(run, name).with_suffix(".log")
        self._lines = NewLines(self._log)
        self._child: Child | None = None
        self._forward = ""  # where the tunnel leads
        self._port = self._failures = 0
        self._due_s = 0.0
        self._lost_s: float | None = None

    @property
    def is_given_up(self) -> bool:
        """Whether it has been away for longer than the run waits. It is still dialled."""
        return self._lost_s is not None and time.monotonic() > self._lost_s + self._launcher.queue_s

    def begin(self, action: str) -> None:
        """Run `join` there with `CHECK`, `ATTACH` or `STOP`."""
        self.close()
        self.action, self.exit_code, self._failures = action, None, 0
        self._connect()

    def poll(self, connects: bool = True) -> None:
        """Read its output, and connect again where that is due.

        Args:
            connects: False for a site that has ended, which a new connection would start again.
        """
        if self._child is None:
            if connects and self.exit_code is None and time.monotonic() >= self._due_s:
                self._connect()
            return
        code, output = self._child.exit_code(), self._lines.read()
        for line in filter(str.strip, output.splitlines()):
            self.last_line = line.strip().removeprefix(f"site {self.name}: ")
            if self.last_line.startswith(ATTACHED):
                self._say(f"site {self.name}: {self.last_line}")
                self._lost_s = None
        if f"{TUNNEL_REFUSED} {self._port}" in output:
            self.last_line = "its sshd refuses the tunnel; see AllowTcpForwarding there."
            retries = self.action == ATTACH or self._failures + 1 < TUNNEL_TRIES
            self._ended(ExitCode.FAILED, retries)
        elif code is not None:
            self._ended(code, self.action == ATTACH and code not in (*FINAL, ExitCode.FAILED))
        elif self._forward and self._forward != self._syncer():
            self.begin(self.action)  # a restarted syncer has had to take another port
        elif time.monotonic() > self._due_s + 2 * MOST_BACK_OFF_S:
            self._failures = 0

    def close(self) -> None:
        """End the connection; what runs in the background there goes on."""
        if self._child is not None:
            self._child.kill()
            self._child = None

    def _ended(self, code: int, retries: bool) -> None:
        self.close()
        if not retries:
            self.exit_code = code
            return
        if self._lost_s is None and self.action == ATTACH:
            self._lost_s = time.monotonic()
            why = "" if self.last_line.startswith(ATTACHED) else f" ({self.last_line})"
            self._say(f"site {self.name}: lost{why}; it is connected to again")
        self._due_s = time.monotonic() + min(2**self._failures, MOST_BACK_OFF_S)
        self._failures += 1

    def _syncer(self) -> str:
        return str(locate(str(self._run))).removeprefix("tcp://")

    def _connect(self) -> None:
        site, path = self._site, site_path(self._run, self.name)
        command = [*shlex.split(self._launcher.ssh_command), "-T", *(f"-o{o}" for o in OPTIONS)]
        flags, self._forward = [self.action], ""
        if site.tunnel and self.action != STOP:
            self._port, self._forward = secrets.choice(TUNNEL_PORTS), self._syncer()
            command += ["-oLogLevel=INFO", "-R", f"127.0.0.1:{self._port}:{self._forward}"]
            flags += [f"--tunnel={self._port}"]
        command += ["--", str(site.ssh), REMOTE_SHELL]
        setup = SiteFile.read(path).settings["launcher"]["setup"]
        self._lines, self._due_s = NewLines(self._log), time.monotonic()
        self.last_line = f"ssh {site.ssh} has said nothing"
        self._child = Child(self.name, command, self._log, scrubbed_environment(1), keep_stdin=True)
        self._child.tell(remote_script(site.workdir, setup, path.read_text(), flags))
        self._child.close_stdin()
