"""What a run did with its data: what was read, held out, left out, skipped, cut and repaired.

Whoever reads data (the preparation, each rank of each learner) writes a file of its own into the
run's folder; `read_account` adds them up.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dd_lightning.checksums import sealed, unsealed
from dd_lightning.files import write_atomically
from dd_lightning.settings.masking import mask, mask_text

log = logging.getLogger(__name__)
ACCOUNT = "data_account"  # how the names of the files begin
KINDS = ("left_out", "skipped", "cut", "repaired")
MAX_EXAMPLES = 5
MAX_KNOWN = 100_000  # bad samples of one reason that count once, however often they are met


@dataclass(slots=True)
class Account:
    """The account of one reader, or the sum of several.

    Args:
        sources: each with `role` ("train", "validation", ...), `path`, `files`, `bytes`, `weight`.
        read: by unit: "documents", "tokens", "images", "bytes".
        epochs: passes of the reader that has come furthest through its share.
        held_out: what validation is done on, in words.
        notes: by kind and reason, a `count` and some `examples`. "left_out" are files that are
            never opened, "skipped" are bad samples and damaged files.
        known: by reason, hashes of what was skipped. A restarted reader meets it again.
    """

    sources: list[dict[str, Any]] = field(default_factory=list)
    read: Counter[str] = field(default_factory=Counter)
    epochs: float | None = None
    held_out: str = ""
    notes: dict[str, dict[str, dict[str, Any]]] = field(default_factory=dict)
    known: dict[str, set[int]] = field(default_factory=dict, compare=False)

    def note(self, kind: str, reason: str, name: str, count: int = 1) -> None:
        """Count the file or sample `name` under one of `KINDS`."""
        entry = self._entry(kind, reason)
        entry["count"] += count
        if len(entry["examples"]) < MAX_EXAMPLES:
            _add_examples(entry, [mask(name)])

    def skip(self, reason: str, name: str, source: str) -> None:
        """Count a bad sample of a source, so that a sum of accounts has it once."""
        self.note("skipped", reason, name)
        digest = hashlib.blake2b(ascii((source, name)).encode(), digest_size=6).digest()
        self._remember(reason, {int.from_bytes(digest)})

    def _remember(self, reason: str, hashes: set[int]) -> None:
        if len(known := self.known.setdefault(reason, set())) < MAX_KNOWN:
            known |= hashes

    def count(self, kind: str) -> int:
        """Return how many files or samples are noted under `kind`, for whatever reason."""
        return sum(entry["count"] for entry in self.notes.get(kind, {}).values())

    def add(self, other: Account) -> None:
        """Add another reader's counts to this account.

        Every reader lists the same files, so the counts of left-out files are not summed: the
        larger count is kept. A bad sample that both have skipped counts once.
        """
        if other.sources:  # those that were read from a file are masked
            known = mask(self.sources)
            self.sources += [source for source in other.sources if mask(source) not in known]
        self.read.update(other.read)
        self.held_out = self.held_out or other.held_out
        if other.epochs is not None:
            self.epochs = max(self.epochs or 0.0, other.epochs)
        for kind, reasons in other.notes.items():
            for reason, theirs in reasons.items():
                ours = self._entry(kind, reason)
                counts = (ours["count"], theirs["count"])
                ours["count"] = max(counts) if kind == "left_out" else sum(counts)
                _add_examples(ours, theirs["examples"])
        for reason, hashes in other.known.items():
            self._entry("skipped", reason)["count"] -= len(hashes & self.known.get(reason, set()))
            self._remember(reason, hashes)

    def label(self, dataset: str) -> None:
        """Name whose files these are, so that `add` does not take them for another site's."""
        self.sources = [
            source | {"path": f"{source['path']} of {dataset}"} for source in self.sources
        ]
        reasons = self.notes.get("left_out", {})
        self.notes["left_out"] = {f"{why}, {dataset}": entry for why, entry in reasons.items()}

    def lines(self) -> list[str]:
        """Return the account in sentences, for a terminal."""
        lines = [_describe(source) for source in self.sources]
        if self.held_out:
            lines.append(f"held out: {mask_text(self.held_out)}")
        if amounts := [_amount(count, unit) for unit, count in sorted(self.read.items()) if count]:
            epochs = f" ({self.epochs:.3g} epochs)" if self.epochs else ""
            lines.append(f"read: {', '.join(amounts)}{epochs}")
        for kind in KINDS:
            lines += self.lines_of(kind)
        return ["".join(c if c.isprintable() else ascii(c)[1:-1] for c in line) for line in lines]

    def lines_of(self, kind: str) -> list[str]:
        """Return one sentence for each reason that is noted under `kind`."""
        lines = []
        for reason, entry in self.notes.get(kind, {}).items():
            shown = entry["examples"][:3]
            names = ", ".join([*shown, "..."] if entry["count"] > len(shown) else shown)
            lines.append(f"{kind.replace('_', ' ')}: {entry['count']:,} ({reason}): {names}")
        return lines

    def to_dict(self) -> dict[str, Any]:
        """Return the account as plain values, which are `data` in `summary.json`."""
        return {
            "sources": mask(self.sources),
            "read": dict(self.read),
            "epochs": self.epochs,
            "held_out": mask_text(self.held_out),
            **{kind: self.notes.get(kind, {}) for kind in KINDS},
            "lines": self.lines(),
        }

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> Account:
        """Build an account from the result of `to_dict`."""
        notes = {kind: values[kind] for kind in KINDS}
        read = Counter(values["read"])
        known = {reason: set(hashes) for reason, hashes in dict(values.get("known", ())).items()}
        sources = list(values["sources"])
        return cls(sources, read, values["epochs"], values["held_out"], notes, known)

    def write(self, path: Path) -> None:
        """Replace the file at `path`; a reader sees the old one or the new one."""
        path.parent.mkdir(parents=True, exist_ok=True)
        known = {reason: list(hashes) for reason, hashes in self.known.items()}
        text = json.dumps(self.to_dict() | {"known": known}, indent=1)
        write_atomically(path, sealed(text.encode()), fsync=False)  # it is written often

    @classmethod
    def load(cls, path: Path) -> Account:
        """Read what `write` wrote. A damaged file gives a warning and an empty account."""
        try:
            return cls.from_dict(json.loads(unsealed(path.read_bytes())))
        except (ValueError, KeyError, TypeError) as error:
            log.warning("%s is damaged and not counted: %r", path, error)
            return cls()

    def _entry(self, kind: str, reason: str) -> dict[str, Any]:
        assert kind in KINDS, kind
        return self.notes.setdefault(kind, {}).setdefault(reason, {"count": 0, "examples": []})


