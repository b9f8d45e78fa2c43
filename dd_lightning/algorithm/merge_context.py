"""What a user's merge rule can know beside gradients and weights, and the numbers that it logs."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import SupportsFloat

from torch import Tensor, nn

from dd_lightning.errors import SettingError

MOST_LOGGED = 256  # names in one merge; each of them is written to the event log


@dataclass(frozen=True, slots=True)
class MergeContext:
    """Is given to a merge rule whose `__call__` has a parameter named `context`.

    An outer optimizer's `step` gets it in the same way, for a whole fragment and with no `name`.
    Each tuple has an entry for each gradient, in the order of the gradients.

    Attributes:
        name: the tensor's name in the model, such as `net.0.weight`. A large tensor that is split
            between fragments has its rows appended, as in `embedding.weight[0:512]`.
        learners: the id of the learner that sent each contribution.
        tokens: the tokens that each contribution was trained on.
        staleness: how many merges of this tensor each learner had not received when it sent its
            contribution. It is 0 for a learner that had the newest version.
        logged: the values that `log` has been given in this merge, by their names.
    """

    name: str
    learners: tuple[str, ...]
    tokens: tuple[int, ...]
    staleness: tuple[int, ...]
    logged: dict[str, list[float]] = field(default_factory=dict, repr=False)

    def log(self, name: str, value: SupportsFloat) -> None:
        """Record a number for the loggers and tables. A merge keeps the mean of each name."""
        if name not in self.logged and len(self.logged) >= MOST_LOGGED:
            raise SettingError(
                f"the merge rule logs {name!r} after {MOST_LOGGED} other names; allowed: "
                f"{MOST_LOGGED} in a merge. Log one name for several tensors to get their mean."
            )
        try:
            number = float(value)
        except (TypeError, ValueError, RuntimeError) as error:
            raise SettingError(
                f"the merge rule logs a {type(value).__name__} as {name!r}; allowed: a number, or "
                "a tensor with one element. Log its mean, or each element under its own name."
            ) from error
        self.logged.setdefault(str(name), []).append(number)

    def means(self) -> dict[str, float]:
        """Return the mean of the values that were logged under each name."""
        return {name: sum(values) / len(values) for name, values in self.logged.items()}

    def select(self, name: str, indices: Sequence[int]) -> MergeContext:
        """Return the context of one tensor and some contributions, which shares this one's log."""
        return replace(
            self,
            name=name,
            learners=tuple(self.learners[index] for index in indices),
            tokens=tuple(self.tokens[index] for index in indices),
            staleness=tuple(self.staleness[index] for index in indices),
        )


def asks_for_context(rule: Callable[..., Tensor]) -> bool:
    """Return whether the rule has a parameter `context` that is required, or is a `MergeContext`.

    `**kwargs` do not ask for it, and another parameter with a default is the rule's own option.
    """
    try:
        signature = inspect.signature(rule.forward if isinstance(rule, nn.Module) else rule)
    except ValueError:  # Compiled code may have no signature.
        return False
    parameter = signature.parameters.get("context")
    if parameter is None or parameter.kind is parameter.VAR_KEYWORD:
        return False
    return parameter.default is parameter.empty or "MergeContext" in str(parameter.annotation)
