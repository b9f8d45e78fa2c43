"""Writes docs/configuration.md from conf/ and the code, so that the page cannot be out of date.

python scripts/configuration_reference.py [--check]

It lists every key with its default and its meaning, and every choice of every group. A setting's
meaning is the help of its field. A task's keys are the arguments of its classes: their meaning is
the comment in the task's file, else their entry in configuration_meanings.yaml or in their class.
"""

from __future__ import annotations

import argparse
import inspect
import re
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from configuration_classes import Key, keys_behind
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.composing import compose
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.network import LINK_SETTINGS, Link
from dd_lightning.experiment.settings.permissions import SETTINGS
from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.experiment.settings.syncer_settings import ALIASES, OPEN
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.fields import Derived, Field, fields_of
from dd_lightning.settings.nested import is_below, value_at

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "configuration.md"
SECTIONS = {  # the title for each choice whose keys are listed
    "config": "The run",
    "algorithm/auto": "The algorithm",
    "algorithm/data_parallel": "The data-parallel baseline",
    "network/none": "The emulated network",
    "chaos/none": "Faults",
    "chaos/poisson": "Random faults",
    "launcher/local": "The launcher",
    "launcher/slurm": "Slurm",
    "launcher/ray": "Ray",
    "launcher/sites": "Sites",
    "learner/single": "Learners",
    "simulate/default": "Simulation",
    "trainer/default": "The Trainer",
    "timeouts/default": "Timeouts",
}
GROUPS = {name.partition("/")[0] for name in SECTIONS}
BESIDE = {  # a choice that lists only the keys in which it differs from this one
    "algorithm/data_parallel": "algorithm/diloco",
    **{f"launcher/{name}": "launcher/local" for name in ("slurm", "ray", "sites")},
}
OF_SYNCER_ALONE = ("shard", "other_shards", "planned")  # which a launch derives
MEANINGS = Path(__file__).with_name("configuration_meanings.yaml")
HEAD = """# Settings

Give a setting as `key=value` after `dd-lightning launch`, or before the script of
`dd-lightning run`, as in `checkpoint.every_s=300`. A [group](#choices-of-the-groups) chooses many
settings at once, as in `network=us_eu`. The default choices are {defaults}.
`dd-lightning launch --cfg job` prints all settings that a run would take.

[Tune a run](tuning.md) says which ones matter most, and the strategy's own arguments are in the
[API reference](api.md). A key is explained where it first appears.
`scripts/configuration_reference.py` generates this page.
"""
FAMILIES = {  # of files whose common keys are listed once
    "launchers for clusters": ("launcher/slurm", "launcher/ray"),
    "pretraining tasks": ("task/causal_lm", "task/classifier", "task/clip", "task/vlm"),
    "small tasks": ("task/text", "task/vision", "task/vision_language"),
}
NOT_KEYS = ("defaults", "hydra")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only say whether it is up to date")
    arguments = parser.parse_args()
    text = configuration_reference(ROOT / "conf")
    if arguments.check:
        same = PAGE.exists() and PAGE.read_text() == text
        print("up to date" if same else f"{PAGE.name} differs: run this script without --check")
        return 0 if same else 1
    PAGE.write_text(text)
    print(f"{PAGE}: {text.count(chr(10))} lines")
    return 0


# --- The page -------------------------------------------------------------------------------------


