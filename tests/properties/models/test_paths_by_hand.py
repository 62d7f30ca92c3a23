"""What a person changes on one copy between two calls is noticed by the next call, also if that call tells at once what
stands at a path."""

import os
import sys
from itertools import product
from pathlib import Path

import pytest

from tests.support.cases import soak_except
from tests.support.models.by_hand import Step, play
from volgraph.graph import Iatt
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.cluster.afr.read import fast_path

BEGIN: list[Step] = [
    ("makedirs", "/d/e/f"),
    *(("write_bytes", path, b"old") for path in ("/x", "/d/x", "/d/e/x", "/d/e/f/x")),
    ("write_bytes", "/d/e/f/y", b"other"),
    *(("stat", path) for path in ("/x", "/d/x", "/d/e/x", "/d/e/f/x", "/d/e/f/y", "/d/e/f", "/d/e", "/d")),
]
CHANGES: dict[str, Step] = {
    "edited": ("edit", "d/e/f/x", b"much longer"),
    "replaced": ("replace", "d/e/f/x", b"a week of work"),
    "replaced by an equal one": ("replace", "d/e/f/x", b"old"),
    "removed": ("remove", "d/e/f/x"),
    "renamed": ("rename", "d/e/f/x", "d/e/f/z"),
    "renamed over the other": ("rename", "d/e/f/x", "d/e/f/y"),
    "moved up": ("rename", "d/e/f/x", "x"),
    "folder renamed": ("rename", "d/e/f", "d/e/g"),
    "folder above renamed": ("rename", "d/e", "d/g"),
    "folder at the top renamed": ("rename", "d", "g"),
    "folder removed": ("remove", "d/e/f"),
    "folder at the top removed": ("remove", "d"),
    "folder made anew": ("rebuild", "d/e/f"),
    "folder above made anew": ("rebuild", "d/e"),
    "a symlink to the folder": ("link_to_moved", "d/e/f", "d/g"),
    "a symlink to the folder above": ("link_to_moved", "d/e", "g"),
    "a symlink to the folder at the top": ("link_to_moved", "d", "g"),
    "put beside": ("put", "d/e/f/z", b"new"),
}
CALLS: dict[str, list[Step]] = {
    "stat": [("stat", "/d/e/f/x")],
    "write": [("write_bytes", "/d/e/f/x", b"newer")],
    "unlink": [("unlink", "/d/e/f/x")],
    "rename": [("rename", "/d/e/f/x", "/d/e/f/z")],
    "replace": [("rename", "/d/e/f/y", "/d/e/f/x")],
    "make": [("mkdir", "/d/e/f/z")],
    "move folder": [("rename", "/d/e/f", "/d/h")],
}


ORDERS = 200
"""The healer begins when a change is noticed, and may be faster than the call, or not. So the outcome of one order of
the tasks is compared with those of up to so many: some outcomes come in one order of thirty."""


IN_CI = [
    ("edited", 1),
    ("replaced by an equal one", 0),
    ("removed", 1),
    ("renamed over the other", 0),
    ("folder above renamed", 0),
    ("folder removed", 0),
    ("folder made anew", 1),
    ("a symlink to the folder at the top", 0),
    ("put beside", 1),
]
"""One change of each kind. They include the controls for `FAULTS`."""


@pytest.mark.parametrize(("change", "copy"), soak_except(product(CHANGES, [0, 1]), ci=IN_CI))
def test_a_change_by_hand_is_noticed_by_the_next_call(change: str, copy: int, tmp_path: Path) -> None:
    check(change, copy, CALLS, tmp_path)


def check(change: str, copy: int, all_calls: dict[str, list[Step]], tmp_path: Path, orders: int = ORDERS) -> None:
    for name, calls in all_calls.items():
        steps = [*BEGIN, ("hand", copy, *CHANGES[change]), *calls, ("listdir", "/d/e/f"), ("read_bytes", "/d/e/f/x")]
        at_once = play(tmp_path / name, steps, at_once=True)
        one_by_one = (play(tmp_path / f"{name}-{seed}", steps, at_once=False, seed=seed) for seed in range(orders))
        assert at_once in one_by_one, f"{name}: {at_once}"


class Anywhere(bytes):
    """A place that equals every other."""

    def __ne__(self, other: object) -> bool:
        return False


def open_folders_are_anywhere(path: bytes, **more: int) -> bytes:
    target = os.readlink(path, **more)
    return Anywhere(target) if os.fsencode(path).startswith(b"/proc/self/fd/") else target


def sizes_ignored_by_resolve(one: Iatt, other: Iatt, alike=fast_path.alike) -> bool:
    """Lookups are the reference of the comparison, so they keep the real function."""
    is_fast_path = sys._getframe(1).f_code is fast_path.resolve_by_cached_state.__code__
    return one.gfid == other.gfid if is_fast_path else alike(one, other)


FAULTS: dict[str, tuple[object, str, object, str, str]] = {
    "sizes are not compared": (fast_path, "alike", sizes_ignored_by_resolve, "edited", "stat"),
    "a folder made anew counts as the old one": (
        *(Disk, "readlink", staticmethod(open_folders_are_anywhere)),
        *("folder made anew", "unlink"),
    ),
}
"""A function that is replaced, and the change and the call that show it."""


@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_is_found(fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    where, name, instead, change, call = FAULTS[fault]
    monkeypatch.setattr(where, name, instead)
    with pytest.raises(AssertionError):
        check(change, 1, {call: CALLS[call]}, tmp_path, orders=30)
