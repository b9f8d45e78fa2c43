"""How good a run's model is in its task's own terms: a metric beside the loss, and examples.

The terminal, the report and Aim all ask here which metric to show.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dd_lightning.records.tape import finite

EXAMPLES = "examples"  # a field of an evaluation, and the run's folder for their pictures
PREFERRED = (
    *("answer_accuracy", "zero_shot_accuracy", "accuracy", "token_accuracy"),
    *("image_to_text_r1", "recall_at_1"),
)
SWAPPED = "_swapped"  # ends the name of a metric that was measured with the wrong pictures
# The metrics of the built-in tasks, by their whole names
MAXIMIZED = re.compile(
    r"((answer|caption|token|zero_shot)_)?accuracy(_top5)?|recall_at_\d+"
    r"|(image_to_text|text_to_image)_r\d+"
)
MINIMIZED = re.compile(r"perplexity|bits_per_byte|val_loss|validation_loss(_.+)?")
LIKE_THE_LOSS = ("perplexity", "bits_per_byte", "validation_loss", "val_loss", "expert_")
WORDS = {"zero_shot_accuracy": "zero-shot accuracy", "image_to_text_r1": "image-to-text recall@1"}
# The loss on one of several validation sets: by its name, or by Lightning's number of its loader
SET_LOSS = re.compile(
    r"validation_loss_(?P<name>(?!epoch|step)[^/]+)(/dataloader_idx_\d+)?"
    r"|(val|valid|validation|eval)[-_/. ]loss(_epoch)?/dataloader_idx_(?P<loader>\d+)"
)
BARS = "▁▂▃▄▅▆▇█"
MOST_BARS = 16
MOST_LETTERS = 40  # of a caption in a terminal


def own_metric(names: Iterable[str]) -> str | None:
    """Choose, among the metrics that a task logs, the one that tells most beside its loss."""
    known = sorted(name for name in names if not name.startswith(LIKE_THE_LOSS))
    return next((name for name in (*PREFERRED, *known) if name in known), None)


def validation_set_of(metric: str) -> str | None:
    """Return the name of the validation set whose loss this metric is, or else None."""
    found = SET_LOSS.fullmatch(metric)
    return found and (found["name"] or f"loader {found['loader']}")


def losses_by_set(loss: float, metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return an evaluation's loss on each validation set; none if the run has only one."""
    losses = {validation_set_of(name): finite(value) for name, value in metrics.items()}
    known = {name: value for name, value in losses.items() if name and value is not None}
    named = {name: value for name, value in known.items() if not name.startswith("loader ")}
    # The first loader's loss is the run's own, and so not among the metrics.
    return named or ({"loader 0": loss} | known if known else {})


def loss_text(loss: float) -> str:
    """Return three decimals, or more if a small loss needs them for three digits."""
    return f"{loss:#.3g}" if 0 < abs(loss) < 0.1 else f"{loss:.3f}"


def direction_of(name: str) -> bool | None:
    """Whether more is better of a built-in task's metric; None for any other."""
    if MAXIMIZED.fullmatch(name):
        return True
    return False if MINIMIZED.fullmatch(name) else None


def with_swapped_pictures(name: str, metrics: Mapping[str, Any]) -> str:
    """Return the words that follow a metric's value, if it was also measured in that way."""
    value = finite(metrics.get(name + SWAPPED))
    return "" if value is None else f", and {metric_text(name, value)} with the pictures swapped"


def is_share(name: str) -> bool:
    """Whether a metric is shown as a percentage."""
    return "accuracy" in name or "recall" in name or name.endswith(("_r1", "_r5", "_r10"))


def metric_label(name: str) -> str:
    return WORDS.get(name, name.replace("_", " "))


def metric_text(name: str, value: float) -> str:
    return f"{value:.1%}" if is_share(name) and value <= 1 else f"{value:,.4g}"


def metric_line(evaluations: Sequence[Mapping[str, Any]]) -> str:
    """Return the task's own metric with its curve, and the last loss on each validation set.

    An example is `accuracy 65.2% ▁▄▇█ (at first 7.8%) | loss on web 2.610, code 4.020`. The result
    is empty if these rows of the evaluator have neither.
    """
    last = evaluations[-1] if evaluations else {}
    losses = losses_by_set(last.get("loss") or math.nan, last.get("metrics") or {})
    sets = ", ".join(f"{name} {loss_text(loss)}" for name, loss in losses.items())
    return " | ".join(filter(None, [_own_metric_line(evaluations), sets and f"loss on {sets}"]))


def _own_metric_line(evaluations: Sequence[Mapping[str, Any]]) -> str:
    name = own_metric(evaluations[-1].get("metrics") or ()) if evaluations else None
    # The first weights' evaluation comes first, although it may have been made late.
    rows = sorted(evaluations, key=lambda evaluation: not evaluation.get("initial"))
    found = (finite((row.get("metrics") or {}).get(name)) for row in rows)
    values = [value for value in found if value is not None]
    if name is None or not values:
        return ""
    line = f"{metric_label(name)} {metric_text(name, values[-1])}"
    swapped = with_swapped_pictures(name, rows[-1].get("metrics") or {})
    count = min(len(values), MOST_BARS)
    if count == 1:
        return line + swapped
    shown = [values[index * (len(values) - 1) // (count - 1)] for index in range(count)]
    low = min(shown)
    span = max(shown) - min(shown) or 1.0
    curve = "".join(BARS[round((value - low) / span * (len(BARS) - 1))] for value in shown)
    return f"{line} {curve} (at first {metric_text(name, values[0])}){swapped}"


def example_lines(evaluation: Mapping[str, Any]) -> list[str]:
    """Return a line for each caption that an evaluation has generated, beside the true one."""
    return [
        f"wrote {_cut(example['generated'])!r} for {_cut(example['expected'])!r}"
        + (f" after {_cut(' '.join(example['prompt'].split()))!r}" if example.get("prompt") else "")
        for example in evaluation.get(EXAMPLES) or ()
    ]


def _cut(text: str) -> str:
    return text if len(text) <= MOST_LETTERS else f"{text[: MOST_LETTERS - 1]}…"
