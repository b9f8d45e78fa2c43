"""Make, add or revoke the key files that encrypt a run and say who may join it.

Example:
  dd-lightning keys new --learners berlin,oslo
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import zmq

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import SettingError
from dd_lightning.transport.keys import (
    ALLOWED_FILE,
    LEARNER,
    SYNCER_FILE,
    add_keys,
    fingerprint,
    key_file,
    load_dial_keys,
    new_keys,
    revoke_keys,
)

WHERE = f"""\
where the files go:
  {SYNCER_FILE}, {ALLOWED_FILE}   to the syncer's machine:
      dd-lightning syncer --key {SYNCER_FILE} --allow {ALLOWED_FILE} --listen tcp://0.0.0.0:29400
  learner-ID.key            to the machine of that learner alone:
      DD_KEY=learner-0.key python train.py    (or DecoupledDiLoCoStrategy(..., key="learner-0.key"))
  operator-NAME.key         to whoever runs `dd-lightning status`, `checkpoint` or `stop` (--key)

Copy them over a channel that you trust, such as scp: a learner recognizes its syncer by the public
key in its file. One user on one machine needs none of this: such a run is private anyway."""
IN_PROJECT = """\
These keys lie below the current folder. Git ignores them, but `COPY .` in a Dockerfile and uploads
of the folder may not: keep them outside your project, as with --dir ~/dd-keys."""


def main(argv: list[str]) -> int:
    """Make keys, or revoke some."""
    arguments = _parser().parse_args(argv)
    if arguments.action == "revoke":
        return _revoke(arguments)
    if not zmq.has("curve"):
        raise SettingError(
            "this pyzmq was built without CURVE, so it can make no keys; install one from PyPI: "
            "pip install --force-reinstall pyzmq"
        )
    folder, learners = arguments.dir, _learners(arguments.learners, arguments.learner) or ["0"]
    if arguments.action == "add":
        files = add_keys(folder, learners)
    else:
        files = new_keys(folder, learners, arguments.operator)
    public = load_dial_keys(key_file(folder, LEARNER, learners[0])).syncer
    if arguments.json:
        said = {"dir": str(folder), "files": [path.name for path in files]}
        print(json.dumps(said | {"learners": learners, "fingerprint": fingerprint(public)}))
        return 0
    for path in files:
        print(path)
    print(f"fingerprint of the syncer's key: {fingerprint(public)}")
    print(f"\n{WHERE}")
    if folder.resolve().is_relative_to(Path.cwd()):
        print(f"\n{IN_PROJECT}")
    return 0


def _revoke(arguments: argparse.Namespace) -> int:
    learners = _learners(arguments.learners, arguments.learner)
    if not learners:
        raise SettingError("keys revoke needs the ids of the learners, as in --learners 2,3.")
    files = revoke_keys(arguments.dir, learners)
    if arguments.json:
        said = {"dir": str(arguments.dir), "files": [path.name for path in files]}
        print(json.dumps(said | {"learners": learners}))
        return 0
    print(
        f"revoked in {', '.join(map(str, files))}: learner {', '.join(learners)}\n"
        "A syncer that reads this list puts them out within seconds, and no longer waits for them. "
        "If it has a copy (--allow), replace that.\n"
        "To let one in again, delete its key file and use `dd-lightning keys add`. "
        "A launcher then renews that site's file."
    )
    return 0


def _learners(listed: str | None, named: list[str]) -> list[str]:
    """Ids of `--learners 0,1,2` and each `--learner ID`."""
    ids = [part.strip() for part in (listed or "").split(",") if part.strip()] + named
    for learner in ids:
        if not 1 <= len(learner) <= 200 or not learner.isprintable():
            raise SettingError(
                f"--learner is {learner[:50]!r}; allowed: an id of 1 to 200 printable characters."
            )
    return ids


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(
        prog="dd-lightning keys",
        description=__doc__,
        epilog=WHERE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(dest="action", required=True, metavar="new | add | revoke")
    for name, about in (
        ("new", "Create the keys and the allow-list of a new run."),
        ("add", "Create keys for more learners, and add them to the allow-list."),
        ("revoke", "Remove learners from the allow-list. The run continues without them."),
    ):
        action = actions.add_parser(
            name,
            help=about,
            description=f"{about}\n\nExample:\n  dd-lightning keys {name} --learners berlin,oslo",
            epilog=WHERE,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        add = action.add_argument
        add(
            "--dir",
            type=Path,
            default=Path("keys"),
            help="Keep the key files in this folder (default: keys).",
        )
        add("--learners", metavar="ID,ID,...", help="List the learners' ids, as in 0,1,2.")
        add(
            "--learner",
            action="append",
            default=[],
            metavar="ID",
            help="Name one more learner, whose id may contain a comma. You can repeat this option.",
        )
        if name == "new":
            add(
                "--operator",
                default="operator",
                metavar="NAME",
                help="Name the operator, whose key can stop or roll back the run (default: "
                "%(default)s).",
            )
        add("--json", action="store_true", help="Print the result as one JSON object.")
    return parser
