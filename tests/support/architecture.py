"""The tables of source files and their sizes in docs/architecture.md."""

import re
from pathlib import Path
from typing import NamedTuple

from tests.support.paths import ROOT

UNNEEDED = "What the strict mirror does not need"


class Row(NamedTuple):
    paths: list[Path]
    """Modules and packages, relative to the checkout."""
    lines: int


def section(heading: str) -> str:
    """Return the text between a heading and the next one."""
    return (ROOT / "docs/architecture.md").read_text().split(f"# {heading}\n")[1].partition("\n#")[0]


def rows(heading: str) -> list[Row]:
    _header, _rule, *cells = re.findall(r"^\|([^|]+)\|([^|]+)\|", section(heading), re.MULTILINE)
    return [Row(_linked_paths(links), int(lines.replace(",", ""))) for links, lines in cells]


def _linked_paths(cell: str) -> list[Path]:
    """A link to an `__init__.py` stands for its package."""
    return [Path(target.removesuffix("/__init__.py")) for target in re.findall(r"\]\(\.\./([^)]+)\)", cell)]


def unneeded_packages() -> list[Path]:
    return [path for row in rows(UNNEEDED) for path in row.paths]
