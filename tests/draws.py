"""How many cases the tests draw. `TEST_DRAWS=10 make test-slow` draws ten times as many.

Seeds count upward, so a larger number repeats the cases of a smaller one and adds new ones.
`TEST_SEED` is added to the seeds of the slow suite, so that `make test-deep` finds new cases.
"""

import os

import pytest
from hypothesis import settings


def drawn_cases(usual):
    """Return the number of cases for a test that usually draws so many."""
    factor = os.environ.get("TEST_DRAWS") or "1"
    if not factor.isdecimal() or int(factor) < 1:
        raise pytest.UsageError(f"TEST_DRAWS is {factor!r}; allowed: an integer from 1.")
    return usual * int(factor)


def examples(usual):
    """Return Hypothesis's `max_examples`: these in `make test-all`, and a third in `make test`."""
    is_quick = settings.default.max_examples == settings.get_profile("quick").max_examples
    return drawn_cases(usual // 3 if is_quick else usual)


def each_seed(*, quick=0, slow, first=0, once_failed=()):
    """Run a test with `quick` values of `seed`, and with `slow` more in the slow suite.

    Add a seed that has found a fault to `once_failed`, so that it runs however few are drawn.
    """
    usual = range(first, first + quick)
    start = usual.stop + int(os.environ.get("TEST_SEED") or 0)
    more = {*range(start, start + drawn_cases(slow)), *once_failed} - set(usual)
    marks = [pytest.mark.slow, pytest.mark.drawn]
    marked = (pytest.param(seed, marks=marks) for seed in sorted(more))
    return pytest.mark.parametrize("seed", [*usual, *marked])


def in_turn(many, few):
    """Pair each of `many` with one of `few`, in turn. `TEST_DRAWS` adds the other pairs."""
    shifts = range(min(drawn_cases(1), len(few)))
    return [(one, few[(at + shift) % len(few)]) for shift in shifts for at, one in enumerate(many)]
