"""The learner's core: boundaries, pulls, apply modes, finals, epochs, own schedule."""

from __future__ import annotations

import pytest
import torch
from msgspec import structs

from dd_lightning.protocol.config import AlgorithmConfig, SyncerConfig
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.messages import (
    HELD,
    Applied,
    Contributed,
    Contribution,
    Fragment,
    Nothing,
    Payload,
    Pull,
    Welcome,
)

pytestmark = pytest.mark.unit
EMPTY = Payload(codec="none", kind="values", parts=(), num_bytes=0, digest="")


class Scalars:
    """One scalar parameter `p<i>` per fragment, and the buffer `p<i>.var`."""

    def __init__(self, num_fragments, dtype=torch.float32):
        self.tensors = [
            {f"p{i}": torch.zeros(1, dtype=dtype), f"p{i}.var": torch.ones(1, dtype=dtype)}
            for i in range(num_fragments)
        ]

    def own(self, fragment):
        return self.read(fragment)

    def near(self, tensors):
        return tensors

    kept = near

    def read(self, fragment):
        return {name: tensor.clone() for name, tensor in self.tensors[fragment].items()}

    def write(self, fragment, tensors):
        for name, tensor in tensors.items():
            self.tensors[fragment][name].copy_(tensor)

    def dtypes(self, names):
        return [self.tensors[0]["p0"].dtype for _ in names]

    def move(self, by):
        for i, tensors in enumerate(self.tensors):
            tensors[f"p{i}"] += by


def fragment(p=0, version=(1, 0), round_=(1, 0), value=0.0, merged_upto=None):
    tensors = {f"p{p}": torch.tensor([value]), f"p{p}.var": torch.tensor([value + 1])}
    message = Fragment(
        generation=1,
        fragment=p,
        version=version,
        round=round_,
        merged_upto=merged_upto,
        payload=EMPTY,
    )
    return message, tensors


def pull(round_=1, p=0, base=(1, 0), epoch=1, **options):
    options = {"merged_upto": None, **options}
    return Pull(generation=1, epoch=epoch, round=round_, fragment=p, base=base, **options)


def welcome(num_fragments, clock=0, next_round=1, epoch=1, offset=0, merged_upto=None):
    return Welcome(
        learner="0",
        number=1,
        generation=1,
        epoch=epoch,
        run_id="r",
        config=SyncerConfig().to_dict(),
        fragments=tuple((f"p{i}",) for i in range(num_fragments)),
        averaged=(),
        fingerprint="f",
        send_initial=False,
        clock=clock,
        offset=offset,
        next_round=next_round,
        merged_upto=merged_upto or (None,) * num_fragments,
        data_slot=0,
        num_data_slots=1,
        start_step=0,
        peer_address="",
    )


def make(num_fragments=1, dtype=torch.float32, loaded=True, algorithm=None, **options):
    """`algorithm`: settings that are not the defaults of these tests."""
    values = Scalars(num_fragments, dtype)
    settings = AlgorithmConfig(**{"sync_every": 4, "overlap": 0} | (algorithm or {}))
    core = LearnerCore(values, num_fragments, settings, **options)
    core.attach(welcome(num_fragments))
    if loaded:
        for p in range(num_fragments):
            core.on_fragment(*fragment(p))
        assert [type(a) for a in core.boundary(0.0)] == [Applied] * num_fragments
    return core, values


def step(core, values, tokens=10, by=1.0):
    values.move(by)
    core.stepped(tokens)


def fragment_of(action):
    return action.header.fragment if isinstance(action, Contribution) else action.fragment


def only(actions, kind):
    assert [type(action) for action in actions] == [kind]
    return actions[0]


def test_pull_is_answered_at_the_boundary_with_counters_and_a_copy():
    core, values = make()
    core.on_pull(pull(), now=1.0)
    assert core.boundary(1.0) == []  # no step yet
    step(core, values, 7)
    step(core, values, 5)
    sent = only(core.boundary(3.5), Contribution)
    step(core, values)
    assert (sent.header.step, sent.header.steps, sent.header.tokens, sent.header.odometer) == (
        2,
        2,
        12,
        12,
    )
    assert sent.header.base == (1, 0) and sent.header.key == (1, 1)
    assert sent.header.boundary_wait_s == 2.5
    assert sent.values["p0"].item() == 2.0  # not what came after
    assert core.boundary(4.0) == []


