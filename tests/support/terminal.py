"""Runs a shell command in a pseudo-terminal, so that it prints what a person would see."""

import contextlib
import os
import pty
import re
import signal
import subprocess
import termios
import threading

import psutil

ROWS_AND_COLUMNS = (60, 400)  # wide, so that no path is broken
ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    """A command that is running or has ended. Leaving its `with` block kills what is left of it."""

    def __init__(self, command, folder, environment):
        self.command = command
        self._printed = bytearray()
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, ROWS_AND_COLUMNS)
        self.process = subprocess.Popen(
            ["bash", "-e", "-c", command],
            cwd=folder,
            env=environment,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        self._reader = threading.Thread(target=self._read, args=[ours], daemon=True)
        self._reader.start()

    def _read(self, descriptor):
        with contextlib.suppress(OSError):  # Linux reports the end of a terminal as an error
            while chunk := os.read(descriptor, 65536):
                self._printed += chunk
        # Programs such as `cp` close the terminal before they exit. To close our end in between
        # would kill them with SIGHUP.
        self.process.wait()
        os.close(descriptor)

    @property
    def output(self):
        """All that was printed, with every frame of a live table, and without colours."""
        text = ESCAPE.sub("", bytes(self._printed).decode(errors="replace"))
        return re.sub(r"\r\n?", "\n", text)

    @property
    def has_ended(self):
        """Whether the command has ended, and all of its output has been read."""
        return self.process.poll() is not None and not self._reader.is_alive()

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            shell = psutil.Process(self.process.pid)
            for process in [shell, *shell.children(recursive=True)]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
        self.process.wait()
