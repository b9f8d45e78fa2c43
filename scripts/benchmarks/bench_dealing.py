"""What dealing costs a syncer and its learners, beside the rest of the syncer's core.

python scripts/benchmarks/bench_dealing.py [--learners 64 --samples 1000000000]

The learners have speeds of 1, 1/2 and 1/4. The dealer's time includes its messages' encoding. The
peer is the core's time for a step of as many learners in `virtual_fleet.py`, without any merging.
"""

from __future__ import annotations

import argparse
import json
import time
from types import SimpleNamespace
from typing import Any

from bench_fleet import measure, started
from virtual_fleet import Setting

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.data.dealer import Dealer
from dd_lightning.protocol.data.hands import Deck, equal_parts
from dd_lightning.protocol.data.leases import Draw
from dd_lightning.protocol.members import TRAINING
from dd_lightning.protocol.messages import Holding, decode_at_syncer, encode

STEPS = 1000
BATCH = 256


def deal(learners: int, deck: Deck, step_s: float) -> tuple[float, float, int]:
    """Return the dealer's and a learner's CPU seconds for a step, and the state's size."""
    leases: list[Any] = []
    members = {
        slot: SimpleNamespace(
            data_slot=slot,
            session="",
            learner="",
            generation=1,
            live=True,
            state=TRAINING,
            welcome={},
        )
        for slot in range(learners)
    }
    run = SimpleNamespace(
        config=SyncerConfig.load({"learners": learners}),
        members=members,
        arrivals=SimpleNamespace(slots=members),
        epoch=1,
        started=True,
        say=lambda _, lease: leases.append((encode(lease), lease)),
        write_row=lambda *_, **__: None,
    )
    dealer = Dealer(run)
    draws = [Draw(deck, slot, BATCH) for slot in members]
    for slot, draw in enumerate(draws):
        dealer.lease(run.members[slot], draw.opening(0, 0.0), None, 0.0)
        draw.open(leases.pop()[1], 0)
    began = time.process_time()
    dealer_s = 0.0
    steps = 0
    for tick in range(1, STEPS + 1):
        for slot, draw in enumerate(draws):
            if tick % (1 << slot % 3):
                continue
            steps += 1
            draw.places(draw.seen, draw.seen + BATCH)
            draw.seen += BATCH
            draw.settle()
            holding = draw.due(tick * step_s, 0.1)
            header = None if holding is None else encode(holding)
            before = time.process_time()
            dealer.heard(slot, {deck.name: draw.hand.trained})
            if header is not None and isinstance(message := decode_at_syncer(header), Holding):
                dealer.lease(run.members[slot], message, None, 0.0)
            dealer_s += time.process_time() - before
            if leases:
                draw.take(leases.pop()[1])
    learner_s = time.process_time() - began - dealer_s
    return dealer_s / steps, learner_s / steps, len(json.dumps(dealer.state()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--learners", type=int, default=64)
    parser.add_argument("--samples", type=int, default=1_000_000_000)
    arguments = parser.parse_args()
    setting = Setting(sites=arguments.learners)
    core_ms, _ = measure(started(setting), 48 * setting.step_s)
    for in_order in (False, True):
        deck = Deck("data", equal_parts(arguments.samples, arguments.learners), in_order)
        dealer_s, learner_s, size = deal(arguments.learners, deck, setting.step_s)
        share = 1000 * dealer_s * arguments.learners / core_ms
        row = {"in_order": in_order, "share_of_core": round(share, 4), "state_bytes": size}
        print(json.dumps(row | {"learner_us_a_step": round(1e6 * learner_s, 1)}))


if __name__ == "__main__":
    main()
