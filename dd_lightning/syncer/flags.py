"""The flags and the help of `dd-lightning syncer`."""

from __future__ import annotations

import argparse
import json
import textwrap
from pathlib import Path
from typing import NoReturn

from dd_lightning.errors import SettingError
from dd_lightning.files import local_path
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.fields import defaults_of


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """One line, like every other wrong setting; argparse would print its usage."""
        raise SettingError(f"{self.prog}: {message} (--help lists what is allowed)")


def _path(text: str) -> Path:
    try:
        return local_path("it", text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(error) from None


def _about_settings() -> str:
    defaults = [
        f"{name}={json.dumps(value)}".replace('"', "")
        for name, value in defaults_of(SyncerConfig).items()
    ]
    return textwrap.fill(
        "The settings are algorithm.*, timeouts.* and these, with their defaults: "
        f"{' '.join(defaults)}. docs/configuration.md explains them."
    )


def make_parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="dd-lightning syncer",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Start a syncer, to which learners connect. A syncer serves one run, and\n"
        "exits with it. Once it is ready, it prints its address as a line of JSON.\n\nExample:\n"
        "  dd-lightning syncer --run-dir runs/a --listen tcp://0.0.0.0:29400 --auto-resume \\\n"
        "      --key keys/syncer.key --allow keys/allowed.yaml learners=2",
        epilog=_about_settings(),
    )
    add = parser.add_argument
    add(
        "--listen",
        default="tcp://127.0.0.1:0",
        help="Accept learners at tcp://HOST:PORT. PORT+1 must be free too, and port 0 picks "
        "a free one (default: %(default)s).",
    )
    add(
        "--run-dir",
        "--folder",
        required=True,
        help="Write the checkpoints and the event log to this folder.",
    )
    add(
        "--config",
        type=_path,
        help="Read settings from this YAML file, whose keys are those of SyncerConfig.",
    )
    add(
        "--key",
        type=_path,
        metavar="FILE",
        help="Use this syncer.key from `dd-lightning keys new`, which learners on other machines "
        "need (default: your own key, which lets in only you).",
    )
    add(
        "--allow",
        type=_path,
        metavar="FILE|DIR",
        help="Admit only the learners and operators of this allow-list, such as keys/allowed.yaml.",
    )
    add(
        "--shard",
        metavar="K/N",
        help="Run as number K, counted from 0, of N syncers that share the model.",
    )
    add("--resume", action="store_true", help="Resume from the newest complete checkpoint.")
    add(
        "--auto-resume",
        action="store_true",
        help="Resume if the folder or the mirror holds a run, and otherwise start one. Use "
        "this under a scheduler.",
    )
    add(
        "--mirror",
        metavar="URL",
        help="Back up the checkpoints and the event log to this folder or URL, such as "
        "s3://BUCKET/RUN. A resume can restore them from there.",
    )
    add(
        "--from-learners",
        action="store_true",
        help="With --resume, recover the weights and settings from the running learners if "
        "no checkpoint is left.",
    )
    add("--metrics", metavar="HOST:PORT", help="Serve /metrics for Prometheus, and /healthz.")
    add(
        "--stay",
        action="store_true",
        help="Keep waiting for learners after all have left, until Ctrl-C or `dd-lightning stop`.",
    )
    add(
        "--cut",
        metavar="ID",
        help="With --resume, restore the run from this distributed checkpoint.",
    )
    add(
        "--logger",
        action="append",
        default=[],
        metavar="NAME[={...}]",
        help="Log to aim, tensorboard or wandb. Add settings as in 'aim={repo: DIR}', and "
        "repeat the option for more loggers.",
    )
    add("settings", nargs="*", help="Change settings, as in learners=4 algorithm.sync_every=48.")
    return parser
