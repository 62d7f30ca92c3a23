"""The picture of `volgraph status` in the README: `python -m tests.support.status_picture` redraws it."""

from __future__ import annotations

from xml.sax.saxutils import escape

from tests.support.paths import ROOT
from volgraph import NodeStatus
from volgraph.admin.health import judge
from volgraph.graph.status import Code, Impact, Problem, Remedy, SpecWords
from volgraph.graph.status.probe import with_problems

PICTURE = ROOT / "docs/status.svg"
COMMAND = "volgraph status mirror.vol"
GIB = 1 << 30
LETTER, LINE, EDGE = 8.4, 20, 20
"""The width of a letter, the height of a line, and the empty border, in pixels."""
STYLE = (
    "text { font: 14px ui-monospace, Menlo, Consolas, 'DejaVu Sans Mono', monospace; fill: #d7dde5; white-space: pre }"
    " .typed { fill: #8fd19e } .verdict { fill: #f2c14e }"
)


def shown() -> list[str]:
    """What the command prints while a disk is offline."""
    a = NodeStatus("a", "storage/posix", "up", latency=0.00003, size=252 * GIB, free=73 * GIB)
    reason, mount = "/mnt/b is not mounted", Remedy("to bring the disk back", ("mount", "/mnt/b"))
    b = NodeStatus("b", "storage/posix", "down", reason, misses=2)
    b = with_problems(b, [Problem(Code.UNMOUNTED, "b", reason, (mount,), Impact.OFFLINE)])
    mirror = NodeStatus("mirror", "cluster/afr", "up", pending=2, is_mirror=True, children=(a, b))
    return str(judge(mirror, SpecWords("mirror.vol"))).split("\n")


def drawn() -> str:
    lines = [f"$ {COMMAND}", *shown()]
    typed = {0, *(number for number, line in enumerate(lines) if line.startswith("hint: "))}
    width, height = max(map(len, lines)) * LETTER + 2 * EDGE, len(lines) * LINE + 2 * EDGE
    texts = []
    for number, line in enumerate(lines):
        kind = ' class="typed"' if number in typed else ' class="verdict"' if number == 1 else ""
        place = f'x="{EDGE}" y="{EDGE + (number + 0.75) * LINE:g}" textLength="{len(line) * LETTER:.1f}"'
        texts += [f"<text{kind} {place}>{escape(line)}</text>"] if line else []
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0f}" height="{height}">',
            f"<style>{STYLE}</style>",
            '<rect width="100%" height="100%" rx="8" fill="#1d232b"/>',
            *texts,
            "</svg>\n",
        ]
    )


if __name__ == "__main__":
    PICTURE.write_text(drawn())
