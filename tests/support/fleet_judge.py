"""The strict judge of drawn fleets: what a run must hold, whatever has failed.

It reads the toy's weights and the speeds of the links. It reads no warning and nothing that the
syncer believes, and it does not ask what a failure has destroyed. So nothing excuses a torn model
or a missing step. That losses are also named is checked apart from this.
"""

from __future__ import annotations

import torch

# Fragments are merged in turn, and a learner's weights may lack a merge. So one fragment can have
# the work of so many rounds before another one has.
USUAL_ROUNDS = 3
MISSED_ROUNDS = 1.5  # an upload that is late for the grace window loses its round, and a few steps
OVERTIME = 0.1  # of its schedule, which a learner adds if no syncer tells it that the budget is met
THIN_S = 0.3  # a link that takes longer for a fragment need not get the final weights


def sums(theta):
    return torch.stack(theta).sum(1)


class StrictJudge:
    """Follows one `Churn`. Training is counted in the toy's unit, of which a step adds `step`.

    Attributes:
        discarded: for each fragment, the steps that were made while it travelled in an ordinary
            round. A run without failures loses these too, and not evenly.
        worst: the most that fragments have been apart, in rounds.
    """

    def __init__(self, churn, slowest_s):
        self.churn = churn
        self.discarded = torch.zeros(churn.syncer.config.algorithm.fragments, dtype=torch.float64)
        self.slowest_s = slowest_s  # of all links so far, for a fragment in 4 bits
        self.last_commit = 0.0  # by which a commit has taken the model past the budget
        self.worst = 0.0

    # ------------------------------------------------------------------ what the fleet does

    def overwrites(self, machine, fragment, tokens, divided_by=1):
        """A download has overwritten so much of the machine's own work."""
        own_round = machine.own.sum() * self.churn.sync_every / machine.spec.step_s
        slowest_s = max(other.spec.step_s for other in self.churn.sites.values())
        if 0 < tokens <= MISSED_ROUNDS * own_round * slowest_s:
            self.discarded[fragment] += tokens / divided_by

    def committed(self, before, after):
        """Learners that were offline could not know that together they had met the budget."""
        assert sums(after).min() >= sums(before).min() - self.usual, "a commit has lost training"
        if self.churn.budget and sums(before).min() < self.churn.budget:
            self.last_commit = max(0.0, float(sums(after).mean()) - self.churn.budget)
        self.whole(after, "a commit")

    # ------------------------------------------------------------------ what must hold

    @property
    def round(self):
        """The training between two merges of a fragment. A thin link spaces them out."""
        churn = self.churn
        return max(churn.sync_every, len(self.discarded) * self.slowest_s) * churn.step

    @property
    def usual(self):
        return USUAL_ROUNDS * self.round

    def whole(self, theta, what, age=0.0):
        """All fragments hold the same training: in their sums, and of each machine."""
        weights = torch.stack(theta)
        held = torch.cat([weights, weights.sum(1, keepdim=True)], 1)
        apart = (held[:, None] - held[None, :]).amax(2)
        by_timing = (self.discarded[None, :] - self.discarded[:, None]).clamp(min=0)
        apart -= by_timing.clamp(max=weights.sum(1).mean() / self.churn.sync_every)
        self.worst = max(self.worst, (float(apart.max()) - age) / self.round)
        assert apart.max() <= self.usual + age, (
            f"{what} at {self.churn.now:.0f} s is torn: {sums(theta).round().tolist()}"
        )

    def saved(self, theta, step):
        """A checkpoint is whole, and holds the steps under which it is listed."""
        self.whole(theta, "a checkpoint")
        if not self.churn.budget:
            least = self.churn.least_steps * step / self.churn.steps * self.churn.least_batch
            least -= self.usual
            assert sums(theta).min() >= least, f"step {step} is saved as {sums(theta).tolist()}"

    def stepped(self, machine):
        """Nobody trains on weights that hold the budget, beyond the overtime."""
        if budget := self.churn.budget:
            held = sums(machine.life.toy.theta).min()
            most = (1 + OVERTIME) * budget + self.usual + self.last_commit
            assert held <= most, f"{machine.name} trains on at {held / budget:.0%} of the budget"

    def ended(self):
        """The model is whole, and holds each step of the schedule once, or the budget."""
        churn = self.churn
        self.whole(churn.syncer.theta, "the final model")
        held = sums(churn.syncer.theta)
        least = churn.budget or churn.least_training
        most = (churn.budget or churn.steps * churn.step) + self.last_commit
        if churn.budget:  # which the fragments meet on average
            by_timing = self.discarded - self.discarded.mean()
            held = held + by_timing.clamp(-least / churn.sync_every, least / churn.sync_every)
        assert least - self.usual <= held.min() and held.max() <= most + self.usual, (
            f"the fragments hold {held.round().tolist()}, and not {least:.0f} to {most:.0f}"
        )
        self._check_sites()

    def _check_sites(self):
        """Who took part in the last merge is at the schedule's end, and has the final weights."""
        churn = self.churn
        final = churn.syncer.theta
        newest = {merge.fragment: merge for _, merge in churn.syncer.merge_log}
        for machine in churn.sites.values():
            life = machine.life
            took_part = all(
                any(held.incarnation == life.incarnation for held in merge.contributions)
                for merge in newest.values()
            )
            if not (took_part and life.has_ended):
                continue
            # Under a budget, a learner is told to end while its last rounds are still unmerged.
            is_by_commit = self.last_commit or any(merge.reanchor for merge in newest.values())
            early = self.usual * churn.steps / churn.budget if churn.budget else 0
            assert life.position >= churn.steps - early or (churn.budget and is_by_commit), (
                f"{machine.name} ends at {life.position}"
            )
            if life.together or (self.slowest_s <= THIN_S and not life.cut_until):
                for fragment, own in enumerate(life.toy.theta):
                    came = life.core.came_last.get(fragment) if life.together else None
                    has = sum(came.values()) if came else life.downloaded.get(fragment, own)
                    assert torch.equal(has, final[fragment]), f"{machine.name} lacks final weights"
