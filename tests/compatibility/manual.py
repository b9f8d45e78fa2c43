"""Extracts what the README and docs/ show to users, and so promise.

    RELEASE_VENV/bin/python tests/compatibility/manual.py RELEASE_CHECKOUT

This writes `manual.json`. Not all that looks like a name or a setting is one, so it keeps only what
works in that release, and prints the rest. `promises.py` says what an entry of each kind means.
"""

import ast
import importlib
import json
import re
import shlex
import sys
import zlib
from pathlib import Path

NAME = r"dd_lightning(?:\.\w+)+"
SETTING = r"\+?[a-z_]+(?:\.\w+)*=.+"
SCRIPT = r"scripts/[\w/]+\.py"
CONTEXTS = {  # the choices to which a section of configuration.md applies; else the defaults
    "The data-parallel baseline": "algorithm=data_parallel",
    "Random faults": "chaos=poisson",
    "All launchers for clusters": "launcher=slurm",
    "Slurm": "launcher=slurm",
    "Ray": "launcher=ray",
    "Sites": "launcher=sites",
    "All pretraining tasks": "task=causal_lm",
}
INTERNAL = "architecture.md"


def pages(root):
    """Return the text of each page by its path, without what readers do not see."""
    files = [root / "README.md", *sorted(root.glob("docs/**/*.md"))]
    return {
        str(file.relative_to(root)): re.sub(r"<!--.*?-->", "", file.read_text(), flags=re.S)
        for file in files
        if file.name != INTERNAL
    }


def sections(text, level):
    parts = re.split(rf"^#{{{level}}} (.*)\n", text, flags=re.M)
    return zip(parts[1::2], parts[2::2], strict=True)


def blocks(text, languages):
    return re.findall(rf"^ *```(?:{languages})\n(.*?)^ *```", text, re.M | re.S)


def quoted(text):
    return re.findall(r"`([^`\n]+)`", text)


def rows(text):
    """Yield the first cell of each row of a table, and the rest of the row."""
    yield from re.findall(r"^\| (`.*?`) \|(.*)", text, re.M)


def programs(root):
    """Return the source of each example and of each block of Python, with the file that has it."""
    found = [
        (str(file.relative_to(root)), file.read_text())
        for file in sorted(root.glob("docs/examples/*.py"))
    ]
    return found + [
        (page, block) for page, text in pages(root).items() for block in blocks(text, "python")
    ]


def digest(source):
    """Return a checksum that comments and layout do not change."""
    return f"{zlib.crc32(''.join(re.sub('#.*', '', source).split()).encode()):08x}"


def parameters(signature):
    """Return them as `a b= * c= **others`, where `=` marks a default."""
    given = ast.parse(f"def {signature}: ...").body[0].args
    required = len(given.args) - len(given.defaults)
    words = [argument.arg + "=" * (index >= required) for index, argument in enumerate(given.args)]
    if given.vararg or given.kwonlyargs:
        words.append(f"*{given.vararg.arg if given.vararg else ''}")
    for argument, default in zip(given.kwonlyargs, given.kw_defaults, strict=True):
        words.append(argument.arg + "=" * (default is not None))
    return " ".join(words + ([f"**{given.kwarg.arg}"] if given.kwarg else []))


def names(root):
    texts = pages(root)
    everything = "\n".join([*texts.values(), *(source for _, source in programs(root))])
    found = dict.fromkeys(re.findall(NAME, everything), "")
    imports = re.findall(r"from (dd_lightning\S*) import ([\w, ]+)", everything)
    found |= {
        f"{module}.{name.strip()}": "" for module, all_ in imports for name in all_.split(",")
    }
    members = re.findall(r"\blearner\.(\w+)\(", everything)
    found |= {f"dd_lightning.Learner.{member}": "" for member in members}
    for _, section in sections(texts["docs/api.md"], 2):
        for package in re.findall(r"Import (?:these names|this name) from `(.*?)`", section):
            for title, entry in sections(section, "3,4"):
                name = title.strip("`")
                shown = re.match(rf"\s*```py\n({name.split('.')[-1]}\(.*?)\n```", entry, re.S)
                found[f"{package}.{name}"] = f"({parameters(shown[1])})" if shown else ""
                if name == "Adapter":  # Its table says which methods of the Learner to call.
                    calls = quoted(entry.partition("| when |")[2].partition("\n\n")[0])
                    found = {f"dd_lightning.Learner.{call}": "" for call in calls} | found
    return [name + signature for name, signature in sorted(found.items())]


