"""What gives a run's weights their meaning: tokenizer, model configuration, labels.

Learners whose tensors fit may still train different models. So each join states these things as
fields with short values (`learner/exchange/meaning.py`), and the run keeps the first value of each
field.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from dd_lightning.protocol.messages import Join

MOST_FIELDS = 4096
MOST_NAMED = 6
HARMLESS = ("*dropout*", "*pdrop", "*layerdrop", "*drop_path*")  # they change only the training


@dataclass(slots=True)
class Meaning:
    """The run's fields and files, as plain values for the syncer's checkpoint.

    A field that only one side has is not compared: libraries add fields in new versions.

    Attributes:
        may_differ: the patterns of the learner that stated the first fields.
        files: a zip archive in base64, "" until a learner has sent one (`model_files.py`).
    """

    fields: dict[str, str] = field(default_factory=dict)
    may_differ: list[str] = field(default_factory=list)
    files: str = ""

    def differing(self, join: Join) -> list[str]:
        """Return the names of the fields in which this learner has another value than the run."""
        return [name for name, own in join.meaning.items() if self.fields.get(name, own) != own]

    def objection(self, join: Join) -> str | None:
        """Return why this learner is refused, or None."""
        patterns = (*HARMLESS, *self.may_differ, *join.may_differ)
        refused = [
            name
            for name in self.differing(join)
            if not any(fnmatchcase(name, pattern) for pattern in patterns)
        ]
        if not refused:
            return None
        return _printable(
            f"its weights would mean something else than the run's: {self._compared(join, refused)}"
            ". Give all learners the same; if the difference is meant, start this one with "
            f"DD_MAY_DIFFER={','.join(refused[:MOST_NAMED])}"
        )

    def admit(self, join: Join) -> str:
        """Store a learner's new fields. Return a warning about its allowed differences, or ""."""
        if not self.fields:
            self.may_differ = list(join.may_differ)
        if len(self.fields) < MOST_FIELDS:
            self.fields = join.meaning | self.fields
        if not (names := self.differing(join)):
            return ""
        return _printable(f"learner {join.learner} differs: {self._compared(join, names)}")

    def _compared(self, join: Join, names: list[str]) -> str:
        each = [f"{name} is {join.meaning[name]}, in the run {self.fields[name]}" for name in names]
        more = f"; and {len(names) - MOST_NAMED} more" if len(names) > MOST_NAMED else ""
        return "; ".join(each[:MOST_NAMED]) + more


def _printable(text: str) -> str:
    return "".join(letter if letter.isprintable() else " " for letter in text[:4000])
