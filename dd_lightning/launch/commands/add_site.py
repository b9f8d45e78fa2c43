"""Add a site to a run of `launcher=sites`, at any time.

Example:
  dd-lightning add-site run lima task.data.train=/data/es ssh=gpu.lima.example
"""

from __future__ import annotations

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.experiment.settings.site_settings import parse_entry
from dd_lightning.files import local_path
from dd_lightning.launch.sites.home import add_site


def main(argv: list[str]) -> None:
    """Write the site's file, and tell the user what to do with it."""
    parser = OneLineParser(prog="dd-lightning add-site", description=__doc__)
    add = parser.add_argument
    add("run", metavar="RUN", help="Give the run's folder.")
    add("name", metavar="NAME", help="Name the new site.")
    add(
        "settings",
        nargs="*",
        default=[],
        metavar="KEY=VALUE",
        help="Give the site's settings, with the keys of sites.yaml.",
    )
    arguments = parser.parse_args(argv)
    run = local_path("RUN", arguments.run)
    print(*add_site(run, arguments.name, parse_entry(arguments.settings)), sep="\n")
