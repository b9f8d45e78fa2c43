"""The Trainers that serve the product itself, such as the syncer's and the evaluator's."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


def own_trainer[T](
    trainer_class: Callable[..., T], callbacks: Sequence[Any] = (), **options: Any
) -> T:
    """Return a Trainer that has exactly these callbacks, and neither logs nor saves by itself.

    Lightning adds the callbacks of installed packages (the entry point `callbacks_factory`) to
    every Trainer. They are written for the user's training, so only learners keep them.
    """
    trainer: Any = trainer_class(
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    trainer.callbacks = list(callbacks)
    return trainer  # type: ignore[no-any-return]
