"""The supervisor's backend for a site that is started through the system's OpenSSH.

The job is the connection, while the site trains on in the background. So an outage is dialled again
without limit. A login that was refused never is, since that could lock the account.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable
from pathlib import Path

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.settings.launcher import Launcher
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.launch.sites.background import ATTACHED
from dd_lightning.launch.sites.remote_shell import HEARTBEAT_S, Transcript, remote_script
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.launch.sites.ssh_client import REFUSAL, SSH_FAILED, SshClient
from dd_lightning.supervision.logs import NewLines
from dd_lightning.supervision.processes import Child, Process
from dd_lightning.supervision.restarts import (
    FINAL,
    HAND_BACK,
    IN_ORDER,
    MOST_BACK_OFF_S,
    RESTART,
    Decision,
)
from dd_lightning.supervision.supervisor import Job, Supervisor
from dd_lightning.transport.addresses import each_syncer, locate

CHECK = "--check"  # This and the next two are flags of `join`.
ATTACH = "--background"
STOP = "--stop"
# Each connection takes another one: sshd holds that of a dropped connection until it notices.
TUNNEL_PORTS = range(20_000, 29_000)
TUNNEL_REFUSED = "remote port forwarding failed for listen port"
TUNNEL_TRIES = 3
SILENCE_S = 6.0 * HEARTBEAT_S  # after so long without a sign of life, the link counts as dead


class Connection(Process):
    """One login, which runs `dd-lightning join` at the site. Its exit code is that of `join`.

    Attributes:
        last_line: the command's last message, or why the connection has ended.
        cause: why it has ended before `join` did: "tunnel", "silence", "login" or "dropped".
    """

    def __init__(self, name: str, site: Site, client: SshClient, run: Path) -> None:
        self.name = name
        self.log = site_path(run, name).with_suffix(".log")
        self.last_line = f"ssh {site.ssh} has said nothing"
        self.cause = ""
        self._site = site
        self._client = client
        self._run = run
        self._output = self.log.with_suffix(".out")  # unlike the log, it is not masked
        self._child: Child | None = None
        self._code: int | None = None
        self._tunnels: dict[int, str] = {}  # where each leads, by its port at the site

    def dial(self, action: str, uses_master: bool) -> None:
        """Start ssh with the site's script."""
        flags = [action]
        if self._site.tunnel and action != STOP:
            port = secrets.choice(TUNNEL_PORTS)
            self._tunnels = dict(enumerate(self._syncers(), port))
            flags += [f"--tunnel={port}"]
        path = site_path(self._run, self.name)
        setup = SiteFile.read(path).settings["launcher"]["setup"]
        self._output.unlink(missing_ok=True)  # a launcher that was killed may have left one
        for file in (self.log, self._output):
            file.touch(0o600)
        self._lines = NewLines(self._output)
        self._transcript = Transcript(setup)
        self._heard_s = time.monotonic()
        script = remote_script(self._site.workdir, setup, path.read_text(), flags)
        self._child = self._client.start(script, self._output, self._forwardings, uses_master)

    def read(self) -> list[str]:
        """Log and return the site's new messages, and notice if the connection has ended."""
        if self._child is None:
            return []
        ssh_code = self._child.exit_code()  # asked first, since what it wrote before counts
        output = self._lines.read()
        lines = self._transcript.read(output)
        prefix = f"site {self.name}: "
        if output:
            self._heard_s = time.monotonic()
            self.last_line = self._transcript.last_line.removeprefix(prefix) or self.last_line
            with contextlib.suppress(OSError), self.log.open("a") as log:  # a full disk ends no run
                log.writelines(f"{line}\n" for line in lines)
        if any(f"{TUNNEL_REFUSED} {port}" in output for port in self._tunnels):
            self.fail("tunnel", "its sshd refuses the tunnel; see AllowTcpForwarding there.")
        elif self._transcript.exit_code is not None:
            self._code = self._transcript.exit_code
        elif ssh_code is not None:
            self._explain(ssh_code)
        elif time.monotonic() > self._heard_s + SILENCE_S:
            self.fail("silence", f"no sign of life for {SILENCE_S:g} s")
        return [line.removeprefix(prefix) for line in lines]

    def fail(self, cause: str, explanation: str) -> None:
        self._code = ExitCode.FAILED
        self.cause = cause
        self.last_line = explanation

    def exit_code(self) -> int | None:
        return self._code

    def kill(self) -> None:
        """End the connection. The site's background processes keep running."""
        if self._child is not None:
            self._child.kill()
            self._output.unlink(missing_ok=True)
            for forwarding in self._forwardings:
                self._client.close_tunnel(forwarding)

    def has_stale_tunnels(self) -> bool:
        """Return whether a restarted syncer has had to take another port."""
        return bool(self._tunnels) and list(self._tunnels.values()) != self._syncers()

    @property
    def _forwardings(self) -> list[str]:
        return [f"127.0.0.1:{port}:{syncer}" for port, syncer in self._tunnels.items()]

    def _syncers(self) -> list[str]:
        folders = each_syncer(str(self._run))
        return [str(locate(folder)).removeprefix("tcp://") for folder in folders]

    def _explain(self, ssh_code: int) -> None:
        """Find out why ssh has ended before the script did."""
        self.fail("dropped", self.last_line)
        if ssh_code == SSH_FAILED and not self._transcript.has_begun:
            lines = self._output.read_text(errors="replace").splitlines()
            if refusal := next(filter(REFUSAL.search, lines), None):
                self.fail(
                    "login",
                    f"{refusal.strip().rstrip('.')}. This login is not tried again; "
                    f"`ssh {self._site.ssh}` must work without a prompt, by a key or an open "
                    "ControlMaster connection",
                )
        elif 0 <= ssh_code < 128:
            self.last_line = (
                f"its shell has ended before dd-lightning did ({self.last_line}). The site needs "
                "bash, and neither `setup` nor the shell's startup files may exit"
            )


