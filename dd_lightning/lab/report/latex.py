"""Writes a study's table as LaTeX, for a paper."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

ESCAPES = {
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    **{sign: f"{{{sign}}}" for sign in "[]*"},  # else they would be options of the \\ before them
    **{sign: f"${sign}$" for sign in "<>|"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "±": r"$\pm$",
    "–": "--",
    "\n": " ",
}


def latex_table(
    rows: Sequence[Mapping[str, str]],
    labels: int,
    notes: Iterable[str] = (),
) -> str:
    """Return a `tabular` in the style of booktabs, with the notes as comments above it.

    Args:
        labels: how many of the first columns name the row, and are aligned to the left.
    """

    def line(cells: Iterable[str]) -> str:
        texts = ("".join(ESCAPES.get(sign, sign) for sign in cell) for cell in cells)
        return " & ".join(texts) + r" \\"

    about = r"Mean and standard deviation over seeds. Needs \usepackage{booktabs}."
    lines = [
        *(f"% {' '.join(note.split())}" for note in (about, *notes)),
        rf"\begin{{tabular}}{{{'l' * labels}{'r' * (len(rows[0]) - labels)}}}",
        r"\toprule",
        line(rows[0]),
        r"\midrule",
        *(line(row.values()) for row in rows),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    return "\n".join(lines) + "\n"