def test_pull_waits_for_its_base_and_is_dropped_when_something_newer_was_applied():
    core, values = make()
    step(core, values)
    core.on_pull(pull(2, base=(1, 1)), 0.0)
    assert core.boundary(0.0) == []
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1)))
    only(core.boundary(0.0), Applied)
    step(core, values)
    assert only(core.boundary(0.0), Contribution).header.base == (1, 1)
    core.on_pull(pull(3, base=(1, 2)), 0.0)
    core.on_fragment(*fragment(version=(1, 3), round_=(1, 3)))
    assert only(core.boundary(0.0), Applied).version == (1, 3)
    step(core, values)
    assert core.boundary(0.0) == []


def test_a_pull_sent_again_gets_the_same_sent():
    core, values = make(deltas=True)
    step(core, values)
    core.on_pull(pull(), 0.0)
    first = only(core.boundary(0.0), Contribution)
    assert first.anchor["p0"].item() == 0.0
    step(core, values)
    core.on_pull(pull(values=True), 0.0)
    again = only(core.boundary(0.0), Contribution)
    assert again.values is first.values and again.header.odometer == first.header.odometer == 10
    assert again.anchor is None  # asked for values this time
    assert core.boundary(0.0) == []


def test_a_contribution_is_sent_again_only_when_it_was_lost():
    core, values = make()
    step(core, values)
    core.on_pull(pull(), 0.0)
    first = only(core.boundary(0.0), Contribution)
    times = []
    for lost in (0, 1, 1, 0):  # a repeated pull, word that the first was lost, repeats of both
        core.on_pull(pull(lost=lost), 0.0)
        said = only(core.boundary(0.0), Contribution)
        is_word = isinstance(said.header, Contributed)
        assert said.values == {} if is_word else said.values is first.values
        times.append(said.header.times if is_word else "sent")
    assert times == [1, "sent", 2, 2]
    core.attach(welcome(1))
    core.on_pull(pull(), 0.0)  # asked anew after a join: the syncer does not have it
    assert only(core.boundary(0.0), Contribution).header.odometer == 10


def test_newest_fragment_only_and_limits_of_a_boundary():
    core, values = make(num_fragments=4)
    step(core, values)
    for p in range(4):
        core.on_fragment(*fragment(p, (1, 1), (1, 1 + p), 5.0))
        core.on_fragment(*fragment(p, (1, 2), (1, 5 + p), 6.0))
        core.on_pull(pull(9 + p, p, base=(1, 2)), 0.0)
    actions = core.boundary(0.0)
    assert [(a.fragment, a.version) for a in actions] == [(0, (1, 2)), (1, (1, 2))]
    step(core, values)
    kinds = [(type(a), fragment_of(a)) for a in core.boundary(0.0)]
    # oldest round first
    assert kinds == [(Applied, 2), (Applied, 3), (Contribution, 0), (Contribution, 1)]
    for p in (0, 1):
        core.on_pull(pull(13 + p, p, base=(1, 2)), 0.0)
    step(core, values)
    paused = core.boundary(0.0, unlimited=True)
    assert [(type(a), fragment_of(a)) for a in paused] == [(Contribution, p) for p in (2, 3, 0, 1)]


def test_not_newer_fragment_is_ignored_but_settles():
    core, values = make()
    step(core, values)
    core.on_pull(pull(), 0.0)
    core.boundary(0.0)
    step(core, values, 3)
    core.on_fragment(*fragment(version=(1, 0), merged_upto=(1, 1), value=9.0))
    assert core.boundary(0.0) == []
    assert core.join_state().pending == ((1, 3),)
    assert values.tensors[0]["p0"].item() == 2.0