class SshSite(Job[Connection]):
    """Keeps up the connection to one site, which runs one `dd-lightning join` at a time.

    Attributes:
        exit_code: the exit code of `join`, or None while it runs or SSH is reconnecting.
    """

    def __init__(
        self, name: str, site: Site, launcher: Launcher, run: Path, say: Callable[[str], None]
    ) -> None:
        self.name = name
        self.action = ""
        self.exit_code: int | None = None
        self._site = site
        self._queue_s = launcher.queue_s
        self._run = run
        self._say = say
        self._supervisor = Supervisor()
        self._client = SshClient(launcher.ssh_command, str(site.ssh))
        self._connection = Connection(name, site, self._client, run)  # the latest
        self._refusal = ""  # ssh's words, once it has been refused
        self._last_failure = ""  # unlike `last_line`, it stays during the next attempt
        self._failures = 0  # in a row
        self._lost_s: float | None = None

    @property
    def last_line(self) -> str:
        return self._connection.last_line

    @property
    def is_given_up(self) -> bool:
        """Whether the site has been unreachable for more than `queue_s`. It is still dialled."""
        return self._lost_s is not None and time.monotonic() > self._lost_s + self._queue_s

    @property
    def trouble(self) -> str:
        """Why the site cannot be reached or started now; "" if it can."""
        if self.exit_code not in (None, *IN_ORDER):
            return self.last_line
        return "" if self._lost_s is None else self._last_failure

    def begin(self, action: str) -> None:
        """Run `join` at the site with `CHECK`, `ATTACH` or `STOP`."""
        self.close()
        self.action = action
        self.exit_code = None
        self._failures = 0
        self._supervisor.start(self)

    def poll(self, connects: bool = True) -> None:
        """Read the command's output, and reconnect if that is due.

        Args:
            connects: False for a site that has ended, which a new connection would start again.
        """
        if connects:
            self._supervisor.restart_due()
        self._supervisor.reap()
        if self._supervisor.running and self._connection.has_stale_tunnels():
            self.begin(self.action)

    def close(self) -> None:
        self._supervisor.stop(self.name)

    def start(self) -> Connection:
        # After a silence the user's shared connection may stay dead for hours.
        uses_master = self._connection.cause != "silence" or bool(self._refusal)
        self._connection = Connection(self.name, self._site, self._client, self._run)
        if self._refusal and not self._client.has_master():
            self._connection.fail("dropped", self._refusal)
        else:
            self._connection.dial(self.action, uses_master)
        return self._connection

    def watch(self, process: Connection) -> None:
        for message in process.read():
            if message.startswith(ATTACHED):
                self._say(f"site {self.name}: {message}")
                self._lost_s = None

    def judge(self, process: Connection, code: int, seconds: float) -> Decision:
        if seconds > 2 * MOST_BACK_OFF_S:
            self._failures = 0
        pause_s = min(2**self._failures, MOST_BACK_OFF_S)
        self._failures += 1
        if process.cause == "login":
            self._refusal = process.last_line
        is_silent = process.last_line.startswith(ATTACHED)
        self._last_failure = "its SSH connection has ended" if is_silent else process.last_line
        if self.action == ATTACH and (process.cause or code not in (*FINAL, ExitCode.FAILED)):
            self._note_loss(process.cause, "" if is_silent else f" ({process.last_line})")
        elif process.cause != "tunnel" or self._failures >= TUNNEL_TRIES:
            self.exit_code = code
            return Decision(HAND_BACK, self._last_failure, code)
        return Decision(RESTART, self._last_failure, code, pause_s)

    def _note_loss(self, cause: str, explanation: str) -> None:
        if cause == "login":
            self._say(f"site {self.name}: lost: {self._refusal}")
        elif self._lost_s is None:
            self._say(f"site {self.name}: lost{explanation}; it is connected to again")
        self._lost_s = self._lost_s or time.monotonic()
