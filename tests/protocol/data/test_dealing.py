"""The dealer and its learners without sockets: seeded fleets, judged by the places they train."""

import collections
import itertools
import random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.data.dealer import MOST_TIMES, Dealer
from dd_lightning.protocol.data.hands import Deck, Places, equal_parts
from dd_lightning.protocol.data.leases import FIRST_BATCHES, Draw
from dd_lightning.protocol.members import GONE, LOST, TRAINING
from dd_lightning.protocol.messages import decode_at_learner, decode_at_syncer, encode

pytestmark = pytest.mark.property
TICK_S = 0.1


class Fleet:
    """Learners that make a step every few ticks, and whose messages take one tick each way."""

    def __init__(self, size, parts, in_order=False, wait="never"):
        self.deck = Deck("data", equal_parts(size, parts), in_order)
        config = SyncerConfig.load({"learners": parts, "algorithm": {"wait": wait}})
        arrivals = SimpleNamespace(slots={})
        self.run = SimpleNamespace(config=config, epoch=1, members={}, arrivals=arrivals)
        self.run.started = True
        self.run.write_row = lambda *_, **__: None
        self.run.say = lambda name, lease: self.down.append(
            (name, decode_at_learner(encode(lease)))
        )
        self.dealer = Dealer(self.run)
        self.draws, self.up, self.down, self.offline = {}, [], [], set()
        self.trained = collections.defaultdict(list)
        self.ticks = 0

    def join(self, slot, batch, every):
        member = SimpleNamespace(data_slot=slot, session=slot, learner=slot, generation=1)
        vars(member).update(live=True, state=TRAINING, welcome={}, every=every)
        self.run.members[slot] = member
        self.run.arrivals.slots[slot] = slot
        draw = self.draws[slot] = Draw(self.deck, slot, batch)
        self.dealer.lease(member, draw.opening(0, self.ticks * TICK_S), None, 0)
        draw.open(self.down.pop()[1], 0)

    def end(self, slot, state):
        vars(self.run.members[slot]).update(live=False, state=state)
        del self.draws[slot]
        self.up = [sent for sent in self.up if sent[0] != slot]
        self.down = [sent for sent in self.down if sent[0] != slot]

    def crash(self, state):
        self.run.epoch += 1
        self.dealer = Dealer(self.run)
        self.dealer.restore(state)
        self.down = []
        self.up = [(slot, draw.rejoined(self.ticks * TICK_S)) for slot, draw in self.draws.items()]

    def play(self, ticks):
        for _ in range(ticks):
            self.ticks += 1
            (down, self.down), (up, self.up) = (self.down, []), (self.up, [])
            for slot, lease in down:
                if self.draws[slot].is_answer(lease):
                    self.draws[slot].take(lease)
            for slot, holding in up:
                self.dealer.lease(
                    self.run.members[slot], decode_at_syncer(encode(holding)), None, 0
                )
            for slot, draw in self.draws.items():
                if self.ticks % self.run.members[slot].every == 0:
                    self._step(slot, draw)

    def _step(self, slot, draw):
        for start, stop in draw.places(draw.seen, draw.seen + draw.batch):
            self.trained[slot] += range(start, stop)
        draw.seen += draw.batch
        draw.settle()
        holding = draw.due(self.ticks * TICK_S, 2 * TICK_S)
        if slot not in self.offline:
            self.dealer.heard(slot, {"data": draw.hand.trained})
            self.up += [(slot, holding)] if holding else []

    @property
    def places(self):
        return list(itertools.chain(*self.trained.values()))

    @property
    def repeats(self):
        return len(self.places) - len(set(self.places))


def drawn_fleet(seed):
    rng = random.Random(seed)
    parts = rng.randint(2, 6)
    fleet = Fleet(rng.randint(8_000, 20_000), parts, in_order=rng.random() < 0.4)
    for slot in rng.sample(range(parts), rng.randint(2, parts)):
        fleet.join(slot, rng.choice([2, 3, 8]), rng.choice([1, 1, 2, 5]))
    return rng, fleet


def play_passes(fleet, passes):
    while len(fleet.places) < passes * sum(fleet.deck.parts):
        fleet.play(50)


def unread(fleet, number):
    size = sum(fleet.deck.parts)
    return len(set(range(number * size, (number + 1) * size)) - set(fleet.places))


