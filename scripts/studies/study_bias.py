"""Who pays if the slow or failing learners have data of their own? The study `experiment=bias`.

python scripts/studies/study_bias.py MULTIRUN          (brings docs/results/README.md up to date)

Learner 3 alone has the data of one group. The table says how far merges move when it is slow or
fails, and how the losses of the groups change.

Who contributed to a merge, after how many steps and with what weight is read from the tapes of
runs. The outer gradients themselves are drawn anew, many times, from one and the same parameters.
So merges of an unequal run can be compared with those of a fault-free one. Not modelled:
contributions that start from older parameters, and fragments that are merged one after the other.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import shutil
import statistics
import warnings
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import lightning.pytorch as pl
import pandas as pd
import torch
from run_studies import RESULTS, write_between
from torch import Tensor

from dd_lightning.algorithm import MergeRule, outer_gradient
from dd_lightning.algorithm.checks import MERGE_RULES, resolve
from dd_lightning.algorithm.fragments import canonical_name, join_rows, split_name
from dd_lightning.algorithm.merge import merge_fragment
from dd_lightning.algorithm.sums import computed
from dd_lightning.experiment.training.task import build_data, build_module
from dd_lightning.lab.report.study import Group, read_study
from dd_lightning.lab.report.style import GREY, LINES, house_style, new_figure, save_figure
from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE, runs_in
from dd_lightning.syncer.folder import list_checkpoints
from dd_lightning.theta import load_theta, read_checkpoint

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Gradients = dict[str, Tensor]  # by the canonical name of the parameter

UNLUCKY = "3"  # the learner that is slow or fails
OF_GROUPS = "validation_loss_"
OWN_GROUP = "validation_loss_group_lightning"
REFERENCE = ("tokens", "equal")  # rule and condition of the fault-free runs
DRAWS = 12
SAMPLES = 24
SKIPPED = 8  # first merges, while the inner learning rate still grows
FIGURE = "bias_update.png"
HEAD = (
    *("rule", "learner 3", "its share of weight (%)", "length of Δ", "cosine", "bias", "spread"),
    *("its group's loss", "other groups' loss"),
)


@dataclass(frozen=True, slots=True)
class BiasRow:
    """One merge rule under one condition.

    Args:
        share: of learner 3 in the weight of a merge, 0 to 1.
        length, cosine, bias, spread: see `Moved`.
        own, others: final validation loss of learner 3's group, and the mean over the other groups,
            less those of the reference; one number for each seed.
    """

    rule: str
    condition: str
    share: float
    length: float
    cosine: float
    bias: float
    spread: float
    own: Sequence[float]
    others: Sequence[float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("multirun", type=Path, help="folder of the runs of experiment=bias")
    folder = parser.parse_args().multirun
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")  # Lightning's advice about data loaders
    logging.getLogger("lightning.pytorch.utilities.rank_zero").setLevel(logging.ERROR)
    groups = {
        (str(group.settings["study.arm"]), str(group.settings["arm"])): group
        for group in read_study(runs_in(folder)).groups
    }
    merges = {kind: _merges_of(group) for kind, group in groups.items()}
    first = groups[REFERENCE].runs[0]
    thetas = list_checkpoints(first.folder / "syncer")[:-1:2]  # newest first, without version 0
    moved = measure_moves(first.config, thetas, merges, REFERENCE, draws=DRAWS, samples=SAMPLES)
    usual = _losses_of(groups[REFERENCE])
    rows = []
    for kind, group in groups.items():
        share = share_of(merges[kind], UNLUCKY)
        movement = moved[kind]
        losses = (_losses_of(group) - usual).dropna()
        lengths = (movement.length, movement.cosine, movement.bias, movement.spread)
        rows.append(BiasRow(*kind, share, *lengths, list(losses["own"]), list(losses["others"])))
    shutil.copyfile(draw_bias(rows, folder / FIGURE), RESULTS / FIGURE)
    command = "`python scripts/studies/study_bias.py MULTIRUN` "
    command += f"({len(thetas)} checkpoints, {DRAWS} draws of each learner at each)\n"
    write_between("bias_update", [bias_table(rows), f"![bias of a merge]({FIGURE})\n", command])


def _merges_of(group: Group) -> list[Merge]:
    return [
        merge for run in group.runs for merge in merges_on(read_tape(run.folder / TAPE), SKIPPED)
    ]


def _losses_of(group: Group) -> pd.DataFrame:
    """Final validation losses by seed: of learner 3's group (`own`) and of the `others`."""
    metrics = pd.DataFrame(
        [run.summary["metrics"] for run in group.runs],
        index=[run.summary["seed"] for run in group.runs],
    )
    losses = metrics.filter(regex=f"^{OF_GROUPS}").astype(float)
    others = losses.drop(columns=OWN_GROUP).mean(axis=1)
    return pd.DataFrame({"own": losses[OWN_GROUP], "others": others})


