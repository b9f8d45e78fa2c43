"""The live table and the plain line show what is there, and a dash for what is not."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from dd_lightning.records.live import plain_line, render

pytestmark = pytest.mark.unit
STATUS = {
    "t_s": 12.3,
    "state": "running",
    "next_round": 14,
    "open_rounds": 2,
    "quorum": 3,
    "grace_s": 0.125,
    "merges": 120,
    "versions": [5, 6],
    "tokens_merged": 1_234_567,
    "warnings": ["older", "[bold]newest"],
    "validation_loss": 3.21,
    "bytes_up": 2**20,
    "bytes_down": 512,
    "learners": {
        "0": {
            "state": "training",
            "step": 120,
            "tokens_per_s": 8123.4,
            "version_gap": 7,
            "rtt_ms": 84.2,
            "rounds_share": 0.97,
            "loss": 2.2,
            "bytes_up": 2**20 - 1024,
            "bytes_down": 512,
        },
        "[red]1": {"state": "lost", "last_error": "connection closed", "bytes_up": 1024},
    },
}


def shown(status: dict, width: int = 140) -> str:
    console = Console(file=io.StringIO(), width=width)
    console.print(render(status))
    return console.file.getvalue()


def test_table_has_a_row_per_learner_and_the_run_below() -> None:
    text = shown(STATUS)
    row = next(line for line in text.splitlines() if "training" in line)
    for cell in ("120", "8,123", "2.200", "7", "84 ms", "97%"):
        assert cell in row
    row = next(line for line in text.splitlines() if "[red]1" in line)
    assert "lost" in row and "connection closed" in row
    for part in ("round 14 (2 open)", "quorum 3", "versions 5–6", "up 1 MiB", "loss 3.2100"):
        assert part in text
    assert "[bold]newest" in text and "older" in text


@pytest.mark.parametrize("key", [*STATUS, None])
def test_any_key_may_be_missing_or_null(key: str | None) -> None:
    without = {name: value for name, value in STATUS.items() if name != key}
    nulled = {**STATUS, key: None} if key else dict.fromkeys(STATUS)
    for status in (without, nulled):
        assert "learner" in shown(status)
        assert plain_line(status).count("\n") == 0


def test_learners_may_say_nothing() -> None:
    status = {"learners": {"0": {}, "1": None}}
    assert "–" in shown(status, width=60)
    assert "2 –" in plain_line(status)


def test_a_plain_line_counts_the_learners() -> None:
    assert plain_line(STATUS) == (
        "12 s | 1 training, 1 lost | val loss 3.2100 | 1,234,567 tokens merged | "
        "up 1 MiB, down 512 B"
    )


@pytest.mark.parametrize("width", [40, 60, 80, 100, 120, 160, 300])
def test_no_number_or_name_is_cut_beside_a_long_error(width: int) -> None:
    numbers = {"step": 1_712_345, "tokens_per_s": 2_345_678, "tokens_merged": 98_765_432_109}
    texts = {"peer": "127.0.0.1:54321", "last_error": "the connection was closed " * 2 + "again"}
    learners = {"virginia-us-east-1": STATUS["learners"]["0"] | numbers | texts}
    text = shown({"learners": learners}, width)
    assert "…" not in text and max(map(len, text.splitlines())) <= width
    whole = {f"{number:,}" for number in numbers.values()}
    assert whole | {"virginia-us-east-1", "127.0.0.1:54321", "again"} <= set(text.split())


def test_a_line_of_sixteen_learners_fits_and_has_the_age_of_the_loss():
    learners = {f"virginia-us-east-{n}": {"state": "training", "step": 1150} for n in range(16)}
    status = STATUS | {"t_s": 86400, "progress": 9750, "max_steps": 20000, "learners": learners}
    status |= {"validation_step": 9600, "left_s": 9e4}
    line = plain_line(status)
    assert len(line) <= 100
    assert "of 20,000 | 16 training | val loss 3.2100 at step 9,600 | 1 d 01 h left" in line


def test_every_cause_is_shown_and_once_for_all_learners():
    full = [f"site {name}: its disk is full" for name in ("oslo", "perth", "quito")]
    refused = [{"who": "learner lima", "reason": "its model is not the run's", "age_s": 65}]
    status = {"problems": [*full, "no checkpoint"], "warnings": [*full, "slow"], "refused": refused}
    assert [line for line in shown(status).splitlines() if line.startswith("warning")] == [
        "warning: site oslo: its disk is full (likewise perth, quito)",
        "warning: no checkpoint",
        "warning: learner lima was refused 1 min 05 s ago: its model is not the run's",
        "warning: slow",
    ]
