"""Fleets in which a second failure comes during a recovery, or soon after it.

The moments of `drawn_churn` are independent of each other, so they seldom fall into that time.
"""

import random

from tests.support.fleet_churn import Churn


def drawn_aftershock(seed, steps=450):
    r = random.Random(seed)
    links = [r.choice([0.05, 0.05, 0.3, 1.5]) for _ in range(r.randint(2, 3))]
    churn = Churn(links, r.choice([1, 2]), steps, seed, parameters=r.choice([10**7, 10**9]))
    crash_s = r.uniform(60, 140)
    outage_s = r.choice([5, 60, 120])
    churn.plan_event(crash_s, "restart_syncer", 0, outage_s)
    for site in range(len(links)):
        if r.random() < 0.25:
            churn.plan_event(crash_s, "replace_machine", site, outage_s)
    at_s = crash_s + outage_s + r.uniform(0, 70)
    events = [("restart_syncer", 0, r.choice([5, 60]))]
    for site in range(len(links)):
        events.append(("replace_machine", site, r.choice([5, 60])))
        events.append((r.choice(["cut_link", "pause"]), site, r.choice([20, 100])))
    chosen = r.sample(events, r.randint(1, 2))
    if r.random() < 0.5 and events[0] not in chosen:
        chosen.append(events[0])
    for name, *arguments in chosen:
        churn.plan_event(at_s + r.choice([0, r.uniform(0, 10)]), name, *arguments)
    return churn
