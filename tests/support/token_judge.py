"""Judges a run by whose tokens are in its weights. It imports nothing of the product.

A toy fragment has an entry for each machine, and a step adds its tokens to the machine's own. A
merge takes the highest value of each entry, so it holds the tokens that any contributor held.
"""

import re

import torch


def union(contributed):
    return torch.stack(list(contributed)).amax(0)


class Judge:
    """`usual` is how many tokens may come and go in the ordinary course of a few rounds."""

    def __init__(self, usual):
        self.usual = usual
        self.most_dropped = 0.0  # by which a machine's weights have become poorer

    def merged(self, before, after, saved, warnings):
        """The model never gets poorer. Work that leaves it is in a checkpoint, which is named."""
        assert after.sum() >= before.sum() - self.usual, f"{shown(before)} became {shown(after)}"
        if (before - after).clamp(min=0).sum() > self.usual:
            is_kept = any((before - one).clamp(min=0).sum() <= self.usual for one in saved)
            words = "kept as the checkpoint" if is_kept else "No checkpoint of those"
            assert words in str(warnings), f"{shown(after)} has silently replaced {shown(before)}"

    def overwritten(self, held, new):
        """A machine's weights are never given up for ones that are much poorer."""
        lost, gained = (held - new).clamp(min=0).sum(), (new - held).clamp(min=0).sum()
        assert lost <= 2 * gained + self.usual, f"{shown(new)} has overwritten {shown(held)}"
        self.most_dropped = max(self.most_dropped, float(lost - gained))

    def gave_up(self, tokens, new):
        """A machine has discarded weights with so many tokens before it got the new ones."""
        self.most_dropped = max(self.most_dropped, tokens - float(new.sum()))

    def ended(self, warnings):
        """A warning names the tokens of any machine that has given up more than it got."""
        found = re.findall(r"about ([\d,]+) tokens", str(warnings))
        named = sum(int(one.replace(",", "")) for one in found)
        assert self.most_dropped <= named + self.usual, (self.most_dropped, warnings)

    def counted(self, count, weights):
        """The run's count of tokens is that of its weights."""
        held = float(weights.sum())
        assert abs(count - held) <= self.usual, (count, shown(weights))

    def scheduled(self, position, weights, least_step, most_step):
        """The schedule is where the weights are. A step stands for that range of tokens."""
        held = float(weights.sum())
        assert position * least_step - self.usual <= held, (position, shown(weights))
        assert held <= position * most_step + self.usual, (position, shown(weights))

    def set_back(self, position, weights, most_step):
        """A machine's schedule never goes back behind the training that its weights hold."""
        self.scheduled(position, weights, 0, most_step)


def shown(weights):
    return {machine: round(tokens) for machine, tokens in enumerate(weights.tolist()) if tokens}
