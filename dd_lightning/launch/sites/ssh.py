"""Starts a site through the system's OpenSSH, and connects again when the connection drops.

An outage is waited for, but a login that was refused is never tried again: that could lock the
account.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable
from pathlib import Path

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.running.restarts import MOST_BACK_OFF_S
from dd_lightning.experiment.settings.launcher import Launcher
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.host.logs import NewLines
from dd_lightning.host.processes import Child
from dd_lightning.launch.sites.background import ATTACHED
from dd_lightning.launch.sites.remote_shell import HEARTBEAT_S, Transcript, remote_script
from dd_lightning.launch.sites.runner import FINAL
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.launch.sites.ssh_client import REFUSAL, SSH_FAILED, SshClient
from dd_lightning.transport.addresses import each_syncer, locate

CHECK = "--check"  # This and the next two are flags of `join`.
ATTACH = "--background"
STOP = "--stop"
# Each connection takes another one: sshd holds that of a dropped connection until it notices.
TUNNEL_PORTS = range(20_000, 29_000)
TUNNEL_REFUSED = "remote port forwarding failed for listen port"
TUNNEL_TRIES = 3
SILENCE_S = 6.0 * HEARTBEAT_S  # after so long without a sign of life, the link counts as dead


class SshSite:
    """The connection to one site, which runs one `dd-lightning join` at a time.

    Attributes:
        exit_code: the exit code of `join`, or None while it runs or SSH is reconnecting.
        last_line: the command's last message, or why the connection has ended.
    """

    def __init__(
        self, name: str, site: Site, launcher: Launcher, run: Path, say: Callable[[str], None]
    ) -> None:
        self.name = name
        self.action = ""
        self.last_line = ""
        self.exit_code: int | None = None
        self._site = site
        self._launcher = launcher
        self._run = run
        self._say = say
        self._log = site_path(run, name).with_suffix(".log")
        self._output = self._log.with_suffix(".out")  # of the present connection, not yet masked
        self._lines = NewLines(self._output)
        self._transcript = Transcript("")
        self._client = SshClient(launcher.ssh_command, str(site.ssh))
        self._refusal = ""  # ssh's words, once it has been refused
        self._last_failure = ""  # unlike `last_line`, it stays during the next attempt
        self._uses_master = True
        self._child: Child | None = None
        self._forward: list[str] = []  # where the tunnels lead, one to each syncer
        self._port = self._failures = 0
        self._due_s = self._heard_s = 0.0
        self._lost_s: float | None = None

    @property
    def is_given_up(self) -> bool:
        """Whether the site has been unreachable for more than `queue_s`. It is still dialled."""
        return self._lost_s is not None and time.monotonic() > self._lost_s + self._launcher.queue_s

    @property
    def trouble(self) -> str:
        """Why the site cannot be reached or started now; "" if it can."""
        if self.exit_code not in (None, ExitCode.FINISHED, ExitCode.INTERRUPTED):
            return self.last_line
        return "" if self._lost_s is None else self._last_failure

    def begin(self, action: str) -> None:
        """Run `join` at the site with `CHECK`, `ATTACH` or `STOP`."""
        self.close()
        self.action = action
        self.exit_code = None
        self._failures = 0
        self._connect()

    def poll(self, connects: bool = True) -> None:
        """Read the command's output, and reconnect if that is due.

        Args:
            connects: False for a site that has ended, which a new connection would start again.
        """
        if self._child is None:
            if connects and self.exit_code is None and time.monotonic() >= self._due_s:
                self._connect()
            return
        code = self._child.exit_code()
        output = self._lines.read()
        self._read(output)
        if any(f"{TUNNEL_REFUSED} {port}" in output for port in self._tunnels):
            self.last_line = "its sshd refuses the tunnel; see AllowTcpForwarding there."
            retries = self.action == ATTACH or self._failures + 1 < TUNNEL_TRIES
            self._ended(ExitCode.FAILED, retries)
        elif (join_code := self._transcript.exit_code) is not None:
            is_transient = join_code not in (*FINAL, ExitCode.FAILED)
            self._ended(join_code, self.action == ATTACH and is_transient)
        elif code is not None:
            self._explain(code)
            self._ended(ExitCode.FAILED, self.action == ATTACH)
        elif time.monotonic() > self._heard_s + SILENCE_S:
            self.last_line = f"no sign of life for {SILENCE_S:g} s"
            self._ended(ExitCode.FAILED, self.action == ATTACH)
            self._uses_master = False  # a shared connection may stay dead for hours
        elif self._forward and self._forward != self._syncers():
            self.begin(self.action)  # a restarted syncer has had to take another port
        elif time.monotonic() > self._due_s + 2 * MOST_BACK_OFF_S:
            self._failures = 0

    def close(self) -> None:
        """End the connection. The site's background processes keep running."""
        if self._child is not None:
            self._child.kill()
            self._child = None
            self._output.unlink(missing_ok=True)
            for tunnel in self._tunnels.values():
                self._client.close_tunnel(tunnel)

    @property
    def _tunnels(self) -> dict[int, str]:
        """The arguments of ssh's `-R`, by their ports at the site."""
        return {port: f"127.0.0.1:{port}:{to}" for port, to in enumerate(self._forward, self._port)}

    def _read(self, output: str) -> None:
        if not output:
            return
        self._heard_s = time.monotonic()
        prefix = f"site {self.name}: "
        lines = self._transcript.read(output)
        self.last_line = self._transcript.last_line.removeprefix(prefix) or self.last_line
        with contextlib.suppress(OSError), self._log.open("a") as log:  # a full disk ends no run
            log.writelines(f"{line}\n" for line in lines)
        for line in lines:
            if (message := line.removeprefix(prefix)).startswith(ATTACHED):
                self._say(prefix + message)
                self._lost_s = None

    def _explain(self, code: int) -> None:
        """Find out why ssh has ended before the script did."""
        if code == SSH_FAILED and not self._transcript.has_begun:
            lines = self._output.read_text(errors="replace").splitlines()
            if refusal := next(filter(REFUSAL.search, lines), None):
                self.last_line = self._refusal = (
                    f"{refusal.strip().rstrip('.')}. This login is not tried again; "
                    f"`ssh {self._site.ssh}` must work without a prompt, by a key or an open "
                    "ControlMaster connection"
                )
                if self.action == ATTACH:
                    self._lost_s = self._lost_s or time.monotonic()
                    self._say(f"site {self.name}: lost: {self._refusal}")
        elif 0 <= code < 128:
            self.last_line = (
                f"its shell has ended before dd-lightning did ({self.last_line}). The site needs "
                "bash, and neither `setup` nor the shell's startup files may exit"
            )

    def _ended(self, code: int, retries: bool) -> None:
        """Close the connection, and either record `code` or plan a retry with back-off."""
        self.close()
        is_silent = self.last_line.startswith(ATTACHED)
        self._last_failure = "its SSH connection has ended" if is_silent else self.last_line
        if not retries:
            self.exit_code = code
            return
        if self._lost_s is None and self.action == ATTACH:
            self._lost_s = time.monotonic()
            why = "" if is_silent else f" ({self.last_line})"
            self._say(f"site {self.name}: lost{why}; it is connected to again")
        self._due_s = time.monotonic() + min(2**self._failures, MOST_BACK_OFF_S)
        self._failures += 1

    def _syncers(self) -> list[str]:
        return [
            str(locate(folder)).removeprefix("tcp://") for folder in each_syncer(str(self._run))
        ]

    def _connect(self) -> None:
        """Start ssh with the site's script, unless its login was refused before."""
        if self._refusal and not self._client.has_master():
            self.last_line = self._refusal
            self._ended(ExitCode.FAILED, self.action == ATTACH)
            return
        site = self._site
        path = site_path(self._run, self.name)
        flags = [self.action]
        self._forward = []
        if site.tunnel and self.action != STOP:
            self._port = secrets.choice(TUNNEL_PORTS)
            self._forward = self._syncers()
            flags += [f"--tunnel={self._port}"]
        setup = SiteFile.read(path).settings["launcher"]["setup"]
        self._output.unlink(missing_ok=True)  # a launcher that was killed may have left one
        for file in (self._log, self._output):
            file.touch(0o600)
        self._lines = NewLines(self._output)
        self._transcript = Transcript(setup)
        self._due_s = self._heard_s = time.monotonic()
        self.last_line = f"ssh {site.ssh} has said nothing"
        script = remote_script(site.workdir, setup, path.read_text(), flags)
        uses_master = self._uses_master or bool(self._refusal)
        self._uses_master = True
        tunnels = " ".join(self._tunnels.values())
        self._child = self._client.start(script, self._output, tunnels, uses_master)