@pytest.mark.parametrize("merged", [True, False])
@pytest.mark.parametrize(
    ("mode", "value", "steps", "tokens"),
    [
        ("overwrite", {True: 10.0, False: 10.0}, {True: 0, False: 0}, {True: 0, False: 0}),
        # Θ + (θ − s.θ) = 10 + (3 − 1), or Θ + (θ − base) = 10 + (3 − 0)
        ("rebase", {True: 12.0, False: 13.0}, {True: 2, False: 3}, {True: 13, False: 23}),
        # ½·3 + ½·10; ½·13 = 6 whole tokens, or ½·23 = 11
        ("mix", {True: 6.5, False: 6.5}, {True: 1, False: 2}, {True: 6, False: 11}),
    ],
)
def test_apply_modes_and_their_counters(mode, value, steps, tokens, merged):
    core, values = make(algorithm={"apply": mode, "mix_alpha": 0.5})
    step(core, values, 10)
    core.on_pull(pull(), 0.0)
    only(core.boundary(0.0), Contribution)
    step(core, values, 6)
    step(core, values, 7)
    upto = (1, 1) if merged else None
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), value=10.0, merged_upto=upto))
    applied = only(core.boundary(0.0), Applied)
    assert values.tensors[0]["p0"].item() == value[merged]
    assert (applied.steps, applied.tokens) == (steps[merged], tokens[merged])
    assert applied.odometer == 23
    assert applied.tokens_before == (13 if merged else 23)
    assert applied.settled == ((1, 1) if merged else None)
    if mode == "rebase":
        assert values.tensors[0]["p0.var"].item() == 11.0  # a buffer is taken as it is


@pytest.mark.parametrize(
    ("number", "has_finished", "expected"),
    [
        (1, False, 4.0),
        (2, False, 11.0),
        (3, False, 11.0),  # it has skipped the version whose buffers it was to take
        (2, True, 4.0),
    ],
)
def test_every_second_rebase_keeps_the_buffers(number, has_finished, expected):
    algorithm = {"apply": "rebase"}
    core, values = make(buffers=frozenset({"p0.var"}), algorithm=algorithm)
    values.tensors[0]["p0.var"] += 3
    step(core, values)
    core.finishing = has_finished
    core.on_fragment(*fragment(version=(1, number), round_=(1, 1), value=10.0))
    core.boundary(0.0)
    assert values.tensors[0]["p0.var"].item() == expected


def test_sixteen_bit_learners_keep_the_cast_base():
    core, values = make(dtype=torch.bfloat16, deltas=True, algorithm={"apply": "rebase"})
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), value=1.001))
    core.boundary(0.0)
    before = values.tensors[0]["p0"].clone()
    step(core, values, by=0.0)
    core.on_pull(pull(2, base=(1, 1)), 0.0)
    sent = only(core.boundary(0.0), Contribution)
    assert torch.equal(sent.anchor["p0"], sent.values["p0"])  # no training, no delta
    core.on_fragment(*fragment(version=(1, 2), round_=(1, 2), value=1.001))
    core.boundary(0.0)
    assert torch.equal(values.tensors[0]["p0"], before)


def test_finals_are_answered_and_nothing_overwrites_them_before_they_are_settled():
    core, values = make(num_fragments=2)
    step(core, values)
    core.finish()
    core.on_pull(pull(1, 0, final=True), 0.0)
    sent = only(core.boundary(0.0), Contribution)
    assert sent.header.final
    core.on_fragment(*fragment(0, (1, 1), (1, 1), 4.0))
    core.on_fragment(*fragment(1, (1, 1), (1, 2), 4.0))
    assert only(core.boundary(0.0), Applied).fragment == 1
    assert values.tensors[0]["p0"].item() == 1.0
    core.on_pull(pull(3, 0, base=(1, 1), final=True, merged_upto=(1, 1)), 0.0)
    core.on_pull(pull(2, 1, base=(1, 1), final=True), 0.0)  # its round has merged already
    assert core.boundary(0.0) == []  # settled now, but Θ with it is to be applied first
    applied, answer = core.boundary(0.0)
    assert isinstance(applied, Applied) and isinstance(answer, Nothing)
    assert (applied.fragment, answer.round, answer.odometer) == (0, 3, 10)
    assert values.tensors[0]["p0"].item() == 1.0  # the module stays as the training left it
    core.on_pull(pull(4, 1, base=(1, 1), final=True), 0.0)
    assert only(core.boundary(0.0), Nothing).fragment == 1