def configuration_reference(conf: Path) -> str:
    """The page as Markdown, from the folder with `config.yaml` and the groups."""
    groups = yaml.safe_load((conf / "config.yaml").read_text())["defaults"]
    chosen = [pair for one in groups if isinstance(one, dict) for pair in one.items()]
    chosen = [(group, one) for group, one in chosen if "hydra/" not in group]
    defaults = [f"`{group}={one}`" for group, one in chosen if one not in (None, "default")]
    parts = [HEAD.format(defaults=", ".join(defaults))]
    tasks = {
        f"task/{path.stem}": [replace(key, name=f"task.{key.name}") for key in keys_of(path)]
        for path in sorted((conf / "task").glob("*.yaml"))
    }
    keys = {name: keys_of_choice(name) for name in SECTIONS} | tasks
    family_of = {name: family for family, names in FAMILIES.items() for name in names}
    common = {
        family: [key for key in keys[first] if all(key in keys[name] for name in others)]
        for family, (first, *others) in FAMILIES.items()
    }
    told: set[tuple[str, str]] = set()
    for name, own in keys.items():
        about = _about(conf, name)
        if family := family_of.get(name):
            if name == FAMILIES[family][0]:
                members = ", ".join(f"`{one.replace('/', '=')}`" for one in FAMILIES[family])
                parts.append(_section(f"All {family}", f"{members}:", common[family], told))
            own = [key for key in own if key not in common[family]]
            about += f" [More keys](#all-{family.replace(' ', '-')})."
        parts.append(_section(_title(name), about, own, told))
    about = "Add these with a plus, as `+task.module.optimizer.final_ratio=0`."
    parts.append(_section("Keys that no file sets", about, [*_unlisted(), *_unset(tasks)], told))
    about = (
        "A syncer that you start yourself takes these keys, `algorithm.*` and `timeouts.*`, on its "
        "command line or in the file of `--config`. "
        "`launch` and `run` take them by the same names, except `shard`, `other_shards` and "
        "`planned`. In an experiment's file they stand below `syncer:`."
    )
    syncer = [
        _key(name, field, field.default)
        for name, field in fields_of(SyncerConfig).items()
        if name in ("learners", "seed", *OPEN, *OF_SYNCER_ALONE)
    ]
    for index, key in enumerate(syncer):
        if ALIASES.get(key.name, key.name) != key.name:
            meaning = f"This is the syncer's name for `{ALIASES[key.name]}`."
            syncer[index] = replace(key, meaning=meaning)
    parts.append(_section("dd-lightning syncer", about, syncer, told))
    parts.append("## Choices of the groups\n")
    for group in sorted({path.parent for path in conf.glob("*/*.yaml")}):
        if [path.stem for path in group.glob("*.yaml")] == ["default"]:
            continue
        rows, listed = [], []
        for path in sorted(group.glob("*.yaml")):
            if f"{group.name}/{path.stem}" in keys:
                anchor = _title(f"{group.name}/{path.stem}").lower().replace(" ", "-")
                listed.append(f"[`{path.stem}`](#{anchor})")
            else:
                rows.append(f"- `{path.stem}`: {_choice(path)}")
        rows += [f"- Described above: {', '.join(listed)}"] if listed else []
        parts.append("\n".join([f"### {group.name}\n", *rows]) + "\n")
    page = "\n".join(parts).rstrip() + "\n"
    return re.sub(r"\bdocs/([\w/]+\.md)", r"[\1](\1)", page)


def _title(name: str) -> str:
    return SECTIONS.get(name, name.replace("task/", "The task "))


def _about(conf: Path, name: str) -> str:
    """Return the sentences above a section: its file's, or where that says nothing, its class's."""
    group, _, choice = name.partition("/")
    if choice not in ("", "default"):
        return _head_comment(conf / f"{name}.yaml")
    return " ".join(str(inspect.getdoc(SETTINGS[group].section if choice else Experiment)).split())


def keys_of_choice(name: str) -> list[Key]:
    """Return the settings of a group under one choice, or for "config" those outside the groups."""
    group, _, choice = name.partition("/")
    values = _composed(name)
    others = _composed(BESIDE[name]) if name in BESIDE else {}
    keys = []
    for key, field in SETTINGS.items():
        is_here = is_below(key, [group]) if choice else not is_below(key, GROUPS)
        is_leaf = key == "syncer" or not (field.section or key in ("task", "logger"))
        if is_here and is_leaf and not field.mark(Derived) and _has(values, key):
            is_same = _has(others, key) and value_at(others, key) == value_at(values, key)
            keys += [] if is_same else [_key(key, field, value_at(values, key))]
    return keys


@cache
def _composed(name: str) -> Any:
    config = compose([name.replace("/", "=")] if "/" in name else [])
    return OmegaConf.to_container(config)


def _has(values: Any, key: str) -> bool:
    parent, _, name = key.rpartition(".")
    return name in ((value_at(values, parent) if parent else values) or ())


def _key(name: str, field: Field, value: Any) -> Key:
    if isinstance(value, str):
        written = re.sub(r"\$\{oc\.decode:'(\d+)'\}", r"\1", value) or '""'
    else:
        written = yaml.safe_dump([value], default_flow_style=True, width=1000).strip()[1:-1]
    return Key(name, written, field.help)


def _unlisted() -> list[Key]:
    """Return the settings of a link and of a study, which a run has only if they are given."""
    fields = {f"network.links.PAIR.{name}": fields_of(Link)[name] for name in LINK_SETTINGS}
    fields |= {f"study.{name}": field for name, field in fields_of(StudyPlan).items()}
    return [
        _key(name, field, "???" if field.is_required else field.default)
        for name, field in fields.items()
    ]


def _reworded(key: Key) -> Key:
    return Key(key.name, key.default, written_meanings().get(key.name, key.meaning))


@cache
def written_meanings() -> dict[str, str]:
    """Return the descriptions of keys that have no line in conf/ to stand beside."""
    return yaml.safe_load(MEANINGS.read_text())


