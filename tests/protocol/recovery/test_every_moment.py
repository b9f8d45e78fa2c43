"""Each party is stopped at every message of a pass, alone and in pairs.

The strict judge sees every checkpoint, commit and install, and the final model.
"""

import itertools
import random

import pytest

from dd_lightning.protocol import messages as msg
from tests.draws import each_seed
from tests.support.fleet_churn import Churn, Process, Syncers

pytestmark = [pytest.mark.property, pytest.mark.timeout(600)]
OF_A_PASS = (msg.Freeze, msg.SnapshotPart, msg.Staged, msg.Installed)
SMALL = {"preset": "auto", "fragments": 2, "sync_every": 4}
LINK_S = 0.25
CRASH_S = 10
OUTAGE_S = 24

OF_THE_SYNCER = [("restart_syncer", 0, 3)]
OF_SITES = [
    [("replace_machine", site, 3), ("cut_link", site, 45), ("pause", site, 45)] for site in (0, 1)
]
OF_THE_OPERATOR = [("stop_and_resume", 3), ("roll_back", 10), ("slow_down_disk", 0, 40)]
ALONE = [*OF_THE_SYNCER, *OF_SITES[0], *OF_SITES[1], *OF_THE_OPERATOR]
PAIRS = [
    pair
    for parties in itertools.combinations([OF_THE_SYNCER, *OF_SITES], 2)
    for pair in itertools.product(*parties)
]


class CountingProcess(Process):
    def deliver(self, message, payload, now):
        self.fleet.moments += isinstance(message, OF_A_PASS)
        super().deliver(message, payload, now)


class CountingSyncers(Syncers):
    life = CountingProcess
    moments = 0  # the messages and merges of passes so far

    def at_syncer(self, life, session, message, payload, now):
        self.moments += isinstance(message, OF_A_PASS)
        super().at_syncer(life, session, message, payload, now)

    def move(self, action, used):
        self.moments += action.reanchor
        super().move(action, used)


class Story(Churn):
    """Two sites train through an outage of the syncer, or of both of their links."""

    syncer_type = CountingSyncers

    def __init__(self, cause, steps=64):
        super().__init__([LINK_S, LINK_S], steps=steps, algorithm=SMALL)
        self.run(CRASH_S)
        for blow in CAUSES[cause]:
            self.strike(blow)

    def strike(self, blow):
        self.plan.append((self.now, *blow))
        getattr(self, blow[0])(*blow[1:])

    def until_moment(self, moment):
        return self.until(lambda: self.syncer.moments >= moment or self.is_over)


CAUSES = {
    "crash": [("restart_syncer", 0, OUTAGE_S)],
    "outage": [("cut_link", site, OUTAGE_S) for site in (0, 1)],
}


def moments(cause):
    count = Story(cause).run().check().syncer.moments
    assert count >= 12  # two orders, four parts, two merges and four downloads
    return range(1, count + 1)


def tell(cause, *blows):
    story = Story(cause)
    for moment, blow in blows:
        story.until_moment(moment).strike(blow)
    try:
        story.run().check()
    except AssertionError as error:
        raise AssertionError(f"after {blows}: {error}") from error


def name(value):
    return str(value).replace("'", "")


@pytest.mark.parametrize("blow", ALONE, ids=name)
@pytest.mark.parametrize("cause", ["crash", pytest.param("outage", marks=pytest.mark.slow)])
def test_one_party_is_stopped(cause, blow):
    for moment in moments(cause):
        tell(cause, (moment, blow))


@pytest.mark.slow
@pytest.mark.parametrize("pair", PAIRS, ids=name)
@pytest.mark.parametrize("cause", CAUSES)
def test_two_parties_are_stopped_at_once(cause, pair):
    for moment in moments(cause):
        tell(cause, *((moment, blow) for blow in pair))


@each_seed(quick=1, slow=10)
def test_two_parties_are_stopped_one_after_the_other(seed):
    draw = random.Random(seed)
    cause = draw.choice(list(CAUSES))
    possible = moments(cause)
    for _ in range(10):
        tell(cause, *sorted(zip(draw.sample(possible, 2), draw.choices(ALONE, k=2), strict=True)))


@pytest.mark.parametrize("cause", CAUSES)
def test_the_last_step_comes_at_any_moment_of_a_pass(cause):
    for steps in range(CRASH_S + OUTAGE_S - 4, CRASH_S + OUTAGE_S + 12):
        Story(cause, steps).run().check()