def command_lines(root):
    """Yield the words behind `dd-lightning` of each command that a page prints."""
    for text in pages(root).values():
        lines = "".join(blocks(text, "bash|sh")).replace("\\\n", " ").splitlines()
        for line in (*lines, *quoted(text)):
            if found := re.search(r"(?:^|[ /])dd-lightning ([a-z].*)", line):
                yield shlex.split(found[1], comments=True)


def flags(root):
    found = set()
    for command, section in sections(pages(root)["docs/commands.md"], "2,3"):
        cells = [cell for cell, _ in rows(section)]
        cells += re.findall(r"^  (-\S+)", section, re.M)
        shown = re.findall(r"(?<![\w-])--?[a-z][\w-]*", " ".join(cells))
        found |= {command, *(f"{command} {flag}" for flag in shown)}
    return sorted(found)


def choices(root):
    groups = pages(root)["docs/configuration.md"].partition("## Choices of the groups")[2]
    found = []
    for group, section in sections(groups, 3):
        listed = re.findall(r"^- `(\w+)`", section, re.M) + re.findall(r"\[`(\w+)`\]\(#", section)
        found += [f"{group}={choice}" for choice in sorted(listed)]
    return found


def keys(root):
    """Yield each key of configuration.md with its section's title, its default and its meaning."""
    for title, section in sections(pages(root)["docs/configuration.md"], 2):
        for cell, rest in rows(section):
            default, _, meaning = rest.partition(" | ")
            yield title, cell.strip("`"), default.strip(" `"), meaning
        for further in re.findall(r"^Further defaults: (.*)", section, re.M):
            for key, _, default in (word.partition("=") for word in quoted(further)):
                yield title, key, default, ""


def settings(root):
    found = []
    for title, key, default, meaning in keys(root):
        if title == "Keys that no file sets":
            value = "1" if default == "???" else default
            found.append(shlex.join([f"+{key.replace('PAIR', 'default')}={value}"]))
        elif title != "dd-lightning syncer":
            task = title.replace("The task ", "task=") if title.startswith("The task ") else ""
            context = CONTEXTS.get(title, task).split()
            found.append(" ".join([*context, key]))
            if key.startswith("algorithm.") and not context:
                values = [word for word in quoted(meaning) if re.fullmatch(r"[a-z]\w+", word)]
                found += [f"{key}={value}" for value in values]
    lines = [words[1:] for words in command_lines(root) if words[0] == "launch"]
    for page, text in pages(root).items():
        if page != "docs/configuration.md":
            lines += [[word] for word in quoted(text) if re.fullmatch(r"\+?\w+\.[\w.]+=\S+", word)]
    for words in lines:  # Addresses are left out, since a check of the settings may try them.
        given = [word for word in words if re.fullmatch(SETTING, word) and "://" not in word]
        found.append(shlex.join(word for word in given if not word.startswith("hydra.")))
    return [line for line in dict.fromkeys(found) if line]


def extract(root):
    from dd_lightning.records.tape import FIELDS

    everything = "\n".join(pages(root).values())
    return {
        "name": names(root),
        "flag": flags(root),
        "choice": choices(root),
        "setting": settings(root),
        "syncer_setting": [key for title, key, *_ in keys(root) if title == "dd-lightning syncer"],
        "variable": sorted(set(re.findall(r"\bDD_[A-Z_]+", everything))),
        "event": [" ".join([event, *fields]) for event, fields in FIELDS.items()],
        "script": sorted(set(re.findall(SCRIPT, everything))),
        "program": [f"{file} {digest(source)}" for file, source in programs(root)],
    }


def main(checkout):
    importlib.import_module("dd_lightning")  # The release's, before this clone's could hide it.
    sys.path.append(str(Path(__file__).absolute().parents[2]))
    from tests.compatibility import promises

    promises.ROOT = Path(checkout)
    kept = {}
    for kind, entries in extract(promises.ROOT).items():
        faults = {entry: promises.fault_of(kind, entry) for entry in entries}
        kept[kind] = [entry for entry in faults if not faults[entry]]
        for entry in filter(faults.get, faults):
            print(f"left out: {kind} {entry}: {faults[entry]}")
    Path(__file__).with_suffix(".json").write_text(json.dumps(kept, indent=0) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
