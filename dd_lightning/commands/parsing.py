"""Arguments of commands that refuse a wrong flag in one line, as every wrong setting is."""

from __future__ import annotations

import argparse
import re
from typing import Any, NoReturn

from dd_lightning.errors import SettingError
from dd_lightning.settings.reading import did_you_mean

EXPONENTS = {"K": 3, "M": 6, "B": 9, "T": 12}


class OneLineParser(argparse.ArgumentParser):
    """Raises SettingError where argparse would print its usage; keeps a description's lines."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(*arguments, **options)

    def error(self, message: str) -> NoReturn:
        """One line, without the usage."""
        unknown = re.match(r"unrecognized arguments:.*? (--[\w-]+)", message)
        hint = did_you_mean(unknown[1], self._option_string_actions) if unknown else ""
        raise SettingError(f"{self.prog}: {message}; see {self.prog} --help.{hint}")


def amount(text: str) -> float:
    """Read a number such as `3B`, `124M` or `1.2e6`. Raises ValueError."""
    exponent = EXPONENTS.get(text[-1:].upper())
    return float(f"{text[:-1].strip()}e{exponent}" if exponent else text)


def count(text: str) -> int:
    """Read an `amount` that is a whole number. Raises ValueError."""
    if not (number := amount(text)).is_integer():
        raise ValueError(f"{text} is no whole number")
    return int(number)


def integers(name: str, text: str) -> list[int]:
    """From `1,4,16`."""
    try:
        return [count(part.replace("_", "")) for part in text.split(",")]
    except ValueError:
        raise SettingError(f"{name} is {text!r}; allowed: integers, as 1,4,16.") from None