@pytest.mark.parametrize("seed", range(25))
def test_no_place_is_trained_twice_and_none_is_left_out(seed):
    rng, fleet = drawn_fleet(seed)
    size = sum(fleet.deck.parts)
    play_passes(fleet, 0.2)
    fleet.join(len(fleet.deck.parts), 4, 1)  # a site that nobody has planned
    leaving, restarted = rng.sample(sorted(fleet.draws), 2)
    fleet.end(leaving, GONE)
    fleet.end(restarted, LOST)
    fleet.play(20)
    fleet.join(restarted, 5, 2)
    play_passes(fleet, 0.9)
    assert max(fleet.places) < size
    play_passes(fleet, 2.3)
    assert (fleet.repeats, unread(fleet, 0), unread(fleet, 1)) == (0, 0, 0)


@pytest.mark.parametrize("seed", range(25))
def test_a_failure_costs_a_pass_at_most_a_lease_of_each_learner(seed):
    rng, fleet = drawn_fleet(seed)
    lease = 8 * FIRST_BATCHES * MOST_TIMES
    checkpoint = fleet.dealer.state() if rng.random() < 0.5 else []
    play_passes(fleet, rng.uniform(0.3, 0.9))
    fleet.crash(checkpoint)
    play_passes(fleet, 1.1)
    assert fleet.repeats <= len(fleet.draws) * lease // MOST_TIMES
    lost = rng.choice(sorted(fleet.draws))
    held = fleet.dealer.cursors["data"].readers[lost].hand
    fleet.end(lost, LOST)
    play_passes(fleet, 2.3)
    assert unread(fleet, 1) <= held.end - held.trained + len(fleet.draws) * lease // MOST_TIMES


def test_learners_that_are_all_offline_go_on_in_their_own_parts():
    fleet = Fleet(10_000, 3)
    for slot in range(3):
        fleet.join(slot, 4, 1 + slot)
    fleet.play(10)
    fleet.offline = {0, 1, 2}
    fleet.play(600)
    fleet.offline = set()
    fleet.crash([])
    play_passes(fleet, 1.3)
    assert (fleet.repeats, unread(fleet, 0)) == (0, 0)


@pytest.mark.parametrize("wait", ["never", "overlap"])
def test_equally_fast_learners_read_their_own_parts(wait):
    fleet = Fleet(900, 3, wait=wait)
    for slot in (2, 0, 1):
        fleet.join(slot, 3, 1)
    fleet.play(400)
    for slot, places in fleet.trained.items():
        assert places == [900 * (at // 300) + 300 * slot + at % 300 for at in range(1200)]


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))), ids=str)
def test_learners_that_never_ask_again_stay_out_of_the_parts_of_later_ones(order):
    fleet = Fleet(90, 3)
    for slot in order:
        fleet.join(slot, 3, 1)
    fleet.offline = set(order)
    fleet.play(40)
    assert sorted(fleet.places) == list(range(4 * 90))


def test_ordered_data_that_one_learner_has_is_read_in_its_order():
    fleet = Fleet(1000, 4, in_order=True)
    fleet.join(2, 8, 1)
    fleet.play(300)
    assert fleet.trained[2] == list(range(2400))


def test_a_billion_samples_are_a_few_numbers():
    fleet = Fleet(10**9, 64)
    for slot in range(64):
        fleet.join(slot, 4, 1)
    fleet.play(30)
    assert len(repr(fleet.dealer.state())) < 64 * 400


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 30), st.integers(0, 30))))
def test_places_are_a_set(changes):
    places, expected = Places(), set()
    for adds, start, stop in changes:
        (places.add if adds else places.remove)(start, stop)
        (expected.update if adds else expected.difference_update)(range(start, stop))
        assert [at for run in places.ranges for at in range(*run)] == sorted(expected)
        missing = [at for run in places.missing(stop, start) for at in range(*run)]
        assert missing == sorted(set(range(stop, start)) - expected)
        assert places.first_missing(start) == min(set(range(start, 32)) - expected)


def test_loops_that_read_one_part_each_cover_a_pass_although_one_is_late_with_its_first_step():
    fleet = Fleet(120, 2)
    fleet.join(0, 1, every=1)
    fleet.join(1, 1, every=80)
    for draw in fleet.draws.values():
        draw.keeps_part = True  # which the syncer hears after a learner's first step
    fleet.play(80 * 60)
    assert sorted(fleet.trained[0][:60] + fleet.trained[1][:60]) == list(range(120))
