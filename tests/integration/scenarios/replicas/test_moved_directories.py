"""A directory or its files are moved out of band on one brick, and the old path is reused.

No fop or heal at that path may touch the moved files.
"""

import errno
import subprocess
from contextlib import ExitStack, nullcontext, suppress
from itertools import product
from pathlib import Path

import pytest

from tests.support.cases import nightly_except, soak_except
from tests.support.scenarios.disk_mirrors import common_files, conflicts, files, unmounted
from tests.support.scenarios.moved_directories import AFTER, BEFORE, change, in_use, opened
from tests.support.storage.bricks import MODES
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.runtime.syscalls import Disk


def run_on_brick(disk, command):
    subprocess.run(["sh", "-ec", command], cwd=disk, check=True)


SUCCESSORS = {
    "new directory": "mkdir up/p; echo card >up/p/n",
    "file": "echo card >up/p",
    "symlink": "ln -s nowhere up/p",
    "moved directory": "mv other up/p",
}
USES = {
    "removed": lambda vol: vol.rmtree("/up/p"),
    "written": lambda vol: vol.write_bytes("/up/p/f", b"another"),
    "written below": lambda vol: vol.write_bytes("/up/p/s/g", b"another"),
    "renamed": lambda vol: vol.rename("/up/p", "/renamed"),
}
# CI runs each successor with each use, with each place, on each replica, and with a running and a stopped client.
REUSES = soak_except(
    product(SUCCESSORS, USES, ["up/q", "q", "new/q"], "ab", [True, False]),
    ci=[
        ("new directory", "removed", "up/q", "a", True),
        ("new directory", "removed", "q", "a", False),
        ("new directory", "written", "q", "b", True),
        ("new directory", "written", "new/q", "a", False),
        ("new directory", "written below", "new/q", "a", True),
        ("new directory", "renamed", "up/q", "b", False),
        ("file", "removed", "new/q", "b", True),
        ("file", "written", "up/q", "b", False),
        ("file", "written below", "q", "a", False),
        ("file", "renamed", "q", "a", True),
        ("symlink", "removed", "q", "a", False),
        ("symlink", "written", "new/q", "a", True),
        ("symlink", "written below", "up/q", "b", True),
        ("symlink", "renamed", "new/q", "b", False),
        ("moved directory", "removed", "new/q", "b", False),
        ("moved directory", "written", "q", "a", True),
        ("moved directory", "written below", "up/q", "a", False),
        ("moved directory", "renamed", "q", "b", True),
    ],
)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("successor", "use", "place", "name", "is_running"), REUSES)
def test_reusing_old_path_leaves_moved_directory_intact(a, b, mode, successor, use, place, name, is_running):
    with opened((a, b), mode) as vol:
        vol.mkdir("/other")
    command = f"mkdir new; mv up/p {place}; {SUCCESSORS[successor]}"
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), mode, is_running, lambda: run_on_brick(a.with_name(name), command))
        with suppress(OSError):  # the path leads elsewhere now, or is in conflict
            USES[use](vol)
        assert files(a.with_name(name) / place) == BEFORE
        report = vol.heal(verify=True)
        assert report.clean or (mode == "sidecar" and report.split_brain)  # a sidecar knows of no move
    assert common_files(a / place, b / place) == BEFORE


@pytest.mark.parametrize("mode", MODES)
def test_listing_shows_directory_recreated_at_moved_path(a, b, mode):
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), mode, False, lambda: run_on_brick(a, f"mv up/p q; {SUCCESSORS['new directory']}"))
        assert sorted(vol.listdir("/up/p")) == (["n"] if mode == "xattr" else ["f", "n", "s"])


BEST_MODE = "xattr" if "xattr" in MODES else "sidecar"
MOVES = {
    "mv up/p ../out": "../out",
    "mv up ../out": "../out/p",
    "mv up/p ../out; cp -a ../out up/p": "../out",
    "mv up ../out; cp -a ../out up": "../out/p",
    "mv up/p ../out; mkdir up/p": "../out",
    "mkdir -p kept/s; mv up/p/f kept; mv up/p/s/* kept/s; rm -r up": "kept",
}
"""Each command, and where it leaves the old files."""