# --- Table and figure -----------------------------------------------------------------------------


def bias_table(rows: Sequence[BiasRow]) -> str:
    """The rows as Markdown."""
    lines = [HEAD, ["---"] * len(HEAD)]
    for row in rows:
        numbers = [f"{100 * row.share:.1f}", f"{row.length:.2f}", f"{row.cosine:.3f}"]
        numbers += [f"{row.bias:.2f}", f"{row.spread:.2f}"]
        numbers += [_over_seeds(row.own), _over_seeds(row.others)]
        lines.append([row.rule, row.condition, *numbers])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _over_seeds(values: Sequence[float]) -> str:
    spread = statistics.stdev(values) if len(values) > 1 else 0.0
    return f"{statistics.fmean(values):+.3f} ± {spread:.3f}"


def draw_bias(rows: Sequence[BiasRow], path: Path) -> Path:
    """Three panels over the rules: bias and spread of a merge, and the losses of the groups."""
    rules = list(dict.fromkeys(row.rule for row in rows))
    with house_style():
        figure, panels = new_figure((1.0, 1.0, 1.3), height=11.0)
        for panel, name in zip(panels, ("bias", "spread"), strict=False):
            for row, x, number in _places(rows, rules):
                label = row.condition if row.rule == rules[0] else None
                panel.bar(x, getattr(row, name), 0.22, color=LINES[number][0], label=label)
            panel.set_ylim(0, 1.35 * panel.get_ylim()[1])  # room for the legend
            panel.set_ylabel(f"{name} of a merge\n(lengths of Δ)")
        panels[0].legend(ncols=3, title="learner 3 is", loc="upper left")
        _draw_losses(panels[2], rows, rules)
        panels[2].set_ylabel("final loss beside\nfault-free (nats)")
        panels[2].set_xticks(range(len(rules)), [rule.replace("_", " ") for rule in rules])
        panels[2].set_xlim(-0.5, len(rules) - 0.5)
        panels[2].set_xlabel("rule")
        return save_figure(figure, path)


def _places(rows: Sequence[BiasRow], rules: Sequence[str]) -> list[tuple[BiasRow, float, int]]:
    """For each row its x, conditions side by side, and the number of its condition."""
    conditions = list(dict.fromkeys(row.condition for row in rows))
    found = []
    for row in rows:
        number = conditions.index(row.condition)
        aside = 0.25 * (number - (len(conditions) - 1) / 2)
        found.append((row, rules.index(row.rule) + aside, number))
    return found


def _draw_losses(axes: Axes, rows: Sequence[BiasRow], rules: Sequence[str]) -> None:
    """Small marks are seeds, large ones means: filled for learner 3's group, hollow for others."""
    axes.axhline(0.0, color=GREY, linewidth=1.0)
    for row, x, number in _places(rows, rules):
        colour, marker = LINES[number]
        for values, aside, face in ((row.own, -0.05, colour), (row.others, 0.05, "none")):
            xs = [x + aside] * len(values)
            axes.plot(xs, values, marker, color=colour, markersize=4, alpha=0.45)
            mean = statistics.fmean(values)
            axes.plot(x + aside, mean, marker, color=colour, markersize=11, markerfacecolor=face)
    for face, label in ((GREY, "group of learner 3"), ("none", "the other groups")):
        axes.plot([], [], "o", color=GREY, markerfacecolor=face, markersize=11, label=label)
    axes.set_ylim(top=axes.get_ylim()[1] * 1.2)  # room for the legend
    axes.legend(loc="upper left", ncols=2)


# --- Drawing outer gradients ----------------------------------------------------------------------


