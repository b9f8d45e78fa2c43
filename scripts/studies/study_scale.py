"""How far do learners end behind data-parallel training, by the size of the model?

python scripts/studies/study_scale.py [--show] [--seeds 1 2 3] [--figure scale.png]

The runs are those of `study_quality.py` on text, at each of its sizes.
"""

from __future__ import annotations

from stored_runs import StoredRuns
from study_quality import RESULTS, SIZES, Arm, Study, draw, parser_of

LEARNERS = (2, 4, 8)


def main() -> None:
    options = parser_of(__doc__).parse_args()
    runs = StoredRuns(options.folder / RESULTS.name, trains=not options.show)
    gaps = {
        f"{size}, {count} learners": Study(task, runs, options.seeds).gaps(Arm(count))
        for size, task in SIZES.items()
        for count in LEARNERS
    }
    for name, values in gaps.items():
        print(f"{name}: {', '.join(f'{gap:+.1f} %' for gap in values) or 'not run'}")
    if options.figure:
        draw(gaps, options.figure)


if __name__ == "__main__":
    main()
