"""Start one more learner of an experiment that `dd-lightning launch` has begun.

DD_SYNCER has the syncer's address or the run's folder, and DD_KEY the key file if the run has keys.
The learner continues from its newest checkpoint, which it keeps beside the config file.

Example:
  DD_SYNCER=tcp://HOST:29400 dd-lightning learner runs/a/config.yaml --learner 7
"""

from __future__ import annotations

import os
from pathlib import Path

from dd_lightning.commands import OneLineParser


def make_parser() -> OneLineParser:
    parser = OneLineParser(prog="dd-lightning learner", description=__doc__)
    parser.add_argument("config", type=Path, help="the run folder's config.yaml")
    learner = os.environ.get("DD_LEARNER")
    about = "its id, a number or a name; default: DD_LEARNER"
    parser.add_argument("--learner", default=learner, required=learner is None, help=about)
    parser.add_argument("--checkpoint", type=Path, help="go on from this file, not from its newest")
    return parser
