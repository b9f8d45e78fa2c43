"""Arguments of commands that refuse a wrong flag in one line, as every wrong setting is."""

from __future__ import annotations

import argparse
from typing import Any, NoReturn

from dd_lightning.errors import SettingError


class OneLineParser(argparse.ArgumentParser):
    """Raises SettingError where argparse would print its usage; keeps a description's lines."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(*arguments, **options)

    def error(self, message: str) -> NoReturn:
        """One line, without the usage."""
        raise SettingError(f"{self.prog}: {message}; see {self.prog} --help.")


def integers(name: str, text: str) -> list[int]:
    """From `1,4,16`."""
    try:
        return [int(part.replace("_", "")) for part in text.split(",")]
    except ValueError:
        raise SettingError(f"{name} is {text!r}; allowed: integers, as 1,4,16.") from None