@pytest.mark.parametrize(("mode", "value"), [("rebase", 13.0), ("mix", 6.5)])
def test_last_work_that_came_too_late_is_handed_in_on_top_of_what_came_meanwhile(mode, value):
    core, values = make(algorithm={"apply": mode, "mix_alpha": 0.5})
    step(core, values, by=3.0)
    core.finish()
    core.on_pull(pull(1), 0.0)
    only(core.boundary(0.0), Contribution)
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), value=10.0))  # without it
    only(core.boundary(0.0), Applied)
    core.on_pull(pull(2, base=(1, 1), final=True), 0.0)
    sent = only(core.boundary(0.0), Contribution)
    assert sent.values["p0"].item() == value


def test_a_final_whose_round_is_merged_already_is_dropped():
    core, values = make()
    step(core, values)
    core.finish()
    core.on_pull(pull(1, final=True, merged_upto=(1, 1)), 0.0)
    assert core.boundary(0.0) == []


def test_a_higher_epoch_voids_pulls_and_arrived_fragments_and_a_lower_one_is_refused():
    core, values = make()
    step(core, values)
    core.on_pull(pull(1, base=(1, 1)), 0.0)
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), value=5.0))
    core.attach(welcome(1, epoch=2))
    core.on_fragment(*fragment(version=(1, 2), round_=(1, 2), value=5.0))
    core.on_pull(pull(2), 0.0)
    assert core.boundary(0.0) == []
    core.on_pull(pull(7, base=HELD, epoch=2), 0.0)
    sent = only(core.boundary(0.0), Contribution)
    assert sent.header.base == (1, 0) and sent.header.key == (2, 7)


def contributed(core, module, round_, base, **options):
    """A contribution, encoded by a codec that leaves out a quarter."""
    step(core, module)
    core.on_pull(pull(round_, base=base, **options), 0.0)
    sent = only(core.boundary(0.0), Contribution)
    sent.left_out["p0"] = torch.tensor([0.25])
    return sent


def test_what_rounding_left_out_counts_once_its_contribution_is_merged():
    core, values = make(deltas=True)
    first = contributed(core, values, 1, (1, 0))
    assert first.owed is None
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), merged_upto=(1, 1)))
    core.boundary(0.0)
    late = contributed(core, values, 2, (1, 1))
    assert late.owed is first.left_out
    core.on_fragment(*fragment(version=(1, 2), round_=(1, 2), merged_upto=(1, 1)))
    core.boundary(0.0)
    refused = contributed(core, values, 3, (1, 2), merged_upto=(1, 1))
    assert refused.owed is first.left_out  # not what was left out of the late one
    core.on_refused(0, (1, 3))
    whole = contributed(core, values, 4, (1, 2), values=True, merged_upto=(1, 1))
    assert whole.anchor is None
    core.on_fragment(*fragment(version=(1, 3), round_=(1, 4), merged_upto=(1, 4)))
    core.boundary(0.0)
    last = contributed(core, values, 5, (1, 3), merged_upto=(1, 4))
    assert last.owed is first.left_out  # values are not rounded, and take nothing with them
    core.on_pull(pull(5, base=(1, 3), merged_upto=(1, 4), lost=1), 0.0)
    again = only(core.boundary(0.0), Contribution)
    assert (again.values, again.owed) == (last.values, last.owed)  # sent again as it was


@pytest.mark.parametrize("event", ["a restarted syncer", "a reload"])
def test_what_rounding_left_out_is_dropped_with_the_theta_that_it_belongs_to(event):
    core, values = make(deltas=True)
    contributed(core, values, 1, (1, 0))
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), merged_upto=(1, 1)))
    core.boundary(0.0)
    epoch = 1
    if event == "a reload":
        core.reload()
    else:
        epoch = 2
        core.attach(welcome(1, epoch=epoch))
    core.on_fragment(*fragment(version=(epoch, 2), round_=(epoch, 1)))
    core.boundary(0.0)
    assert contributed(core, values, 2, (epoch, 2), epoch=epoch).owed is None


