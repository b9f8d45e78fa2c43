"""Runs studies and brings docs/results up to date: the figures, and the study's part of README.md.

python scripts/studies/run_studies.py [merge_rule heterogeneous ...] [--jobs 2] [--keep FOLDER]
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from dd_lightning.lab.report.study_report import report_study
from dd_lightning.records.tape import runs_in
from dd_lightning.version import __version__

HOME = Path(__file__).resolve().parents[2]
RESULTS = HOME / "docs" / "results"
PAGE = RESULTS / "README.md"
DONE = "version.txt"  # beside the runs, once all have ended: the version that made them
UNPUBLISHED = "pareto.png"  # shows what the table says


def play(name: str, sweep: Path, jobs: int) -> None:
    """Run the study, and mark its folder as complete."""
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", f"experiment={name}"]
    command += [f"hydra.launcher.n_jobs={jobs}", f"hydra.sweep.dir={sweep}"]
    subprocess.run(command, check=True, stdout=sys.stderr)
    (sweep / DONE).write_text(__version__)


def publish(name: str, sweep: Path) -> None:
    """Copy the figures to docs/results; write table, figures and command to its page."""
    runs = runs_in(sweep)
    study = report_study(sweep, runs)
    lines = [study.table]
    figures = (file for file in study.files if file.suffix == ".png" and file.name != UNPUBLISHED)
    for figure in figures:
        target = RESULTS / f"{name}_{figure.name}".replace("_study.png", ".png")
        shutil.copyfile(figure, target)
        lines.append(f"![{name.replace('_', ' ')}]({target.name})\n")
    seeds = sorted({seed for row in study.json["rows"] for seed in row["seeds"]})
    summary = f"seeds {', '.join(map(str, seeds))}; version {(sweep / DONE).read_text()}"
    lines.append(f"`dd-lightning launch experiment={name}` ({summary})\n")
    write_between(name, lines)


def write_between(name: str, lines: list[str]) -> None:
    """Replace what stands on the page between the marks `results of NAME` and `end of NAME`.

    A page without them gets a new section.
    """
    text = PAGE.read_text()
    begin = f"<!-- results of {name} -->"
    end = f"<!-- end of {name} -->"
    if begin not in text or end not in text:
        text += f"\n## {name}\n\n{begin}\n{end}\n"
    before, rest = text.split(begin)
    PAGE.write_text(before + begin + "\n" + "\n".join(lines) + end + rest.split(end)[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", metavar="STUDY")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument(
        "--keep", type=Path, help="folder for the runs; those in it are not repeated"
    )
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (arguments.keep or Path(temporary)).absolute()
        for name in arguments.names:
            if not (folder / name / DONE).exists():
                play(name, folder / name, arguments.jobs)
            publish(name, folder / name)


if __name__ == "__main__":
    main()
