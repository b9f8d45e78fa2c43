"""The strict judge of drawn fleets: what a run must hold, derived from the fleet's events alone.

It reads the toy's weights, and what the fleet did to machines, links and syncers. It reads no
warning and nothing that the syncer believes, so no message excuses a loss. That losses are also
named is checked apart from this, by each kind of fleet.
"""

from __future__ import annotations

import contextlib

import torch

# A fragment that a learner applies overwrites the steps that were made while it travelled, and the
# weights of a learner may lack one merge. The fragments' last merges can each gain or lose by that.
USUAL_ROUNDS = 3
MISSED_ROUNDS = 1.5  # an upload that is late for the grace window loses its round, and a few steps
OVERTIME = 0.1  # of its schedule, which a learner adds if no syncer tells it that the budget is met
MARGIN = 1.5  # a late site's weights are taken if they hold so many times the others' new training
THIN_S = 0.3  # a link that takes longer for a fragment need not get the final weights


def sums(theta):
    return torch.stack(theta).sum(1)


class StrictJudge:
    """Follows one `Churn`. Training is counted in the toy's unit, of which a step adds `step`.

    Attributes:
        destroyed: for each fragment, the training whose only copy an event has taken away.
        undelivered: for each fragment, a machine's own work that can no longer reach it.
        void: the part of that which new machines had trained before the fragment was recovered.
        jitter: for each fragment, the work that was made while it travelled, or has missed a round.
    """

    def __init__(self, churn, slowest_s):
        self.churn = churn
        self.destroyed = torch.zeros(churn.syncer.config.algorithm.fragments, dtype=torch.float64)
        self.undelivered = self.destroyed.clone()
        self.void = self.destroyed.clone()
        self.jitter = self.destroyed.clone()
        self.slowest_s = slowest_s  # of all links so far, for a fragment in 4 bits
        self.last_lump = 0.0  # the most that one merge has added as a fragment passed the budget
        self._regained = (
            self.destroyed.clone()
        )  # of `destroyed`, if the run has taken all that came
        self._may_return = self.destroyed.clone()
        self._replaced = {}  # by fragment: the syncer's start and the time of its last recovery
        self._away = set()  # the processes whose links are cut
        self._is_watching = False

    # ------------------------------------------------------------------ what the fleet does

    @contextlib.contextmanager
    def watching(self):
        """Count what the block destroys, or puts out of the run's reach."""
        is_inner = self._is_watching
        self._is_watching = True
        before = self._best_in_reach()
        yield
        self._is_watching = is_inner
        if not is_inner:
            lost = (before - self._best_in_reach()).clamp(min=0)
            self.destroyed += lost
            self._may_return += lost

    @contextlib.contextmanager
    def regaining(self):
        """Count what the block brings back: a fragment that was on its way when its sender died."""
        before = self._best_in_reach()
        yield
        saved = torch.minimum((self._best_in_reach() - before).clamp(min=0), self._may_return)
        self._may_return -= saved
        self.destroyed -= saved

    def dies(self, life):
        """A machine ends, perhaps when only some of the fragments have got its work."""
        self.undelivered += self._own_work(life.machine)

    def replaces(self, fragment):
        """A recovery replaces a fragment. What new machines have trained on the old one is void."""
        churn = self.churn
        epoch, last_s = self._replaced.get(fragment, (1, -1.0))
        others_s = [at_s for _, at_s in self._replaced.values()]
        for machine in churn.machines.values():
            began_in_recovery = any(last_s < at_s < machine.began_s for at_s in others_s)
            if machine.is_alive and (machine.first_epoch > epoch or began_in_recovery):
                void = self._own_work(machine)[fragment]
                self.undelivered[fragment] += void
                self.void[fragment] += void

        self._replaced[fragment] = (churn.syncer.epoch, churn.now)

    def overwrites(self, machine, fragment, tokens, divided_by=1):
        """A download has overwritten so much of the machine's own work."""
        own_round = machine.own.sum() * self.churn.sync_every / machine.spec.step_s
        slowest_s = max(other.spec.step_s for other in self.churn.sites.values())
        if 0 < tokens <= MISSED_ROUNDS * own_round * slowest_s:
            self.jitter[fragment] += tokens / divided_by

    def _own_work(self, machine):
        """Return the machine's tokens that each fragment lacks, in a toy whose merges add up."""
        theta = self.churn.syncer.theta
        if not (self.churn.adds_up and theta and machine.holds_a_model):
            return torch.zeros_like(self.undelivered)
        surplus = torch.stack(machine.life.toy.theta) - torch.stack(theta)
        return (surplus * machine.own.sign()).clamp(min=0).sum(1)

    def cuts_off(self, life):
        self._away.add(life.incarnation)

    def comes_back(self, life):
        """A cut link works again. The run then owes most of what only that machine holds."""
        churn = self.churn
        if churn.now < life.cut_until or life.incarnation not in self._away:
            return
        without = self._best_in_reach()
        self._away.remove(life.incarnation)
        is_back = life.alive and not life.has_ended and life.machine.holds_a_model
        is_back &= life.machine.rollbacks == churn.rollbacks  # else its weights are undone
        if is_back and life.position < churn.steps - 1 and not churn.syncer.core.progress.end:
            surplus = (self._worth(life.toy) - without).clamp(min=0)
            returned = torch.minimum(surplus, self._may_return)
            self._may_return -= returned
            self.destroyed -= returned / MARGIN
            self._regained += returned - returned / MARGIN

    def _best_in_reach(self):
        """Return the most training of each fragment that a syncer has, or could get at once."""
        churn = self.churn
        syncer = churn.syncer
        saves = syncer.saves[: max(1, len(syncer.saves) - syncer.lacks)]
        copies = [syncer.theta] if syncer.syncer_up else [saved["theta"] for saved in saves[-1:]]
        held = [sums(theta) for theta in copies if theta]
        held += [
            self._worth(machine.life.toy)
            for machine in churn.machines.values()
            if machine.is_alive and machine.holds_a_model
            if machine.life.incarnation not in self._away
        ]
        return torch.stack([torch.zeros_like(self.destroyed), *held]).amax(0)

    def _worth(self, toy):
        """Where merges average, steps that a rebase has put on top of the same ones count once."""
        return sums(toy.theta) - (0 if self.churn.adds_up else torch.tensor(toy.stacked))

    def merged(self, before, after):
        if self.churn.budget and before < self.churn.budget:
            self.last_lump = max(self.last_lump, after - before) * (after >= self.churn.budget)

    # ------------------------------------------------------------------ what must hold

    @property
    def round(self):
        """The training between two merges of a fragment. A thin link spaces them out."""
        churn = self.churn
        return max(churn.sync_every, len(self.destroyed) * self.slowest_s) * churn.step

    def stepped(self, machine):
        """Nobody trains on weights that hold the budget, beyond the overtime."""
        if budget := self.churn.budget:
            held = sums(machine.life.toy.theta).min()
            most = (1 + OVERTIME) * budget + USUAL_ROUNDS * self.round + self.last_lump
            assert held <= most, f"{machine.name} trains on at {held / budget:.0%} of the budget"

    def ended(self):
        held = sums(self.churn.syncer.theta)
        self._check_fragments(held)
        if self.churn.budget:
            self._check_budget(held)
        else:
            self._check_steps(held)
        self._check_sites()

    def _check_fragments(self, held):
        """All hold the same training, unless an event has destroyed more of one than of another.

        The run may have taken all that a returning machine has brought, or only what it had to.
        """
        apart = held[:, None] - held[None, :]
        causes = torch.stack([self.destroyed, self.destroyed - self._regained, self.undelivered])
        excused = (causes[:, None, :] - causes[:, :, None]).amax(0).clamp(min=0)
        # By timing, each merge of a fragment overwrites a step more or less than that of another.
        by_timing = (self.jitter[None, :] - self.jitter[:, None]).clamp(min=0)
        excused += by_timing.clamp(max=held.mean() / self.churn.sync_every)
        assert (apart - excused).max() <= USUAL_ROUNDS * self.round, (
            f"the fragments hold {held.round().tolist()}; destroyed: {self.destroyed.tolist()}"
        )

    def _check_budget(self, held):
        """Destroyed tokens are trained again. Work from an outage comes in one lump."""
        budget = self.churn.budget
        usual = USUAL_ROUNDS * self.round
        least = budget - usual - self.void.mean()  # the toy counts a site's two machines once
        assert least <= held.mean() <= budget + usual + self.last_lump, (
            f"the model holds {held.mean() / budget:.0%} of the budget"
        )

    def _check_steps(self, held):
        """Each step of the schedule is in the model, unless an event has destroyed it.

        If it is destroyed in some fragments, the run may go on from a model that lacks it in all.
        It may also train that step again, but the poorest fragment holds none twice.
        """
        most = self.churn.steps * self.churn.step + USUAL_ROUNDS * self.round
        assert held.min() <= most, f"the fragments hold too much: {held.round().tolist()}"
        least = self.churn.least_training - USUAL_ROUNDS * self.round
        assert held.min() + (self.destroyed + self.void).max() >= least, (
            f"the fragments hold {held.round().tolist()}; destroyed: {self.destroyed.tolist()}"
        )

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
            unmerged = USUAL_ROUNDS * self.round + self.last_lump
            early = unmerged * churn.steps / churn.budget if churn.budget else 0
            assert life.position >= churn.steps - early, f"{machine.name} ends at {life.position}"
            if life.together or (self.slowest_s <= THIN_S and not life.cut_until):
                for fragment, own in enumerate(life.toy.theta):
                    came = life.core.came_last.get(fragment) if life.together else None
                    has = sum(came.values()) if came else life.downloaded.get(fragment, own)
                    assert torch.equal(has, final[fragment]), f"{machine.name} lacks final weights"
