"""Says which trained parameters an upload names, so that they get no outer step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from dd_lightning.algorithm.fragments import split_name
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.fates import Fate, Why

FIRST_UPLOADS = 2  # of a fragment; the first may miss its round


class SetByScript:
    """Holds what `checks/set_by_script.py` has found.

    Attributes:
        initialized: the first forward pass has overwritten them.
        without_gradient: they change, although they have never had a gradient.
    """

    def __init__(self) -> None:
        self.initialized: set[str] = set()
        self.without_gradient: Collection[str] = ()
        self._uploads: Counter[int] = Counter()

    def records(self, fragment: int, parts: Iterable[str]) -> tuple[Extra, ...]:
        """Return the records for the next upload of a fragment, which has these tensors or rows."""
        self._uploads[fragment] += 1
        whys = dict.fromkeys(self.without_gradient, Why.NO_GRADIENT)
        if self._uploads[fragment] <= FIRST_UPLOADS:
            whys = dict.fromkeys(self.initialized, Why.INITIALIZED) | whys
        names = whys.keys() & {split_name(part)[0] for part in parts} if whys else set()
        return tuple(Extra(name, Fate.AVERAGED, whys[name]) for name in sorted(names))