@pytest.mark.parametrize(
    ("first", "mode"),
    nightly_except(
        product(["heal", "verify", "read"], MODES), ci=[("heal", BEST_MODE), ("verify", "sidecar"), ("read", BEST_MODE)]
    ),
)
@pytest.mark.parametrize(
    ("command", "name"),
    soak_except(
        product(MOVES, "ab"),
        ci=[
            ("mv up/p ../out", "a"),
            ("mv up ../out", "b"),
            ("mv up/p ../out; cp -a ../out up/p", "a"),
            ("mv up ../out; cp -a ../out up", "b"),
            ("mv up/p ../out; mkdir up/p", "a"),
            ("mkdir -p kept/s; mv up/p/f kept; mv up/p/s/* kept/s; rm -r up", "b"),
        ],
    ),
)
def test_heal_writes_at_original_path_not_into_moved_files(a, b, command, name, mode, first):
    disk = a.with_name(name)
    with ExitStack() as stack:
        in_use(stack, (a, b), mode, True, list)
    with unmounted(disk), opened((a, b), mode) as vol:
        change(vol)
    run_on_brick(disk, command)
    with opened((a, b), mode) as vol:
        is_copied = "cp" in command  # an out-of-band copy, which differs from the volume's version
        with pytest.raises(ReplicasDiffer) if is_copied and first == "read" else nullcontext():
            assert first != "read" or vol.read_bytes("/up/p/f") == AFTER["f"]
        report = vol.heal(verify=first == "verify")
        if is_copied:
            assert conflicts(report) == ["/up/p/f", "/up/p/s/g"]
            report = vol.heal(resolve=f"source={'ab'.replace(name, '')}")
        assert report.clean
    assert files(disk / MOVES[command]) == BEFORE
    assert AFTER.items() <= common_files(a / "up/p", b / "up/p").items()


def leave_partial_files_on_b(a, b, mode, monkeypatch):
    """Leave partial files on b, whose disk fills up during the second write."""
    write = Disk.pwrite

    def pwrite(fd, data, offset):
        if offset and Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(b):
            raise OSError(errno.ENOSPC, "full")
        return write(fd, data, offset)

    with monkeypatch.context() as patch:
        patch.setattr(Disk, "pwrite", staticmethod(pwrite))
        with opened((a, b), mode) as vol:
            vol.mkdir("/p")
            for name in "fg":
                with vol.open(f"/p/{name}", "wb") as file:
                    file.pwrite(b"first", 0)
                    file.pwrite(b"second", 5)
    assert files(b / "p") == dict.fromkeys("fg", b"first")


@pytest.mark.parametrize("mode", MODES)
def test_out_of_band_copy_of_partial_file_is_healed(a, b, mode, monkeypatch):
    leave_partial_files_on_b(a, b, mode, monkeypatch)
    run_on_brick(b, "mv p ../out; cp -a ../out p")
    with opened((a, b), mode) as vol:
        assert vol.heal().clean
    with unmounted(a), opened((a, b), mode) as vol:
        assert [vol.read_bytes(f"/p/{name}") for name in "fg"] == [b"firstsecond"] * 2


@pytest.mark.parametrize("mode", MODES)
def test_empty_heal_placeholder_never_wins_as_newest(a, b, mode, monkeypatch):
    leave_partial_files_on_b(a, b, mode, monkeypatch)
    run_on_brick(a, "rm -r p")
    with opened((a, b), mode) as vol:
        assert conflicts(vol.heal(verify=True)) == ["/p/f", "/p/g"]
        assert vol.heal(resolve="newest").clean
    assert common_files(a / "p", b / "p") == dict.fromkeys("fg", b"first")
