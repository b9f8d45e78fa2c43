"""Runs scripts, command lines and simulations under an earlier release and under today's source.

    python tests/compatibility/compare.py COMMIT [--only scripts|commands|simulations]

It prints what differs, and exits with 1 if something fails today. A result that has merely changed
needs your judgement. Both sides use this Python's packages.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).absolute().parent
RUNNERS = {
    "scripts": "run_frozen.py",
    "commands": "run_commands.py",
    "simulations": "run_simulations.py",
}
PLACES = {"dd_lightning": "", "tasks": "tasks", "conf": "conf"}


def unpack(commit, folder):
    """Lay out that commit's source as its wheel would."""
    for part, place in PLACES.items():
        target = Path(folder, "dd_lightning", place)
        target.mkdir()
        packed = subprocess.check_output(
            ["git", "archive", f"{commit}:{part}"], cwd=HERE.parents[1]
        )
        subprocess.run(["tar", "-x", "-C", target], input=packed, check=True)


def outcomes(runner, source=""):
    command = [sys.executable, HERE / runner]
    environment = os.environ | {"PYTHONPATH": source}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True)
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    if done.returncode and not any(row["fault"] for row in rows):
        raise SystemExit(f"{runner} has ended with {done.returncode}, before it had tried all.")
    return rows


def difference(then, now):
    """Return what a maintainer should read about one script or command, or ""."""
    if now["fault"]:
        verdict = "fails in both" if then["fault"] else "BROKEN"
        return f"{verdict}: {now['script']}\n  {now['fault']}"
    if then["fault"]:
        return f"mended: {now['script']}"
    if then.get("result") != now.get("result"):
        return f"changed: {now['script']}\n  then: {then['result']}\n  now:  {now['result']}"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="of the earlier release")
    parser.add_argument("--only", choices=RUNNERS)
    given = parser.parse_args()
    has_faults = False
    with tempfile.TemporaryDirectory() as earlier:
        unpack(given.commit, earlier)
        for kind in [given.only] if given.only else RUNNERS:
            then, now = outcomes(RUNNERS[kind], earlier), outcomes(RUNNERS[kind])
            found = [difference(*pair) for pair in zip(then, now, strict=True)]
            total = f"{found.count('')} of {len(found)} {kind} are as before"
            print(*filter(None, found), total, sep="\n", flush=True)
            has_faults |= any(row["fault"] for row in now)
    return int(has_faults)


if __name__ == "__main__":
    sys.exit(main())
