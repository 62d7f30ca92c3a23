"""A returned replica receives entry changes before it is healed, and may go offline again.

The step `back` brings it online without a heal.
"""

from __future__ import annotations

import anyio
import pytest

from tests.support.models.files import Step, play, three, tree, two

HISTORIES: dict[str, list[Step]] = {
    "directory empty only on stale replica is not removed": [
        *[("mkdir", "d"), ("away", 1), ("write", "d/a", b"x")],
        *[("back",), ("rmdir", "d")],
    ],
    "directory empty only on stale replica is not replaced": [
        *[("mkdir", "d"), ("mkdir", "b"), ("away", 1), ("write", "d/a", b"x")],
        *[("back",), ("rename", "b", "d")],
    ],
    "stale file is not truncated or moved instead of the new one": [
        *[("write", "a", b"old"), ("away", 1), ("rename", "a", "b")],
        *[("back",), ("write", "a", b""), ("rename", "a", "d")],
    ],
    "change refused by the others is not applied": [
        *[("away", 1), ("write", "a", b"x")],
        *[("back",), ("mkdir", "a"), ("write", "a/b", b"y")],
    ],
    "missed unlink of file created after return": [
        *[("write", "a", b"old"), ("away", 1), ("unlink", "a")],
        *[("back",), ("write", "a", b"new"), ("away", 1), ("unlink", "a")],
    ],
    "missed unlink after missed rename": [
        *[("write", "a", b"old"), ("away", 1), ("rename", "a", "b")],
        *[("back",), ("write", "b", b"longer"), ("away", 1), ("unlink", "b")],
    ],
    "missed unlink after missed move to another directory": [
        *[("mkdir", "d"), ("write", "d/a", b"old"), ("away", 1), ("rename", "d/a", "b")],
        *[("back",), ("write", "b", b"longer"), ("away", 1), ("unlink", "b")],
    ],
    "repeated save by rename": [
        ("write", "a", b"0"),
        *[("away", 1), ("write", "b", b"1 "), ("rename", "b", "a"), ("back",)],
        *[("write", "b", b"two"), ("away", 1), ("rename", "b", "a"), ("back",)],
        *[("write", "b", b"four"), ("rename", "b", "a"), ("away", 1), ("write", "a", b"fifth"), ("back",)],
    ],
}


@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES.keys())
@pytest.mark.parametrize("stack", [two, three, tree])
def test_unhealed_replica_does_not_affect_what_clients_see(stack: object, history: list[Step]) -> None:
    anyio.run(play, stack, [*history, ("back",)])