def test_it_is_dropped_too_if_only_the_restarted_syncer_tells_of_the_merge():
    core, values = make(deltas=True)
    contributed(core, values, 1, (1, 0))
    core.attach(structs.replace(welcome(1, epoch=2), merged_upto=((1, 1),)))
    core.on_fragment(*fragment(version=(2, 2), round_=(2, 1)))
    core.boundary(0.0)
    assert contributed(core, values, 2, (2, 2), epoch=2).owed is None


def test_deltas_are_not_sent_across_epochs():
    core, values = make(deltas=True)
    core.attach(welcome(1, epoch=2))
    step(core, values)
    core.on_pull(pull(7, base=HELD, epoch=2), 0.0)
    assert only(core.boundary(0.0), Contribution).anchor is None


def test_reattach_settles_what_was_merged_meanwhile():
    core, values = make()
    step(core, values)
    core.on_pull(pull(), 0.0)
    core.boundary(0.0)
    step(core, values, 4)
    core.attach(welcome(1, merged_upto=((1, 1),)))
    assert core.join_state().pending == ((1, 4),)
    core.on_pull(pull(1, base=HELD), 0.0)  # sent before the merge was known
    assert core.boundary(0.0) == []


def test_what_comes_anew_before_all_is_loaded_overwrites_in_any_mode():
    core, values = make(num_fragments=2, loaded=False, algorithm={"apply": "mix", "mix_alpha": 0.5})
    core.on_fragment(*fragment(0, value=3.0))
    core.boundary(0.0)
    core.attach(welcome(2, epoch=2))  # the syncer went back to a checkpoint
    core.on_fragment(*fragment(0, (2, 0), (2, 0), value=2.0))
    core.on_fragment(*fragment(1, (2, 0), (2, 0), value=2.0))
    core.boundary(0.0)
    assert [values.tensors[p][f"p{p}"].item() for p in (0, 1)] == [2.0, 2.0]


def test_reload_overwrites_in_any_mode():
    core, values = make(algorithm={"apply": "rebase"})
    step(core, values, by=float("nan"))
    core.reload()
    core.on_fragment(*fragment(version=(1, 0), value=2.0))
    applied = only(core.boundary(0.0), Applied)
    assert values.tensors[0]["p0"].item() == 2.0 and applied.tokens == 0


def test_a_reload_is_taken_whole_and_hands_nothing_in_before():
    """Fragment 0 alone would be ruined by the next step's gradients, through fragment 1."""
    core, values = make(num_fragments=2)
    step(core, values, by=float("nan"))
    core.reload()
    core.on_fragment(*fragment(0, (1, 0), value=2.0))
    core.on_pull(pull(1, 0), 0.0)
    assert core.boundary(0.0) == [] and core.reloading
    step(core, values, by=float("nan"))
    core.on_fragment(*fragment(1, (1, 0), value=3.0))
    applied = core.boundary(0.0)
    assert [one.fragment for one in applied] == [0, 1] and not core.reloading
    assert [values.tensors[p][f"p{p}"].item() for p in (0, 1)] == [2.0, 3.0]
    step(core, values)
    assert only(core.boundary(0.0), Contribution).header.steps == 1


def test_a_reload_promised_by_a_generation_that_is_over_is_not_waited_for():
    core, values = make()
    step(core, values)
    core.reload()
    core.attach(welcome(1))
    core.on_pull(pull(1, base=HELD), 0.0)
    assert only(core.boundary(0.0), Contribution).header.steps == 1


