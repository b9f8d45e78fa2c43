"""Calls the system's OpenSSH so that it never prompts, and cleans up after a ControlMaster."""

from __future__ import annotations

import re
import shlex
import subprocess
from functools import cached_property
from pathlib import Path

from dd_lightning.files import write_atomically
from dd_lightning.launch.sites.remote_shell import REMOTE_SHELL
from dd_lightning.supervision.processes import Child, scrubbed_environment

OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=30",
    "ServerAliveInterval=10",
    "RemoteCommand=none",
    "ControlMaster=no",  # use the user's shared connection, but never become one
    "ForwardX11=no",
    "LogLevel=INFO",  # a quieter ssh does not say that a login or a tunnel was refused
)
SSH_FAILED = 255  # the exit code of ssh's own errors
REFUSAL = re.compile(r"Permission denied \(|Too many authentication fail|key verification failed")
CONTROL_S = 5.0  # for a command that only talks to the ControlMaster on this machine
# Options do not reach the ssh of a ProxyJump or ProxyCommand, but SSH_ASKPASS does. That ssh sends
# an empty password if this program merely fails, so the program ends it instead.
ASKPASS = """\
#!/bin/sh
[ -z "$SSH_ASKPASS_PROMPT" ] || exit 1
case $1 in "Enter passphrase"* | *"(yes/no"*) exit 1;; esac
printf 'Permission denied (a jump host asks: %s)\\n' "$1" >&2
kill $PPID
"""


class SshClient:
    """Runs `launcher.ssh_command` for one destination."""

    def __init__(self, command: str, destination: str) -> None:
        self._command = shlex.split(command)
        self._destination = destination

    def start(self, script: str, output: Path, tunnels: list[str], uses_master: bool) -> Child:
        """Run a script at the destination.

        Args:
            output: a file in a private folder, which gets all that is printed.
            tunnels: the argument of `-R` for each tunnel.
            uses_master: False makes a new connection even where the user has a shared one.
        """
        askpass = output.with_name(".askpass")
        if not askpass.exists():
            write_atomically(askpass, ASKPASS)
        askpass.chmod(0o700)
        # Without a terminal, ssh calls SSH_ASKPASS if DISPLAY has any value.
        environment = scrubbed_environment(1, {"SSH_ASKPASS": str(askpass.absolute())})
        environment["DISPLAY"] = environment.get("DISPLAY") or "none"
        environment.pop("SSH_ASKPASS_REQUIRE", None)
        command = [*self._command, "-T", *(f"-o{option}" for option in OPTIONS)]
        command += [word for tunnel in tunnels for word in ("-R", tunnel)]
        if not uses_master:
            command += ["-S", "none"]
        command += ["--", self._destination, REMOTE_SHELL]
        child = Child("ssh", command, output, environment, keep_stdin=True)
        child.tell(script)
        child.close_stdin()
        return child

    def has_master(self) -> bool:
        """Return whether the user has a shared connection open, which needs no login."""
        return self._control("check")

    def close_tunnel(self, tunnel: str) -> None:
        """Close a tunnel that a shared connection would keep open after our command."""
        self._control("cancel", "-R", tunnel)

    def _control(self, *request: str) -> bool:
        if self._control_path is None:
            return False
        # Without the user's configuration, whose own tunnels would be cancelled too.
        return self._ask("-F", "/dev/null", "-S", self._control_path, "-O", *request) is not None

    @cached_property
    def _control_path(self) -> str | None:
        match = re.search(r"^controlpath (.+)", self._ask("-G") or "", re.MULTILINE)
        return match[1] if match else None

    def _ask(self, *options: str) -> str | None:
        """Return the output of an ssh that makes no connection, or None if it fails."""
        command = [*self._command, *options, "--", self._destination]
        try:
            done = subprocess.run(command, input=b"", capture_output=True, timeout=CONTROL_S)
        except subprocess.TimeoutExpired:
            return None
        return None if done.returncode else done.stdout.decode(errors="replace")
