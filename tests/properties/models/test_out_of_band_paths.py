"""An out-of-band change on one replica is detected by the next call, even with batched path resolution."""

import os
import sys
from itertools import product
from pathlib import Path

import pytest

from tests.support.cases import soak_except
from tests.support.models.out_of_band import Step, run_steps
from volgraph.graph import Iatt
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.cluster.afr.mirror import resolve

SETUP: list[Step] = [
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
    "directory renamed": ("rename", "d/e/f", "d/e/g"),
    "ancestor renamed": ("rename", "d/e", "d/g"),
    "top directory renamed": ("rename", "d", "g"),
    "directory removed": ("remove", "d/e/f"),
    "top directory removed": ("remove", "d"),
    "directory recreated": ("rebuild", "d/e/f"),
    "ancestor recreated": ("rebuild", "d/e"),
    "a symlink to the directory": ("link_to_moved", "d/e/f", "d/g"),
    "a symlink to the ancestor": ("link_to_moved", "d/e", "g"),
    "a symlink to the top directory": ("link_to_moved", "d", "g"),
    "sibling added": ("put", "d/e/f/z", b"new"),
}
CALLS: dict[str, list[Step]] = {
    "stat": [("stat", "/d/e/f/x")],
    "write": [("write_bytes", "/d/e/f/x", b"newer")],
    "unlink": [("unlink", "/d/e/f/x")],
    "rename": [("rename", "/d/e/f/x", "/d/e/f/z")],
    "replace": [("rename", "/d/e/f/y", "/d/e/f/x")],
    "mkdir": [("mkdir", "/d/e/f/z")],
    "move directory": [("rename", "/d/e/f", "/d/h")],
}


ORDERS = 200
"""The maximum number of task orders to compare with.

The healer starts when a change is detected, and races with the call. Some outcomes occur in one order of thirty.
"""


IN_CI = [("edited", 1), ("renamed over the other", 0), ("directory recreated", 1)]
NIGHTLY = [
    ("replaced by an equal one", 0),
    ("removed", 1),
    ("ancestor renamed", 0),
    ("directory removed", 0),
    ("a symlink to the top directory", 0),
    ("sibling added", 1),
]
"""One change of each kind. They include the controls for `FAULTS`."""


@pytest.mark.parametrize(("change", "copy"), soak_except(product(CHANGES, [0, 1]), ci=IN_CI, nightly=NIGHTLY))
def test_batched_resolution_detects_out_of_band_changes_like_lookups(change: str, copy: int, tmp_path: Path) -> None:
    check(change, copy, CALLS, tmp_path)


def check(change: str, copy: int, all_calls: dict[str, list[Step]], tmp_path: Path, orders: int = ORDERS) -> None:
    for name, calls in all_calls.items():
        steps = [*SETUP, ("brick", copy, *CHANGES[change]), *calls, ("listdir", "/d/e/f"), ("read_bytes", "/d/e/f/x")]
        batched = run_steps(tmp_path / name, steps, batched=True)
        per_component = (
            run_steps(tmp_path / f"{name}-{seed}", steps, batched=False, seed=seed) for seed in range(orders)
        )
        assert batched in per_component, f"{name}: {batched}"


class AnyPath(bytes):
    """A path that compares equal to any other."""

    def __ne__(self, other: object) -> bool:
        return False


def readlink_matching_any_path(path: bytes, **more: int) -> bytes:
    target = os.readlink(path, **more)
    return AnyPath(target) if os.fsencode(path).startswith(b"/proc/self/fd/") else target


def sizes_ignored_by_resolve(one: Iatt, other: Iatt, alike=resolve.alike) -> bool:
    """Lookups are the reference of the comparison, so they keep the real function."""
    is_fast_path = sys._getframe(1).f_code is resolve.resolve_by_cached_state.__code__
    return one.gfid == other.gfid if is_fast_path else alike(one, other)


FAULTS: dict[str, tuple[object, str, object, str, str]] = {
    "sizes are not compared": (resolve, "alike", sizes_ignored_by_resolve, "edited", "stat"),
    "a directory recreated counts as the old one": (
        *(Disk, "readlink", staticmethod(readlink_matching_any_path)),
        *("directory recreated", "unlink"),
    ),
}
"""A function that is replaced, and the change and the call that show it."""


@pytest.mark.parametrize("fault", FAULTS)
def test_planted_path_resolution_bug_is_detected(fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    where, name, replacement, change, call = FAULTS[fault]
    monkeypatch.setattr(where, name, replacement)
    with pytest.raises(AssertionError):
        check(change, 1, {call: CALLS[call]}, tmp_path, orders=30)
