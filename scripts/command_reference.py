"""Makes docs/commands.md from the commands' own help. `generate_docs.py` calls this.

The page is made from the parsers, since argparse's layout differs between versions of Python.
"""

from __future__ import annotations

import argparse
import contextlib
import html
import io
import re
import textwrap
from collections.abc import Iterator
from unittest import mock

from dd_lightning import cli

INTRODUCTION = """\
# Commands

<!-- scripts/generate_docs.py writes this page. Edit the commands' help instead. -->

This page has the text of `dd-lightning COMMAND --help` for every command.
[Settings](configuration.md) lists what you can give as `KEY=VALUE`, and
[another page](reference/environment.md) has the exit codes and environment variables."""
CHOICES = "groups and their choices:"  # ends the help of `launch`; configuration.md has them


def commands_page() -> str:
    blocks = [INTRODUCTION]
    for title, names in cli.GROUPS.items():
        rows = [f"- [`{name}`](#{name}): {cli.COMMANDS[name][1]}" for name in names]
        blocks += [f"**{title}**", "\n".join(rows)]
    for names in cli.GROUPS.values():
        for name in names:
            blocks += [f"## {name}", *describe_command(name)]
    return "\n\n".join(blocks) + "\n"


def describe_command(name: str) -> Iterator[str]:
    with (
        mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help,
        contextlib.redirect_stdout(io.StringIO()) as printed,
        contextlib.suppress(SystemExit),
    ):
        cli.main([name, "--help"])
    if print_help.called:
        parser = print_help.call_args.args[0]
        yield from describe_parser(parser)
        yield from paragraphs(parser.epilog or "")
    else:  # Hydra's commands print a text of their own
        yield from paragraphs(printed.getvalue().partition(CHOICES)[0])


def describe_parser(parser: argparse.ArgumentParser) -> Iterator[str]:
    yield from paragraphs(parser.description or "")
    rows_by_title: dict[str, list[str]] = {}
    for group in parser._action_groups:
        is_general = group in (parser._positionals, parser._optionals)
        title = "argument" if is_general else str(group.title)
        for action in group._group_actions:
            if isinstance(action, argparse._SubParsersAction):
                for subparser in action.choices.values():
                    yield f"### {subparser.prog.removeprefix('dd-lightning ')}"
                    yield from describe_parser(subparser)
            elif action.dest != "help" and action.help != argparse.SUPPRESS:
                meaning = escaped(str(action.help) % vars(action))
                rows_by_title.setdefault(title, []).append(f"| {spelling(action)} | {meaning} |")
    for title, rows in rows_by_title.items():
        yield "\n".join([f"| {title} | meaning |", "|---|---|", *rows])


def spelling(action: argparse.Action) -> str:
    """Return the ways to type an argument. They are listed, since a `|` would end the cell."""
    values = str(action.metavar or "|".join(action.choices or [action.dest.upper()])).split("|")
    if action.nargs == 0:
        values = [""]
    more = " ..." if action.nargs in ("*", "+") else ""
    flags = action.option_strings or [""]
    ways = [f"{flag} {value}{more}".strip() for flag in flags for value in values]
    return ", ".join(f"`{way}`" for way in ways)


def paragraphs(text: str) -> Iterator[str]:
    """Yield prose as it is, and whatever is laid out by indentation as a block of code."""
    for paragraph in filter(None, text.strip().split("\n\n")):
        first_line, _, rest = paragraph.partition("\n")
        if first_line.startswith("Example"):
            yield f"```sh\n{textwrap.dedent(rest)}\n```"
        elif first_line.startswith("usage:") or rest.startswith(" "):
            yield f"```text\n{paragraph}\n```"
        else:
            yield escaped(paragraph)


def escaped(text: str) -> str:
    """Keep Markdown from reading the text outside backticks as HTML."""
    parts = re.split(r"(`[^`]*`)", text)
    parts[::2] = [html.escape(part, quote=False) for part in parts[::2]]
    return "".join(parts)
