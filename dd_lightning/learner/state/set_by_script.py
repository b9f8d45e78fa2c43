"""Says which trained parameters an upload names, so that they get no outer step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from dd_lightning.algorithm.fragments import split_name
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.fates import Fate, Why

FIRST_UPLOADS = 2  # after an initialization; the first may miss its round


class SetByScript:
    """Holds what `checks/set_by_script.py` has found.

    Attributes:
        initialized: the script has overwritten them before their first gradient.
        without_gradient: they change, although they have never had a gradient.
    """

    def __init__(self) -> None:
        self.initialized: set[str] = set()
        self.without_gradient: Collection[str] = ()
        self._uploads: Counter[str] = Counter()  # of each part of those that are initialized

    def among(self, parts: Iterable[str]) -> list[str]:
        """Return those of these tensors or rows that their next upload will name."""
        if not (self.initialized or self.without_gradient):
            return []
        return [part for part in parts if self._why(part)]

    def records(self, parts: Iterable[str]) -> tuple[Extra, ...]:
        """Return the records for an upload of these tensors or rows."""
        whys = {part: self._why(part) for part in self.among(parts)}
        self._uploads.update(part for part, why in whys.items() if why == Why.INITIALIZED)
        by_name = {split_name(part)[0]: why for part, why in whys.items()}
        return tuple(Extra(name, Fate.AVERAGED, why) for name, why in by_name.items())

    def _why(self, part: str) -> str:
        name, _ = split_name(part)
        if name in self.without_gradient:
            return Why.NO_GRADIENT
        is_recent = name in self.initialized and self._uploads[part] < FIRST_UPLOADS
        return Why.INITIALIZED if is_recent else ""