def reading_lines(data_sets: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a sentence for each data set of a status or a summary: how much of it is read."""
    lines = []
    for data in data_sets[-MAX_EXAMPLES:]:
        passes = data["read"] / data["size"]
        amount = f"{passes:.0%} of" if passes < 1 else f"{passes:.2f} passes over"
        readers = _amount(len(data["slots"]), "learners")
        lines.append(f"data: {amount} {_amount(data['size'], data['unit'])} read, by {readers}")
    return lines


def read_account(run_dir: str | os.PathLike[str]) -> Account | None:
    """Return the sum of all accounts in a run's folder; None where its task keeps none."""
    pattern = f"{ACCOUNT}*.json"
    run = Path(run_dir)
    files = [*sorted(run.glob(pattern)), *sorted(run.glob(f"learners/*/{pattern}"))]
    total = Account()
    for file in files:
        total.add(Account.load(file))
    return total if files else None


def _add_examples(entry: dict[str, Any], names: list[str]) -> None:
    entry["examples"] = list(dict.fromkeys([*entry["examples"], *names]))[:MAX_EXAMPLES]


def _describe(source: Mapping[str, Any]) -> str:
    facts = [_amount(source["files"], "files")]
    if source["bytes"] is not None:
        facts.append(_amount(source["bytes"], "bytes"))
    if source["weight"] != 1:
        facts.append(f"{source['weight']:.1%} of the mixture")
    return f"{source['role']}: {mask(source['path'])} ({', '.join(facts)})"


def _amount(count: int, unit: str) -> str:
    if unit == "bytes":
        for size, name in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
            if count >= size:
                return f"{count / size:.1f} {name}"
    return f"{count:,} {unit.removesuffix('s') if count == 1 else unit}"
