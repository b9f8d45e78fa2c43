"""How every figure looks: colours, fonts, axes, its files, and its colours on a dark page.

The colours are those of Okabe and Ito, which colour-blind readers can tell apart.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dd_lightning.files import replacing

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


BLUE, ORANGE, GREEN, RED = "#0072B2", "#E69F00", "#009E73", "#D55E00"
SKY, PURPLE, YELLOW, GREY = "#56B4E9", "#CC79A7", "#F0E442", "#8A8A8A"
INK, PALE = "#222222", "#E3E3E3"
BROWN, BLACK, PAPER = "#7A3B00", "#000000", "#FFFFFF"
LINES = tuple(zip((BLUE, ORANGE, GREEN, RED, PURPLE, SKY, INK), "os^DvPX", strict=True))
# What each colour becomes on a dark page. Those that fill lanes are dark enough for light ink on
# them.
DARK = {
    INK: "#E7EAEE",
    BLACK: "#E7EAEE",
    PAPER: "#1D2228",
    PALE: "#3A424B",
    GREY: "#A3ADB8",
    BLUE: "#74BDF2",
    ORANGE: "#F2B134",
    GREEN: "#2FB38C",
    RED: "#E8743B",
    SKY: "#4193C8",
    PURPLE: "#E6A3CB",
    YELLOW: "#B9AD2F",
    BROWN: "#C08A5B",
}
RC = {
    "font.size": 14,
    "axes.labelsize": 14,
    "legend.fontsize": 12,
    "legend.frameon": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": PALE,
    "axes.axisbelow": True,
    "axes.edgecolor": INK,
    "axes.labelcolor": INK,
    "text.color": INK,
    "xtick.color": INK,
    "ytick.color": INK,
    "lines.linewidth": 2.0,
    "text.parse_math": False,  # a learner's name may have dollar signs
    "savefig.dpi": 120,
    "figure.constrained_layout.use": True,
    "pdf.fonttype": 42,  # TrueType: many publishers refuse Type 3 fonts
    "svg.fonttype": "path",  # letters as shapes: the same on every machine, nothing to escape
    "svg.hashsalt": "dd_lightning",  # the same run gives the same file
}


@contextmanager
def house_style() -> Iterator[None]:
    """Figures have to be drawn and saved within this context. ImportError without matplotlib."""
    try:
        from matplotlib import rc_context
    except ImportError as error:
        raise ImportError(
            "the figures of the report need matplotlib, which is not installed. "
            "Do: pip install 'dd-lightning[kit]'"
        ) from error
    with rc_context(RC):
        yield


def new_figure(
    rows: Sequence[float] = (1.0,), height: float = 4.2, same_x: bool = True
) -> tuple[Figure, list[Axes]]:
    """A figure 8 inches wide, and its axes from top to bottom, whose heights are as `rows`."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, height))
    axes = figure.subplots(len(rows), 1, sharex=same_x, height_ratios=rows, squeeze=False)
    return figure, list(axes[:, 0])


def save_figure(figure: Figure, path: Path, pdf: bool = False) -> Path:
    """Save a PNG, and beside it an SVG with plain colours on white, which every program draws."""
    _save(figure, path)
    figure.set_layout_engine("none")  # keep the layout of the PNG
    if pdf:
        logging.getLogger("fontTools").setLevel(logging.WARNING)  # it logs every glyph
        _save(figure, path.with_suffix(".pdf"), metadata={"CreationDate": None})
    _save(figure, path.with_suffix(".svg"), metadata={"Date": None})
    return path


def _save(figure: Figure, path: Path, metadata: dict[str, None] | None = None) -> None:
    with replacing(path) as file:
        figure.savefig(file, format=path.suffix[1:], metadata=metadata)


def for_page(svg: str) -> str:
    """Return the drawing with colours that follow a light or dark page. Only browsers draw it."""
    for light in DARK:
        svg = svg.replace(light.lower(), f"var(--{light[1:]})")
    light = ";".join(f"--{one[1:]}:{one}" for one in DARK)
    dark = ";".join(f"--{one[1:]}:{other}" for one, other in DARK.items())
    style = f"<style>:root{{{light}}}@media(prefers-color-scheme:dark){{:root{{{dark}}}}}</style>"
    start = svg.index(">", svg.index("<svg")) + 1
    return svg[:start] + style + svg[start:]


def time_axis(axes: Axes, has_pauses: bool = False, is_simulated: bool = False) -> None:
    label = "time without pauses (s)" if has_pauses else "time since the run's start (s)"
    axes.set_xlabel("simulated time (s)" if is_simulated else label)


def engineering(unit: str = "") -> Any:
    """Formats the numbers of an axis as 1 k, 2.5 M."""
    from matplotlib.ticker import EngFormatter

    return EngFormatter(unit, sep=" " if unit else "")


def log_x_axis(axes: Axes) -> None:
    """Make the horizontal axis logarithmic, with plain numbers."""
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter(engineering())
    axes.xaxis.set_minor_formatter("")


def draw_empty(axes: Axes, text: str) -> None:
    """Say in an empty figure why it is empty."""
    axes.text(0.5, 0.5, text, ha="center", va="center", transform=axes.transAxes, color=GREY)
    axes.set_xticks([])
    axes.set_yticks([])