def test_overlap_contributes_at_the_own_step_and_applies_exactly_tau_later():
    core, values = make(
        num_fragments=2, algorithm={"sync_every": 6, "wait": "overlap", "overlap": 2}
    )
    for _ in range(2):
        step(core, values)
        assert core.boundary(0.0) == []
    core.on_pull(pull(1, 0), 0.0)  # others are ahead: left for the own step
    assert core.boundary(0.0) == []
    step(core, values)
    sent = only(core.boundary(0.0), Contribution)
    assert sent.header.unasked and sent.header.key == (1, 1) and sent.header.step == 3
    core.on_fragment(*fragment(0, (1, 1), (1, 1), 9.0, merged_upto=(1, 1)))
    step(core, values)
    assert core.boundary(0.0) == [] and not core.must_wait(0.0)
    step(core, values)
    applied = only(core.boundary(0.0), Applied)
    assert applied.step == 5 and applied.tokens_before == 20
    step(core, values)
    assert only(core.boundary(0.0), Contribution).header.fragment == 1


def test_overlap_waits_for_its_round_and_gives_up_at_the_bound():
    core, values = make(round_timeout_s=5.0, algorithm={"sync_every": 2, "wait": "overlap"})
    step(core, values)
    step(core, values)
    only(core.boundary(0.0), Contribution)
    assert core.must_wait(1.0) and core.wait_deadline == 6.0
    core.on_pull(pull(1), 2.0)
    only(core.boundary(2.0), Contribution)  # word that it was sent
    assert core.must_wait(5.9)
    assert not core.must_wait(6.0)
    assert not core.must_wait(6.1) and core.wait_deadline is None
    core.on_fragment(*fragment(version=(1, 1), round_=(1, 1), merged_upto=(1, 1)))
    only(core.boundary(7.0), Applied)
    step(core, values)
    step(core, values)
    only(core.boundary(8.0), Contribution)
    assert core.must_wait(8.0)


def test_a_last_sent_that_was_refused_is_not_waited_for():
    core, values = make(algorithm={"sync_every": 2, "wait": "overlap"})
    step(core, values)
    step(core, values)
    assert only(core.boundary(0.0), Contribution).header.key == (1, 1)
    core.finish()
    core.on_pull(pull(2, final=True), 0.0)
    word = only(core.boundary(0.0), Contribution).header  # of the first one, which may come
    assert isinstance(word, Contributed) and word.round == 1
    core.on_refused(0, (1, 1))
    final = only(core.boundary(0.0), Contribution)
    assert final.header.final and final.header.key == (1, 2)
    core.on_refused(0, (1, 1))  # told twice
    core.on_pull(pull(2, final=True), 0.0)
    assert only(core.boundary(0.0), Contribution).header.round == 2


@pytest.mark.parametrize(
    "happens",
    [
        pytest.param(lambda core: core.on_closed(0, (1, 1)), id="cancelled: its roster was paused"),
        pytest.param(lambda core: core.attach(welcome(1)), id="it may have closed during a cut"),
    ],
)
def test_overlap_waits_no_longer_for_a_round_that_may_be_closed(happens):
    core, values = make(algorithm={"sync_every": 2, "wait": "overlap"})
    step(core, values)
    step(core, values)
    only(core.boundary(0.0), Contribution)
    assert core.must_wait(1.0)
    happens(core)
    assert not core.must_wait(1.0)


def test_overlap_counts_from_the_clock_of_the_run():
    core, values = make(algorithm={"wait": "overlap"})
    core.attach(welcome(1, clock=7, next_round=2))
    step(core, values)
    assert only(core.boundary(0.0), Contribution).header.key == (1, 2)


def test_state_is_plain():
    core, values = make(num_fragments=2)
    step(core, values)
    state = core.state_dict()
    assert state["step"] == 1 and state["versions"] == [[1, 0], [1, 0]]


@pytest.mark.parametrize(("merged_in", "value"), [((1, 2), 103.0), ((1, 1), 100.0)])
def test_auto_rebases_only_on_the_merge_that_holds_its_upload(merged_in, value):
    core, values = make(algorithm={"apply": "auto"})
    step(core, values)
    core.on_pull(pull(merged_in[1]), 0.0)
    only(core.boundary(0.0), Contribution)
    for _ in range(3):
        step(core, values)
    core.on_fragment(*fragment(0, (1, 2), (1, 2), 100.0, merged_upto=merged_in))
    only(core.boundary(0.0), Applied)
    assert values.tensors[0]["p0"].item() == value
