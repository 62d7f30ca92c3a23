"""A copy that is back takes part in changes of names before it is healed, and may go again: what programs see, and what
a heal makes of it. `back` is no heal."""

from __future__ import annotations

import anyio
import pytest

from tests.support.models.files import Step, play, three, tree, two

HISTORIES: dict[str, list[Step]] = {
    "a folder that is empty only there is not removed": [
        *[("mkdir", "d"), ("away", 1), ("write", "d/a", b"x")],
        *[("back",), ("rmdir", "d")],
    ],
    "nor replaced": [
        *[("mkdir", "d"), ("mkdir", "b"), ("away", 1), ("write", "d/a", b"x")],
        *[("back",), ("rename", "b", "d")],
    ],
    "an old file there is neither emptied nor moved in the place of a new one": [
        *[("write", "a", b"old"), ("away", 1), ("rename", "a", "b")],
        *[("back",), ("write", "a", b""), ("rename", "a", "d")],
    ],
    "what the others refuse is not done there": [
        *[("away", 1), ("write", "a", b"x")],
        *[("back",), ("mkdir", "a"), ("write", "a/b", b"y")],
    ],
    "a file that it got after its return, and whose removal it missed, stays removed": [
        *[("write", "a", b"old"), ("away", 1), ("unlink", "a")],
        *[("back",), ("write", "a", b"new"), ("away", 1), ("unlink", "a")],
    ],
    "a file that it has at an old name, and whose removal it missed, stays removed": [
        *[("write", "a", b"old"), ("away", 1), ("rename", "a", "b")],
        *[("back",), ("write", "b", b"longer"), ("away", 1), ("unlink", "b")],
    ],
    "the same in another folder": [
        *[("mkdir", "d"), ("write", "d/a", b"old"), ("away", 1), ("rename", "d/a", "b")],
        *[("back",), ("write", "b", b"longer"), ("away", 1), ("unlink", "b")],
    ],
    "a file is saved again and again, as editors do": [
        ("write", "a", b"0"),
        *[("away", 1), ("write", "b", b"1 "), ("rename", "b", "a"), ("back",)],
        *[("write", "b", b"two"), ("away", 1), ("rename", "b", "a"), ("back",)],
        *[("write", "b", b"four"), ("rename", "b", "a"), ("away", 1), ("write", "a", b"fifth"), ("back",)],
    ],
}


@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES.keys())
@pytest.mark.parametrize("stack", [two, three, tree])
def test_programs_see_what_they_have_done(stack: object, history: list[Step]) -> None:
    anyio.run(play, stack, [*history, ("back",)])