class _Draws(pl.Callback):
    """Trains for `steps` steps, notes the outer gradient after each, and starts from theta again.

    The inner optimizer keeps its moments from draw to draw, as it does in a run. The first draw
    only fills them; `draw_gradients` leaves it out.
    """

    def __init__(self, theta: Mapping[str, Tensor], steps: int) -> None:
        self.draws: list[list[Gradients]] = []
        self._theta = theta
        self._steps = steps

    def on_fit_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        load_theta(pl_module, self._theta)

    def on_train_batch_end(
        self, trainer: pl.Trainer, pl_module: pl.LightningModule, *_: object
    ) -> None:
        if not self.draws or len(self.draws[-1]) == self._steps:
            self.draws.append([])
        own = {
            canonical_name(name): parameter.detach()
            for name, parameter in pl_module.named_parameters()
        }
        gradients = {name: outer_gradient(self._theta[name], value) for name, value in own.items()}
        self.draws[-1].append(gradients)
        if len(self.draws[-1]) == self._steps:
            load_theta(pl_module, self._theta)


def draw_gradients(
    values: Mapping[str, Any],
    theta: Mapping[str, Tensor],
    learner: int,
    *,
    draws: int,
    most: int,
) -> list[list[Gradients]]:
    """`[draws][most]`: in each draw the learner's outer gradient after 1, 2, ... `most` steps.

    Args:
        values: a run's configuration. Learner i gets the data of data slot i.
        theta: the parameters to start from, by canonical name.
        draws: they follow one another in the data, so that no two of an epoch share a sample.

    Raises:
        ValueError: a setting of the task is refused.
    """
    pl.seed_everything(values["seed"] + 1000 * learner, workers=True, verbose=False)
    noted = _Draws(theta, most)
    settings = {
        **values["trainer"],
        "max_steps": (draws + 1) * most,
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    trainer = pl.Trainer(**settings, devices=1, callbacks=[noted])
    module = dict(values["task"]["module"])
    module["optimizer"] = {**module["optimizer"], "warmup_steps": 0, "schedule": "constant"}
    constant_rate = {**values, "task": {**values["task"], "module": module}}
    trainer.fit(build_module(constant_rate), build_data(values, learner, values["learners"]))
    assert len(noted.draws) == draws + 1, "a learner's data have no end"
    return noted.draws[1:]


# --- Merges of a run ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Part:
    """One contribution to a merge."""

    learner: str
    steps: int  # inner steps in it
    weight: float


Merge = tuple[Part, ...]


def merges_on(tape: Iterable[Mapping[str, Any]], skip: int = 0) -> list[Merge]:
    """The merges on a tape, without re-anchors, last rounds and the first `skip`."""
    parts: dict[tuple[Any, ...], Part] = {}
    found: list[Merge] = []
    for row in tape:
        if row["event"] == "contribution" and row["verdict"] == "accepted":
            part = Part(str(row["learner"]), row["steps"], row["weight"])
            parts[row["epoch"], row["round"], part.learner] = part
        elif row["event"] == "merge" and not (row["reanchor"] or row["last"]):
            names = [(row["epoch"], row["round"], str(learner)) for learner in row["contributors"]]
            found.append(tuple(parts[name] for name in names if parts[name].weight > 0))
    return [merge for merge in found[skip:] if merge]


def share_of(merges: Sequence[Merge], learner: str) -> float:
    """The learner's mean share of a merge's weight; 0 where it did not contribute."""
    shares = [
        sum(contribution.weight for contribution in merge if contribution.learner == learner)
        / sum(o.weight for o in merge)
        for merge in merges
    ]
    return sum(shares) / len(shares)


def merge_drawn(
    merge: Merge,
    gradients: Mapping[str, Sequence[Gradients]],
    rule: MergeRule,
    averaged: frozenset[str],
) -> Tensor:
    """`[elements]`: the result of this merge for one draw.

    Args:
        gradients: for each learner its outer gradient after 1, 2, ... steps.
    """
    chosen = [gradients[contribution.learner][contribution.steps - 1] for contribution in merge]
    merged, *_ = merge_fragment(
        chosen, [contribution.weight for contribution in merge], rule, averaged
    )
    return torch.cat([computed(merged[name]).flatten() for name in sorted(merged)])


# --- Comparing merges of two kinds of runs --------------------------------------------------------


class Moments:
    """Mean and squared length of merges, for each draw from the same parameters.

    Few draws leave noise in a mean, and its square would look like a bias. So products of means are
    taken between different draws only, whose noise is independent.
    """

    def __init__(self) -> None:
        self.means: list[Tensor] = []
        self.squares: list[float] = []

    def add(self, merged: Sequence[Tensor]) -> None:
        """Add all merges of the next draw."""
        self.means.append(torch.stack(list(merged)).mean(dim=0))
        self.squares.append(sum(float(tensor.square().sum()) for tensor in merged) / len(merged))

    def product(self, other: Moments) -> float:
        """Inner product of the two expected merges."""
        count = len(self.means)
        ours = torch.stack(self.means).double()
        theirs = torch.stack(other.means).double()
        table = ours @ theirs.T
        return float((table.sum() - table.diagonal().sum()) / (count * (count - 1)))

    @property
    def square(self) -> float:
        """Expected squared length of a merge."""
        return sum(self.squares) / len(self.squares)


@dataclass(frozen=True, slots=True)
class Moved:
    """Merges of one kind beside those of the reference; lengths are in units of its mean merge.

    Args:
        length: of the mean merge.
        cosine: between the two mean merges.
        bias: length of the difference between them.
        spread: root mean square distance of a merge from the mean of its kind.
    """

    length: float
    cosine: float
    bias: float
    spread: float


def compare(kinds: Sequence[Moments], references: Sequence[Moments]) -> Moved:
    """One kind beside the reference, over all parameters from which both were drawn.

    Raises:
        ValueError: there are too few draws to tell the reference's mean from noise.
    """
    own = sum(kind.product(kind) for kind in kinds)
    reference = sum(reference.product(reference) for reference in references)
    both = sum(a.product(b) for a, b in zip(kinds, references, strict=True))
    if min(own, reference) <= 0:
        raise ValueError("draws is too small: the mean merge is lost in noise; draw more")
    noise = max(0.0, sum(kind.square for kind in kinds) - own)
    apart = max(0.0, own + reference - 2 * both)
    return Moved(
        length=(own / reference) ** 0.5,
        cosine=both / (own * reference) ** 0.5,
        bias=(apart / reference) ** 0.5,
        spread=(noise / reference) ** 0.5,
    )


def measure_moves(
    values: Mapping[str, Any],
    checkpoints: Sequence[Path],
    kinds: Mapping[Hashable, Sequence[Merge]],
    reference: Hashable,
    *,
    draws: int,
    samples: int,
) -> dict[Hashable, Moved]:
    """Compares the merges of each kind with those of the reference.

    Args:
        values: configuration of the run that the checkpoints are of; all kinds get its merge rule.
        checkpoints: of its syncer, from whose parameters gradients are drawn.
        kinds: merges as `merges_on` finds them; `reference` is one of the kinds.
        draws: of every learner's outer gradients, from each checkpoint.
        samples: number of merges that stand for all of a kind.

    Raises:
        ValueError: there are too few draws to tell the reference's mean from noise.
    """
    rule = resolve("merge", values["algorithm"]["merge"], MERGE_RULES)
    chosen = {
        kind: merges if len(merges) <= samples else Random(0).sample(merges, samples)
        for kind, merges in kinds.items()
    }
    most = max(
        contribution.steps
        for merges in chosen.values()
        for merge in merges
        for contribution in merge
    )
    moments: dict[Hashable, list[Moments]] = {kind: [] for kind in kinds}
    for path in checkpoints:
        checkpoint = read_checkpoint(path)
        names = itertools.chain(*checkpoint.layout.fragments)
        theta = join_rows(checkpoint.parameters, names)
        averaged = frozenset(split_name(name)[0] for name in checkpoint.layout.averaged)
        drawn = {
            str(learner): draw_gradients(values, theta, learner, draws=draws, most=most)
            for learner in range(values["learners"])
        }
        for kind, merges in chosen.items():
            moments[kind].append(Moments())
            for number in range(draws):
                own = {learner: found[number] for learner, found in drawn.items()}
                moments[kind][-1].add([merge_drawn(merge, own, rule, averaged) for merge in merges])
    return {kind: compare(found, moments[reference]) for kind, found in moments.items()}


if __name__ == "__main__":
    main()
