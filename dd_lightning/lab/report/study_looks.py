"""Gives each row of a study its colour, dashes and short name, which all figures share.

The colour and the marker say which method it is, and the dashes say the other settings.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from dd_lightning.lab.report.grouping import UNSET
from dd_lightning.lab.report.stored_settings import METHODS, is_condition, labelled, short
from dd_lightning.lab.report.study import Group, Study
from dd_lightning.lab.report.style import GREY, LINES

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DASHES = ("-", "--", ":", "-.", (0, (5, 1.5, 1, 1.5, 1, 1.5)))
USUAL_COLOURS = {"auto": 0, "decoupled": 0, "data_parallel": 1}  # in every study, as of `LINES`
UNITS = {"rtt_ms": "ms", "mbit_s": "Mbit/s"}  # which say by themselves what a number is
FAINTEST = 0.35  # of the lines of one colour, where they are more than the dashes


class Looks:
    """How the groups of one study are drawn.

    Attributes:
        method: the setting that has the colours, or None if nothing was swept.
    """

    def __init__(self, study: Study) -> None:
        self.study = study
        self.method = _method_setting(study)
        self._numbers: dict[str, int] = {}
        names = {
            self.method_of(group): str(group.settings.get(self.method or ""))
            for group in study.groups
        }
        if self.method in METHODS:
            for name, value in names.items():
                if value in USUAL_COLOURS and USUAL_COLOURS[value] not in self._numbers.values():
                    self._numbers[name] = USUAL_COLOURS[value]
        taken = set(self._numbers.values())
        free = (number for number in itertools.count() if number not in taken)
        self._numbers |= {name: next(free) for name in names if name not in self._numbers}

    def method_of(self, group: Group) -> str:
        """Return the name of the group's colour."""
        return self.label(group, [self.method] if self.method else [])

    def label(self, group: Group, settings: Sequence[str]) -> str:
        """Return the group's values of these settings, as `DDP, 200 ms`."""
        words = []
        for name in settings:
            value = group.settings[name]
            unit = UNITS.get(short(name))
            if unit and isinstance(value, int | float):
                words.append(f"{value:g} {unit}")
            elif value != UNSET or not group.is_stored:
                words.append(
                    labelled(self.study.title_of_setting(name), self.study.label_of(value, name))
                )
        return ", ".join(words)

    def further_settings(self, known: Iterable[str | None]) -> list[str]:
        """Return the fewest further settings that tell all groups apart, beside the `known` ones.

        A setting that merely goes with others, as a length that only the baseline has, is left out.
        """
        groups = self.study.groups

        def count(settings: Sequence[str]) -> int:
            return len({repr([group.settings[name] for name in settings]) for group in groups})

        known_names = [name for name in dict.fromkeys(known) if name]
        further = [name for name in groups[0].settings if name not in known_names]
        for name in further[::-1]:
            others = [other for other in further if other != name]
            if count([*known_names, *others]) == count([*known_names, *further]):
                further = others
        return further

    def colour(self, group: Group) -> dict[str, Any]:
        """Return matplotlib's `color` and `marker` for the group's method."""
        turn, number = divmod(self._numbers[self.method_of(group)], len(LINES))
        return {"color": LINES[number][0], "marker": LINES[(number + turn) % len(LINES)][1]}

    def dashes(self, group: Group, settings: Sequence[str]) -> dict[str, Any]:
        """Return matplotlib's `linestyle` and `alpha` for the group's values of these settings."""
        labels = list(dict.fromkeys(self.label(other, settings) for other in self.study.groups))
        number = labels.index(self.label(group, settings))
        alpha = 1.0
        if len(labels) > len(DASHES):
            alpha -= (1 - FAINTEST) * number / (len(labels) - 1)
        elif len(labels) == 1:  # The dashes are free for methods that are more than the colours.
            number = self._numbers[self.method_of(group)] // len(LINES)
        return {"linestyle": DASHES[number % len(DASHES)], "alpha": alpha}

    def colour_legend(self, groups: Iterable[Group]) -> dict[str, Any]:
        """Return a legend's entry for each method, by its label; none if the study has one."""
        from matplotlib.lines import Line2D

        entries = {
            self.method_of(group): Line2D([], [], **self.colour(group), **self.dashes(group, []))
            for group in groups
        }
        return entries if len(self._numbers) > 1 else {}

    def dashes_legend(self, groups: Iterable[Group], settings: Sequence[str]) -> dict[str, Any]:
        """Return a legend's entry for each kind of dashes; none if there is only one."""
        from matplotlib.lines import Line2D

        entries = {
            self.label(group, settings): Line2D([], [], color=GREY, **self.dashes(group, settings))
            for group in groups
        }
        return entries if len(entries) > 1 else {}


def _method_setting(study: Study) -> str | None:
    """Return the setting that names the method. Without one, the lines get the colours."""
    settings = list(study.groups[0].settings)
    named = [
        name
        for name in settings
        if not is_condition(name)
        if all(isinstance(group.settings[name], str | dict) for group in study.groups)
    ]
    methods = [name for name in METHODS if name in settings]
    return next(filter(None, [*methods, *named, study.split_by, study.x]), None)


def legend_above(figure: Figure, entries: dict[str, Any]) -> None:
    """Put a legend above all panels, in as many columns as fit the figure's width."""
    if entries:
        column_inches = 0.9 + 0.1 * max(map(len, entries))
        max_columns = max(1, int(figure.get_figwidth() / column_inches))
        is_one_row = sum(0.9 + 0.1 * len(label) for label in entries) <= figure.get_figwidth()
        columns = len(entries) if is_one_row else max_columns
        place = {"loc": "outside upper center", "handlelength": 2.6}
        figure.legend(entries.values(), entries, ncols=columns, **place)
