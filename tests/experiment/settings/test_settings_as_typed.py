"""Numbers in settings as people type them: 1e10, .nan, and sizes that nobody can mean."""

from __future__ import annotations

import math

import pytest

from dd_lightning.algorithm.checks import CODECS, check_kind
from dd_lightning.algorithm.codecs import NoCodec
from dd_lightning.protocol.config import SyncerConfig

pytestmark = pytest.mark.unit


def test_whole_floats_are_integers():
    given = {"budget_tokens": 1e10, "checkpoint_every_s": 1e2, "algorithm": {"quorum": 2.0}}
    config = SyncerConfig.load(given)
    assert repr((config.budget_tokens, config.quorum)) == "(10000000000, 2)"
    assert repr(config.checkpoint_every_s) == "100.0"


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"budget_tokens": 1.5}, "budget_tokens is 1.5; allowed: an integer"),
        ({"budget_tokens": 1e300}, "budget_tokens is 1e.300; allowed: an integer"),
        ({"budget_tokens": 10**30}, "budget_tokens is 10+; allowed: .*<="),
        ({"max_steps": math.inf}, "max_steps is inf; allowed: an integer"),
        ({"max_steps": math.nan}, "max_steps is nan; allowed: an integer"),
        ({"checkpoint_every_s": math.nan}, "checkpoint_every_s is nan"),
        ({"algorithm": {"grace_cap": math.nan}}, "algorithm.grace_cap is nan"),
        ({"algorithm": {"max_norm_ratio": math.nan}}, "algorithm.max_norm_ratio is nan"),
        ({"learners": 1e9}, "learners is 1000000000; allowed: .*<= 10,000"),
        ({"merge_threads": 1e9}, "merge_threads is 1000000000; allowed: .*<="),
        ({"algorithm": {"fragments": 1e9}}, "fragments is 1000000000; allowed: .*<= 10,000"),
        ({"algorithm": {"max_learners": 1e9}}, "max_learners is 1000000000; allowed: .*<="),
    ],
)
def test_what_is_no_number_or_absurd_is_refused(given, message):
    with pytest.raises(ValueError, match=message):
        SyncerConfig.load(given)


class WithoutOpen(NoCodec):
    encodes = "delta"
    makes_up = True


def test_a_codec_with_error_feedback_needs_open():
    with pytest.raises(ValueError, match="WithoutOpen has makes_up = True and no method `open`"):
        check_kind("codec", {"_target_": f"{__name__}.WithoutOpen"}, CODECS)
