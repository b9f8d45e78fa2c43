"""Finds two habits that make source hard to read, in the files that mypy checks.

python scripts/check_style.py [FILE ...]

- A variable called `one` does not say what it holds.
- `a, b = x, y` does two things in one statement. It is allowed where the statement cannot be split,
  as in a swap, and for a true pair that the comment `# a pair` marks.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

from check_types import ROOT, newer_sources

PAIR_MARK = "# a pair"


def can_be_split(assignment: ast.Assign) -> bool:
    """Whether it is `a, b = x, y`, and no value reads what an earlier target overwrites."""
    targets = assignment.targets[0]
    values = assignment.value
    if not (isinstance(targets, ast.Tuple) and isinstance(values, ast.Tuple)):
        return False
    if any(isinstance(node, ast.Starred) for node in (*targets.elts, *values.elts)):
        return False
    overwritten: set[str] = set()
    for target, value in zip(targets.elts, values.elts, strict=False):
        read = {ast.unparse(node) for node in ast.walk(value) if isinstance(node, ast.expr)}
        if read & overwritten:
            return False
        overwritten.add(ast.unparse(target))
    return True


def bound_name(node: ast.AST) -> str | None:
    """Return the variable or argument that this node binds, if it binds one."""
    if isinstance(node, ast.arg):
        return node.arg
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return node.id
    return None


def findings(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the advice for each habit in a file's text."""
    lines = source.splitlines()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name | ast.arg) and bound_name(node) == "one":
            yield node.lineno, "name the variable `one` after what it holds"
        if isinstance(node, ast.Assign) and can_be_split(node):
            is_true_pair = lines[node.lineno - 1].endswith(PAIR_MARK)
            if not is_true_pair:
                yield node.lineno, f"give each assignment its own line, or add `{PAIR_MARK}`"


def main(argv: list[str]) -> int:
    """Print every finding, and return 1 if there is any."""
    found = [
        f"{name}:{line}: {advice}"
        for name in argv or newer_sources()
        for line, advice in sorted(findings(Path(ROOT, name).read_text()))
    ]
    for finding in found:
        print(finding)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
