"""Follows a page of docs/tutorials from top to bottom, as its reader does.

- A `python` or `yaml` block is a file, and begins with a comment with the file's name.
- A `bash` block is run as it stands, and must succeed.
- Each line of a `text` block must be a line of the last command's output. Numbers may differ, and
  the line `...` stands for output that the page leaves out.
- After `<!-- terminal NAME -->`, a `bash` block runs beside the following blocks, and a `text`
  block waits for the output of that command. `<!-- Ctrl-C in terminal NAME -->` interrupts it.
"""

import contextlib
import re
import time

from tests.support.terminal import Terminal

SHOWN_FOLDER = "/home/you/tutorial"
WAIT_S = 600
STEP = re.compile(
    r"^<!-- Ctrl-C in terminal (?P<interrupted>\w+) -->$"
    r"|^(?:<!-- terminal (?P<terminal>\w+) -->\n+)?```(?P<language>\w*)\n(?P<body>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
IDENTIFIER = r"\b[0-9a-f]{8}[0-9a-f-]*\b"
QUANTITY = r"\d+(?:[.,]\d+)*(?:e[-+]?\d+)?(?: (?:[kKMG]?i?B|[kMG]bit/s|ms|s|min)\b)?"
DRAWING = "[━╸╺─▁▂▃▄▅▆▇█]"


def without_numbers(line):
    """Return the words of a line. The unit of a number goes too, since it depends on its size."""
    line = re.sub(f"{IDENTIFIER}|{QUANTITY}", "#", line)
    line = re.sub(DRAWING, " ", line)
    return " ".join(line.split())


def missing_lines(shown, printed):
    """Return the lines that the page shows, and that were not printed."""
    known = {"", "...", *map(without_numbers, set(printed.splitlines()))}
    return [line for line in shown.splitlines() if without_numbers(line) not in known]


def follow(page, folder, environment):
    """Do in `folder` what the page says. Return the output of each `bash` block, by its text."""
    started = []
    named = {}
    with contextlib.ExitStack() as stack:
        for step in STEP.finditer(page.read_text()):
            name = step["terminal"]
            if step["interrupted"]:
                named[step["interrupted"]].press_ctrl_c()
                expect_success(named[step["interrupted"]])
            elif step["language"] == "bash":
                named[name] = stack.enter_context(Terminal(step["body"], folder, environment))
                started.append(named[name])
                if name is None:
                    expect_success(named[name])
            elif step["language"] == "text":
                expect_output(named[name], step["body"].replace(SHOWN_FOLDER, str(folder)))
            else:
                save(step["body"], folder)
        for terminal in started:
            expect_success(terminal)
    return {terminal.command.strip(): terminal.output for terminal in started}


def save(text, folder):
    named = re.match(r"(?:# @package .*\n)?# (\S+\.\w+)\n", text)
    assert named, f"this block does not begin with the name of its file:\n{text}"
    file = folder / named[1]
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def expect_success(terminal):
    wait_until(lambda: terminal.has_ended)
    assert terminal.process.poll() == 0, transcript(terminal)


def expect_output(terminal, shown):
    wait_until(lambda: terminal.has_ended or not missing_lines(shown, terminal.output))
    missing = missing_lines(shown, terminal.output)
    assert not missing, f"not printed: {missing}\n{transcript(terminal)}"


def wait_until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.5)


def transcript(terminal):
    """Return the command and its output, in which a live table's like lines stand only once."""
    lines = {without_numbers(line): line for line in terminal.output.splitlines()}
    return terminal.command + "\n".join(lines.values())
