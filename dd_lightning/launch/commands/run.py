"""Train with your own script, started once for each learner.

This starts a syncer and the copies of the script, here or on a cluster, shows their progress, and
ends them all on Ctrl-C. The script needs strategy="decoupled_diloco" (Lightning, Fabric), the
callback for Hugging Face's Trainer, or a dd_lightning.Learner.

Example:
  dd-lightning run --learners 4 algorithm.sync_every=48 train.py --lr 3e-4
"""

from __future__ import annotations

import argparse
import itertools
import re
from collections.abc import Sequence

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import SettingError
from dd_lightning.host.cores import usable_cores
from dd_lightning.lab.commands.shared_flags import folder_setting, sites_setting
from dd_lightning.launch.commands import launch
from dd_lightning.launch.jobs.devices import visible_gpus
from dd_lightning.settings.overrides import quoted

SETTING = re.compile(r"^[~+]*\w[\w./@-]*=")  # of the launcher, before the script
EXAMPLE = "dd-lightning run --learners 2 train.py"


def main(argv: list[str]) -> None:
    """Run it; SystemExit unless all went well, as `dd-lightning launch`."""
    launch.main(to_overrides(argv))


def to_overrides(argv: Sequence[str]) -> list[str]:
    """What `dd-lightning launch` is given for this command line."""
    parser = OneLineParser(prog="dd-lightning run", description=__doc__, usage=(
        "dd-lightning run [--learners N] [--network NAME] [--chaos NAME] [--launcher NAME] "
        "[--sites FILE|NAMES] [--folder DIR] [--config-dir DIR] [--details] [KEY=VALUE ...] "
        "SCRIPT|-m MODULE [ARGUMENTS ...]"
    ))  # fmt: skip
    parser.add_argument("--learners", type=int, help="Start this many learners (default: 2).")
    parser.add_argument(
        "--network",
        metavar="NAME",
        help="Emulate this network's latency and bandwidth, such as three_continents.",
    )
    parser.add_argument("--chaos", metavar="NAME", help="Inject a fault, such as kill_learner.")
    parser.add_argument(
        "--launcher",
        metavar="NAME",
        help="Submit the learners to slurm or ray (default: run them on this machine).",
    )
    parser.add_argument(
        "--sites",
        metavar="FILE|NAMES",
        help="Train on machines that share no disk. Give a YAML file of sites, or names as "
        "in tokyo,paris.",
    )
    parser.add_argument(
        "--folder",
        metavar="DIR",
        help="Write the run's checkpoints, logs and report here (default: outputs/DATE/TIME).",
    )
    parser.add_argument(
        "--config-dir",
        metavar="DIR",
        help="Also look in this folder for Hydra configs, such as your own network/NAME.yaml.",
    )
    parser.add_argument(
        "--details", action="store_true", help="Show all columns of the live table."
    )
    parser.add_argument(
        "rest",
        nargs=argparse.REMAINDER,
        metavar="SCRIPT ...",
        help="Give any settings of `dd-lightning launch`, and then the script with its own "
        "arguments.",
    )
    parser.add_argument("-m", dest="module", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    end = _end_of_flags(argv)  # argparse would refuse a script's `--l` as ambiguous
    given = parser.parse_args(argv[: end + 1])
    rest = [*(given.rest if given.module is None else ["-m", *given.module]), *argv[end + 1 :]]
    settings = list(itertools.takewhile(SETTING.match, rest))
    if len(settings) == len(rest):
        raise SettingError(f"SCRIPT is missing; allowed: a Python program, as in `{EXAMPLE}`.")
    script, *arguments = rest[len(settings) :]
    for number, word in enumerate(arguments, start=1):
        if word != word.encode(errors="replace").decode():
            raise SettingError(
                f"argument {number} of the script is not UTF-8; allowed: text, since the run's "
                "config.yaml records it. Rename that file, or pass it in the environment."
            )
    overrides = [
        "task=script",
        f"task.script={quoted(script)}",
        f"task.arguments=[{','.join(map(quoted, arguments))}]",
    ]
    if given.sites is not None:
        given.launcher = given.launcher or "sites"
        overrides += [sites_setting(given.sites)]
    if given.learners is None and given.launcher != "sites" and "launcher=sites" not in settings:
        given.learners = 2
    overrides += [] if given.learners is None else [f"learners={given.learners}"]
    if given.launcher is None and given.learners is not None:
        ranks = max(1, given.learners, len(visible_gpus()))  # a script may start one for each GPU
        threads = max(1, usable_cores() // ranks)
        overrides += [f"launcher.threads_per_process={threads}"]
    if any(one.startswith("launcher.resume=") for one in settings):
        # the run's folder has them; only the script's arguments may change
        overrides = overrides[: 3 if arguments else 2]
    for name in ("network", "chaos", "launcher"):
        value = getattr(given, name)
        overrides += [] if value is None else [f"{name}={value}"]
    if given.folder is not None:
        overrides += [folder_setting(given.folder)]
    own = [] if given.config_dir is None else ["--config-dir", given.config_dir]
    return own + overrides + settings + ["--details"] * given.details


def _end_of_flags(argv: Sequence[str]) -> int:
    """Return the index of the first word that is neither one of our flags nor its value."""
    at = 0
    while at < len(argv) and argv[at].startswith("--"):
        at += 1 if "=" in argv[at] or "--details".startswith(argv[at]) else 2
    return at