def _unset(keys: dict[str, list[Key]]) -> list[Key]:
    """What the classes behind the files take, and the files leave at its default."""
    users: dict[Key, list[str]] = {}
    for file, own in keys.items():
        if file == "task/text_moe":
            own = [*keys["task/text"], *own]
        given = {key.name: key.default for key in own}
        given |= {
            f"{key.name}.{inner}": ""
            for key in own
            for inner in re.findall(r"(\w+): ", key.default)
        }
        for key in keys_behind(file, given):
            if not any(f"{name}.".startswith(f"{key.name}.") for name in given):
                users.setdefault(_reworded(key), []).extend(re.findall(r"^task/(.*)", file))
    found = []
    for key, tasks in users.items():
        is_of_some = tasks and key.meaning and ".optimizer." not in key.name
        only = f" (Tasks: {', '.join(tasks)}.)" if is_of_some else ""
        found.append(Key(key.name, key.default, key.meaning + only))
    return sorted(found, key=lambda key: key.name)


def _section(title: str, about: str, keys: list[Key], told: set[tuple[str, str]]) -> str:
    """A table of the keys whose explanation is not in `told` yet, and a line of the others."""
    rows = [f"## {title}\n\n{about}\n", "| key | default | meaning |", "|---|---|---|"]
    plain = []
    for key in keys:
        if key.meaning and (key.name, key.meaning) not in told:
            told.add((key.name, key.meaning))
            rows.append(f"| `{key.name}` | `{_cell(key.default)}` | {_cell(key.meaning)} |")
        else:
            plain.append(f"`{key.name}={key.default}`")
    if plain:
        rows.append(f"\nFurther defaults: {', '.join(plain)}.")
    return "\n".join(rows) + "\n"


def _choice(path: Path) -> str:
    """What a choice is, without the command that only names it."""
    about, command = _head_comment(path), f"dd-lightning launch {path.parent.name}={path.stem} "
    if about.startswith(command):
        about = about.removeprefix(command).strip()
        if "study" in yaml.safe_load(path.read_text()):
            about = re.split(r"(?<=[.?]) (?=[A-Z])", about)[0]  # docs/results describes a study
        return re.sub(r"^(\S+=\S+(?: \S+=\S+)*)", r"Needs `\1`.", about)
    return about


def _head_comment(path: Path) -> str:
    """The comment at the top of a file, as one line."""
    comments = []
    for line in path.read_text().splitlines():
        if not line.startswith("#"):
            break
        if "@package" not in line:
            comments.append(line.lstrip("# ").strip())
    return " ".join(comments)


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


# --- Keys of a YAML file, with their comments -----------------------------------------------------


def keys_of(path: Path) -> list[Key]:
    """Every setting of a YAML file, in its order."""
    text = path.read_text()
    root = yaml.compose(text)
    return list(_leaves(root, text.splitlines(), "")) if root is not None else []


def _leaves(node: yaml.MappingNode, lines: list[str], prefix: str) -> Iterator[Key]:
    for key, value in node.value:
        name = prefix + key.value
        if not prefix and key.value in NOT_KEYS:
            continue
        if isinstance(value, yaml.MappingNode) and value.value and not value.flow_style:
            yield from _leaves(value, lines, f"{name}.")
            continue
        yield Key(name, _default(value, lines), _comment(key.start_mark, value.end_mark, lines))


def _default(node: yaml.Node, lines: list[str]) -> str:
    """The value as it is written, without comments, in one line."""
    start, end = node.start_mark, node.end_mark
    if start.line == end.line:
        return lines[start.line][start.column : end.column].strip()
    last = lines[end.line][: end.column] if end.line < len(lines) else ""
    taken = [lines[start.line][start.column :], *lines[start.line + 1 : end.line], last]
    return " ".join(_without_comment(line).strip() for line in taken).strip()


def _comment(start: yaml.Mark, end: yaml.Mark, lines: list[str]) -> str:
    """The comment beside a key and its value, which may go on below; else the one above."""
    line = start.line
    last = end.line if end.line < len(lines) and end.column else max(line, end.line - 1)
    comments = [_after_hash(lines[index]) for index in range(line, last + 1)]
    below = last + 1
    while below < len(lines) and re.match(r"\s{12,}#", lines[below]):  # indented far: it goes on
        comments.append(_after_hash(lines[below]))
        below += 1
    if not any(comments):
        above = line - 1
        while above > 0 and lines[above].startswith(" " * start.column + "#"):
            comments.insert(0, _after_hash(lines[above]))
            above -= 1
    return " ".join(part for part in comments if part)


def _after_hash(line: str) -> str:
    found = re.search(r"(?:^|\s)#\s*(.*)$", line)
    return found.group(1).strip() if found else ""


def _without_comment(line: str) -> str:
    return re.sub(r"(?:^|\s)#.*$", "", line)


if __name__ == "__main__":
    sys.exit(main())
