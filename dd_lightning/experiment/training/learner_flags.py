"""Start one more learner of an experiment that `dd-lightning launch` has begun.

Set DD_SYNCER to the syncer's address or the run's folder. If the run has keys, also set DD_KEY.
The learner continues from its newest checkpoint, which it keeps beside the config file.

Example:
  DD_SYNCER=tcp://HOST:29400 dd-lightning learner runs/a/config.yaml --learner 7
"""

from __future__ import annotations

import os
from pathlib import Path

from dd_lightning.commands.parsing import OneLineParser


def make_parser() -> OneLineParser:
    parser = OneLineParser(prog="dd-lightning learner", description=__doc__)
    parser.add_argument("config", type=Path, help="Give the config.yaml in the run's folder.")
    learner = os.environ.get("DD_LEARNER")
    parser.add_argument(
        "--learner",
        default=learner,
        required=learner is None,
        help="Give the learner's id, a number or a name (default: DD_LEARNER).",
    )
    parser.add_argument(
        "--checkpoint",
        type=Path,
        help="Resume from this file instead of the learner's newest checkpoint.",
    )
    return parser
