"""Writes a study's table as LaTeX, for a paper."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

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
    bold: Collection[tuple[int, str]] = (),
) -> str:
    """Return a `tabular` in the style of booktabs, with the notes as comments above it.

    Args:
        labels: how many of the first columns name the row, and are aligned to the left.
        bold: the row and the column's title of each cell that is bold.
    """

    def line(cells: Mapping[str, str], row: int | None = None) -> str:
        texts = []
        for title, cell in cells.items():
            text = "".join(ESCAPES.get(sign, sign) for sign in cell)
            texts.append(rf"\textbf{{{text}}}" if (row, title) in bold else text)
        return " & ".join(texts) + r" \\"

    about = r"Mean and standard deviation over seeds. Needs \usepackage{booktabs}."
    lines = [
        *(f"% {' '.join(note.split())}" for note in (about, *notes)),
        rf"\begin{{tabular}}{{{'l' * labels}{'r' * (len(rows[0]) - labels)}}}",
        r"\toprule",
        line({title: title for title in rows[0]}),
        r"\midrule",
        *(line(row, number) for number, row in enumerate(rows)),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    return "\n".join(lines) + "\n"
