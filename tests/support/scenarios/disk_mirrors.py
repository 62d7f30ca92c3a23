"""Helpers for mirrors on disk that are changed both through the volume and out of band.

Background heals are off, so that each test controls when a heal runs.
"""

import errno
import functools
import os
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from volgraph import HealReport, VolumeSync
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.mirror.policy import Policy

type Files = dict[str, bytes]
"""Contents by path. The path of an empty directory ends in a slash."""

DAY = re.compile(r"(\.conflict-\w+)-\d{4}-\d\d-\d\d")


def open_disk_mirror(*disks: Path, **options: Any) -> AbstractContextManager[VolumeSync]:
    return volgraph.open_sync(disk_mirror(*disks, self_heal_daemon=False, **options))


def write_replicated(*disks: Path, **contents: bytes) -> None:
    """Write files through the volume, with all replicas online."""
    with open_disk_mirror(*disks) as vol:
        for name, data in contents.items():
            write_in_place(vol, f"/{name}", data)


@contextmanager
def unmounted(disk: Path) -> Iterator[None]:
    """Simulate an unmounted disk during the block."""
    moved = disk.with_suffix(".away")
    disk.rename(moved)
    yield
    moved.rename(disk)


# --- out-of-band edits -----------------------------------------------------------------------------------------------


def in_place(path: Path, data: bytes) -> None:
    path.write_bytes(data)


def by_rename(path: Path, data: bytes) -> None:
    """Rename a new file over the old one, as most editors do."""
    new = path.with_name("saving")
    new.write_bytes(data)
    new.rename(path)


type Save = Callable[[Path, bytes], None]
SAVE_METHODS: list[Save] = [in_place, by_rename]


# --- results ---------------------------------------------------------------------------------------------------------


def files(disk: Path) -> Files:
    """Return the user's files on a disk. Dates are removed from the names of conflict copies."""
    found: Files = {}
    for directory, subdirectories, names in os.walk(disk):
        subdirectories[:] = [name for name in subdirectories if name != ".glusterfs"]
        relative = Path(directory).relative_to(disk)
        found |= {str(relative / name): (disk / relative / name).read_bytes() for name in names}
        if not names and not subdirectories and relative.parts:
            found[f"{relative}/"] = b""
    return {DAY.sub(r"\1", path): data for path, data in found.items()}


def common_files(*disks: Path) -> Files:
    """Assert that all disks have the same files, and return them."""
    first, *others = map(files, disks)
    for other in others:
        assert other == first
    return first


def heal(vol: VolumeSync, full: bool = False, resolve: str = "") -> HealReport:
    """Heal the volume. `resolve` is a policy for conflicts."""
    if resolve:
        (afr,) = vol.graph.find(Afr)
        policy = Policy.parse(resolve, [child.name for child in afr.children])
        vol._portal.call(functools.partial(afr.heal, policy=policy))
    return vol.heal(full=full)


def healed_files(*disks: Path, full: bool = False, resolve: str = "") -> Files:
    """Heal, assert that nothing is pending and that the disks are equal, and return their files."""
    with open_disk_mirror(*disks) as vol:
        report = heal(vol, full, resolve)
        assert report.clean, report
        assert vol.pending() == HealReport()
    return common_files(*disks)


def conflicts(report: HealReport) -> list[str]:
    """Return the paths in conflict. Assert that no other heal is pending or has failed."""
    assert not report.pending, report
    assert not report.failed, report
    return sorted(
        os.path.join(str(item.path), os.fsdecode(conflict.name)).rstrip("/")
        for item in report.split_brain
        for conflict in item.conflicts
    )


def assert_conflict_refused(vol: VolumeSync, path: str) -> None:
    """Assert that a file in conflict is listed, but cannot be read, written or removed.

    Changes are refused because a client has seen at most one of the versions.
    """
    vol.write_bytes("/another", b"another")
    uses: list[Callable[[], object]] = [
        lambda: vol.read_bytes(path),
        lambda: vol.write_bytes(path, b"new"),
        lambda: vol.truncate(path, 0),
        lambda: vol.unlink(path),
        lambda: vol.rename("/another", path),
    ]
    directory, name = os.path.split(path)
    assert name in vol.listdir(directory)
    vol.stat(path)
    for number, use in enumerate(uses):
        with pytest.raises(OSError) as refusal:
            use()
        assert refusal.value.errno == errno.EIO, (number, refusal.value)
    vol.unlink("/another")
