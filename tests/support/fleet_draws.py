"""One seed draws a fleet of any kind, and the strict judge checks it.

Of eight seeds in a row, four have equal sites behind unequal links, two have unequal sites, and two
have those under a budget. Half of each kind have several syncers.
"""

from unittest import mock

from dd_lightning.protocol import pacing
from dd_lightning.protocol.sites import forgetting
from tests.support.fleet_churn import drawn_churn
from tests.support.fleet_unequal import drawn_unequal


def drawn_fleet(seed):
    kind = seed % 4
    syncers = (1, 2, 1, 3)[seed // 4 % 4]
    if kind < 2:
        return drawn_churn(seed, syncers=syncers)
    return drawn_unequal(seed, has_budget=kind == 3, syncers=syncers)


def play(fleet, is_large=False):
    """Play a fleet to its end and check it. A large run reviews many messages at once."""
    print(fleet.plan)
    few_learners = 1 if is_large else pacing.FEW_LEARNERS
    with (
        mock.patch.object(pacing, "FEW_LEARNERS", few_learners),
        mock.patch.object(forgetting, "MOST_REPLACED", 1),
    ):
        fleet.run()
        fleet.check()
        if fleet.more_steps:
            fleet.extend(fleet.more_steps).run().check()


def play_seed(seed):
    play(drawn_fleet(seed), is_large=seed % 4 == 1)
