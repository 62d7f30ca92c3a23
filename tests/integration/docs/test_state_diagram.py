"""The state diagram in docs/architecture.md is generated from afr's transition table.

Run this test with REGENERATE=1 to update it.
"""

import os
import re

from tests.support.paths import ROOT
from volgraph.translators.cluster.afr.mirror.members import TRANSITIONS, Member

PAGE = ROOT / "docs/architecture.md"
DIAGRAM = re.compile(r"^stateDiagram-v2\n[^`]*", re.MULTILINE)


def diagram():
    lines = ["stateDiagram-v2", f"    [*] --> {Member(0, 'a').state.name}"]
    for state, transitions in TRANSITIONS.items():
        lines += [f"    {state.name} --> {target.name}: {event.name}" for event, target in transitions.items()]
    return "\n".join(lines) + "\n"


def test_diagram_shows_transition_table():
    if os.environ.get("REGENERATE"):
        PAGE.write_text(DIAGRAM.sub(diagram(), PAGE.read_text()))

    assert DIAGRAM.findall(PAGE.read_text()) == [diagram()]
