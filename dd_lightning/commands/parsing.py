"""Arguments of commands that refuse a wrong flag in one line, as every wrong setting is."""

from __future__ import annotations

import argparse
from typing import NoReturn

from dd_lightning.errors import SettingError


class OneLineParser(argparse.ArgumentParser):
    """Raises ValueError for what argparse would answer with its usage."""

    def error(self, message: str) -> NoReturn:
        """One line, without the usage."""
        raise SettingError(f"{self.prog}: {message}; see {self.prog} --help.")


def integers(name: str, text: str) -> list[int]:
    """From `1,4,16`."""
    try:
        return [int(part.replace("_", "")) for part in text.split(",")]
    except ValueError:
        raise SettingError(f"{name} is {text!r}; allowed: integers, as 1,4,16.") from None
