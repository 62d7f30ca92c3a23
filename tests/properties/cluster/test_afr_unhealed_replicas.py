"""A returned replica receives entry changes before it is healed, and may go offline again.

The step `back` brings it online without a heal.
"""

import anyio
import pytest

from tests.support.models.files import Step, run_history, three, tree, two

HISTORIES: dict[str, list[Step]] = {
    "directory empty only on stale replica is not removed": [
        *[("mkdir", "d"), ("offline", 1), ("write", "d/a", b"x")],
        *[("online",), ("rmdir", "d")],
    ],
    "directory empty only on stale replica is not replaced": [
        *[("mkdir", "d"), ("mkdir", "b"), ("offline", 1), ("write", "d/a", b"x")],
        *[("online",), ("rename", "b", "d")],
    ],
    "stale file is not truncated or moved instead of the new one": [
        *[("write", "a", b"old"), ("offline", 1), ("rename", "a", "b")],
        *[("online",), ("write", "a", b""), ("rename", "a", "d")],
    ],
    "change refused by the others is not applied": [
        *[("offline", 1), ("write", "a", b"x")],
        *[("online",), ("mkdir", "a"), ("write", "a/b", b"y")],
    ],
    "missed unlink of file created after return": [
        *[("write", "a", b"old"), ("offline", 1), ("unlink", "a")],
        *[("online",), ("write", "a", b"new"), ("offline", 1), ("unlink", "a")],
    ],
    "missed unlink after missed rename": [
        *[("write", "a", b"old"), ("offline", 1), ("rename", "a", "b")],
        *[("online",), ("write", "b", b"longer"), ("offline", 1), ("unlink", "b")],
    ],
    "missed unlink after missed move to another directory": [
        *[("mkdir", "d"), ("write", "d/a", b"old"), ("offline", 1), ("rename", "d/a", "b")],
        *[("online",), ("write", "b", b"longer"), ("offline", 1), ("unlink", "b")],
    ],
    "repeated save by rename": [
        ("write", "a", b"0"),
        *[("offline", 1), ("write", "b", b"1 "), ("rename", "b", "a"), ("online",)],
        *[("write", "b", b"two"), ("offline", 1), ("rename", "b", "a"), ("online",)],
        *[("write", "b", b"four"), ("rename", "b", "a"), ("offline", 1), ("write", "a", b"fifth"), ("online",)],
    ],
}


@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES.keys())
@pytest.mark.parametrize("stack", [two, three, tree])
def test_unhealed_replica_does_not_affect_what_clients_see(stack: object, history: list[Step]) -> None:
    anyio.run(run_history, stack, [*history, ("online",)])
