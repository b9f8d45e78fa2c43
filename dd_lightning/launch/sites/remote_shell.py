"""The shell script that SSH runs at a site, and how its output is read.

A plain bash reads the script from its stdin, so no process list shows the site's key. It stores the
site's file, sends a sign of life, and starts a login shell for `setup` and `dd-lightning join`. The
account's own files may print, trace, read stdin or start another shell, so the script marks where
its output begins and ends.
"""

from __future__ import annotations

import re
import shlex

from dd_lightning.errors import ExitCode
from dd_lightning.settings.masking import mask, mask_command, mask_text

REMOTE_SHELL = "bash -s"
HEARTBEAT_S = 10  # between two empty lines, which show that the link is alive
MARK = re.compile(r"dd-lightning: (?:begins|ends with (\d+)(?: in line (\d+) of setup)?)")
NOT_FOUND = 127  # the shell's exit code for an unknown command
# Braces make bash read all of it first. The line on the login shell's stdin is for a profile that
# ends in `exec tcsh` or the like, and is valid in every shell.
SCRIPT = """\
{{
set +xv; exec 2>&1
dd_folder=$(mktemp -d) || exit 1
while sleep {heartbeat_s} >/dev/null 2>&1 && kill -0 $$ && echo; do :; done &
trap 'rm -rf -- "$dd_folder"; kill $! 2>/dev/null' EXIT
(umask 077 && cd "$dd_folder" && printf %s {contents} >site &&
  printf '%s\\n\\n:\\n' {setup} >setup && printf %s {start} >start) || exit 1
export dd_folder
bash -l -c '. "$dd_folder/start"' <<< 'exec bash "$dd_folder/start"'
exit
}} </dev/null"""
# `set -e` would also stop inside the scripts that `setup` sources, which are not written for it.
START = """\
{{ set +euxv; }} 2>/dev/null; exec </dev/null
dd_end() {{ printf '\\ndd-lightning: ends with %s\\n' "$*"; exit "$1"; }}
printf '\\ndd-lightning: begins\\n'
cd -- {workdir} || dd_end 2
trap 'dd_code=$?; [ "$BASH_SOURCE" != "$dd_folder/setup" ] || dd_end $dd_code in line $LINENO of setup' ERR
. "$dd_folder/setup"
{{ dd_code=$?; set +euxv; trap - ERR; }} 2>/dev/null
[ $dd_code = 0 ] || dd_end $dd_code in line 0 of setup
command -v dd-lightning >/dev/null || {{
  echo 'dd-lightning is not on the PATH there; install it, or activate its environment in `setup`.'
  dd_end 2
}}
printf '\\ndd-lightning: begins\\n'
dd-lightning join "$dd_folder/site" {flags}
dd_end $?
"""  # noqa: E501 (a trap of several lines would miscount $LINENO)


def remote_script(workdir: str | None, setup: str, contents: str, flags: list[str]) -> str:
    """Return the bash script that stores the site's file, and runs `setup` and then `join`.

    The script starts in the home directory, so a leading `~/` is removed from `workdir`.
    """
    folder = f"{workdir or '.'}/".removeprefix("~/") or "."
    start = START.format(workdir=shlex.quote(folder), flags=shlex.join(flags))
    files = {"contents": contents, "setup": setup, "start": start}
    quoted = {name: shlex.quote(text) for name, text in files.items()}
    return SCRIPT.format(heartbeat_s=HEARTBEAT_S, **quoted)


class Transcript:
    """Reads the output of one `remote_script`.

    Attributes:
        exit_code: the exit code of `join`, or WRONG_SETTING if the script failed before `join`. It
            is None while the script runs.
        last_line: the last message before the end, without secrets.
    """

    def __init__(self, setup: str) -> None:
        mask(setup, "setup")  # so that its secrets are known in the messages of its commands
        self._setup = setup
        self.exit_code: int | None = None
        self.last_line = ""
        self.has_begun = False

    def read(self, output: str) -> list[str]:
        """Parse further whole lines of output, and return the lines to log, with secrets masked."""
        lines = []
        for line in filter(None, map(str.strip, output.splitlines())):
            if self.exit_code is not None:
                break
            if mark := MARK.fullmatch(line):
                self._take_mark(mark[1], mark[2])
            elif traced := re.fullmatch(r"(\++ |\S+/setup: line \d+: `)(.*)", line):
                lines.append(traced[1] + mask_command(traced[2]))  # of `set -x` or a syntax error
            else:
                self.last_line = mask_text(re.sub(r"^\S+/(setup|start): line \d+: ", "", line))
                lines.append(self.last_line)
        return lines

    def _take_mark(self, code: str | None, setup_line: str | None) -> None:
        if code is None:
            self.has_begun = True
            self.last_line = ""
        elif setup_line is None:
            self.exit_code = int(code)
            self.last_line = self.last_line or f"`dd-lightning join` has ended with code {code}"
        else:
            self.exit_code = ExitCode.WRONG_SETTING
            self.last_line = self._setup_failure(int(code), int(setup_line))

    def _setup_failure(self, code: int, number: int) -> str:
        command = dict(enumerate(self._setup.split("\n"), 1)).get(number, "")
        where = f" in line {number} ({mask_command(command)})" if command else ""
        message = f"`setup` has failed{where}: {self.last_line or f'exit code {code}'}"
        if code == NOT_FOUND or "conda" in command:
            message += (
                ". What ~/.bashrc defines for interactive shells is missing here: source the "
                "tool's own script first, such as conda's etc/profile.d/conda.sh"
            )
        return message
