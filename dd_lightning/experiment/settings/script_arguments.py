"""Shows a script's command line, and warns if a site's `task.arguments` drop some of the run's."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from dd_lightning.settings.masking import MASK, mask, mask_arguments

OPTION = re.compile(r"--?[A-Za-z_]")  # a negative number is a value
SETTING = re.compile(r"[+~]*([A-Za-z_][\w./@-]*)=")  # as Hydra takes them
Task = Mapping[str, Any]


def command_line(task: Task) -> str:
    """Return the script and its arguments as one would type them, as far as a log may have them."""
    return _typed([task["script"], *_words(mask(task))])


def warning_of_dropped(who: str, launched: Task, own: Task) -> str:
    """Return a warning if a learner's own arguments leave out some of the launch's, and else "".

    An argument to which the learner gives another value is not left out.
    """
    if "script" not in launched or launched["script"] != own["script"]:
        return ""
    kept = _by_name(_words(own))
    of_launch = _by_name(_words(launched))
    dropped = [word for name, words in of_launch.items() if name not in kept for word in words]
    if not dropped:
        return ""
    return (
        f"{who} runs without `{_typed(mask_arguments(dropped))}`, since its task.arguments replace "
        "all others. If it needs that, add it to them"
    )


def _typed(words: Sequence[str]) -> str:
    return " ".join(word if MASK in word else shlex.quote(word) for word in words)


def _words(task: Task) -> list[str]:
    return [str(word) for word in task.get("arguments") or ()]


def _by_name(words: Sequence[str]) -> dict[str | int, list[str]]:
    """Group words under the name of their option or setting, and the others under their place."""
    groups: dict[str | int, list[str]] = {}
    option = ""  # that takes the words which follow
    places = 0
    for word in words:
        name: str | int
        if OPTION.match(word):
            name, equals, _ = word.partition("=")
            option = "" if equals else name
        elif setting := SETTING.match(word):
            name = setting[1]
            option = ""
        elif option:
            name = option
        else:
            name = places
            places += 1
        groups.setdefault(name, []).append(word)
    return groups
