"""What becomes of each tensor of a model's `state_dict`, and the run's report of it.

Trained parameters are merged by the outer optimizer, and floating-point buffers are averaged: that
is the layout. Learners describe all else in `Extra` records, which travel in the headers of their
uploads. `docs/export.md` has the table.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from dd_lightning.errors import some_names
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.run_state import SyncerPlugin

MOST_EXTRA_BYTES = 2 << 20  # of the values in one header
SMALL_CONSTANT_BYTES = 256 << 10  # a constant up to this size is sent, a larger one compared

# The name of a `DESCRIBED` record. It lists the members of the model's own attribute `module`,
# whose canonical names lack that word.
IN_MODULE = "(module)"


class Fate:
    """Values of `Extra.fate`."""

    MERGED = "merged"  # by the outer optimizer
    AVERAGED = "averaged"
    OWN = "own"  # each learner keeps its own, and an export has one learner's
    CONSTANT = "constant"  # the same at all learners
    TIED = "tied"  # another name of `Extra.same_as`
    GONE = "gone"  # the model no longer has it
    DESCRIBED = "described"  # no tensor: JSON of the Hugging Face model with the prefix `same_as`


class Why:
    """Values of `Extra.why`; each completes the sentence "the tensors ..."."""

    FLOAT64 = "are float64"
    CHANGES = "were frozen at the start, and change"
    APPEARED = "appeared after the start"
    RESHAPED = "changed their shape"
    RENAMED = "got another name"
    QUEUE = "are queues"
    SCHEDULE = "change only between epochs"
    NO_AVERAGE = "have no average (integer, boolean, sparse, complex or infinite)"
    COUNTER = "count batches"
    SETTING = "are kept local by a setting"
    NO_TENSOR = "are extra state of a module"
    NO_GRADIENT = "get no gradient"
    INITIALIZED = "were set before their first gradient"


# A record with such a reason exempts a trained parameter from the outer step of one merge.
SET_BY_SCRIPT = (Why.NO_GRADIENT, Why.INITIALIZED)


_HAPPENS = {
    Fate.MERGED: "the global weights keep them in float32, so every merge rounds them to 7 digits",
    Fate.AVERAGED: "they are averaged, without an outer step",
    Fate.OWN: "they are not merged: each learner keeps its own, and an export has one learner's",
    Fate.CONSTANT: "they are constant, and the same at all learners",
    Fate.GONE: "the model no longer has them, and an export leaves them out",
}
_EXPECTED = (Why.COUNTER, Why.SCHEDULE, Why.SETTING)  # nobody needs a warning of these


class FateReport(SyncerPlugin):
    """Says once which tensors the outer optimizer does not merge, and writes them on the tape.

    What is new is gathered for one merge of each fragment, so that one sentence names all of it.
    """

    def __init__(self) -> None:
        self._known: set[tuple[str, str, str]] = set()
        self._unsaid: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        self._say_at_merge = 0

    def heard(self, extra: Sequence[Extra]) -> None:
        """Report the fates in an upload's records that have not been reported yet."""
        for record in extra:
            if record.why == Why.INITIALIZED:
                self._trained(record.name)
                continue
            is_plain = record.fate == Fate.MERGED and not record.why
            is_known = (record.name, record.fate, record.why) in self._known
            if is_plain or is_known or record.fate not in _HAPPENS:
                continue
            if not self._unsaid:
                self._say_at_merge = self.run.merges + len(self.run.versions) + 1
            self._known.add((record.name, record.fate, record.why))
            self._unsaid[record.fate, record.why].append(record.name)

    def _trained(self, name: str) -> None:
        """Take back that a tensor gets no gradient."""
        if (said := (name, Fate.AVERAGED, Why.NO_GRADIENT)) in self._known:
            self._known.remove(said)
            self._unsaid[Fate.MERGED, ""].append(name)

    def after_event(self, now: float) -> None:
        if self._unsaid and self.run.merges >= self._say_at_merge:
            self.close()

    def close(self) -> None:
        unsaid = self._unsaid
        self._unsaid = defaultdict(list)
        for (fate, why), names in unsaid.items():  # a tensor's last fate is written last
            self.run.write_row("fate", fate=fate, why=why, tensors=sorted(names))
            if fate == Fate.CONSTANT or why == Why.COUNTER or (fate, why) == (Fate.MERGED, ""):
                continue
            subject = f"tensors that {why}" if why else "tensors"
            text = f"{subject} ({some_names(names)}): {_HAPPENS[fate]}"
            if fate == Fate.AVERAGED or why in _EXPECTED:
                self.run.note(text)
            else:
                self.run.warn_once(text, text)
