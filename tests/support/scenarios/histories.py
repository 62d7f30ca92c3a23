"""What happens to the copies of a mirror, in few words. Some of it is done through the volume, some by hand on a disk.

No healer works in the background, so that each test knows what has been healed.
"""

from __future__ import annotations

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
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.reconcile.policy import Policy

Files = dict[str, bytes]
"""By path; an empty directory ends in a slash."""

DAY = re.compile(r"(\.conflict-\w+)-\d{4}-\d\d-\d\d")


def open_disk_mirror(*disks: Path, **options: Any) -> AbstractContextManager[VolumeSync]:
    return volgraph.open_sync(disk_mirror(*disks, self_heal_daemon=False, **options))


def synced(*disks: Path, **contents: bytes) -> None:
    """Files made through the volume, on all copies."""
    with open_disk_mirror(*disks) as vol:
        for name, data in contents.items():
            vol.write_bytes(f"/{name}", data)


@contextmanager
def away(disk: Path) -> Iterator[None]:
    """It is not mounted meanwhile."""
    there = disk.with_suffix(".away")
    disk.rename(there)
    yield
    there.rename(disk)


# --- by hand ---------------------------------------------------------------------------------------------------------


def in_place(path: Path, data: bytes) -> None:
    path.write_bytes(data)


def as_a_new_file(path: Path, data: bytes) -> None:
    """As most editors save."""
    new = path.with_name("saving")
    new.write_bytes(data)
    new.rename(path)


Save = Callable[[Path, bytes], None]
SAVING: list[Save] = [in_place, as_a_new_file]


# --- what came of it -------------------------------------------------------------------------------------------------


def files(disk: Path) -> Files:
    """What a person finds on a disk. The day is left out of the names of conflicts."""
    found: Files = {}
    for folder, folders, names in os.walk(disk):
        folders[:] = [name for name in folders if name != ".glusterfs"]
        place = Path(folder).relative_to(disk)
        found |= {str(place / name): (disk / place / name).read_bytes() for name in names}
        if not names and not folders and place.parts:
            found[f"{place}/"] = b""
    return {DAY.sub(r"\1", path): data for path, data in found.items()}


def common(*disks: Path) -> Files:
    """What is on all of them alike."""
    first, *others = map(files, disks)
    for other in others:
        assert other == first
    return first


def heal(vol: VolumeSync, full: bool = False, resolve: str = "") -> HealReport:
    """`resolve`: what decides conflicts."""
    if resolve:
        (afr,) = vol.graph.find(Afr)
        policy = Policy.parse(resolve, [child.name for child in afr.children])
        vol._portal.call(functools.partial(afr.heal, policy=policy))
    return vol.heal(full=full)


def healed(*disks: Path, full: bool = False, resolve: str = "") -> Files:
    """What all copies hold after a heal, which leaves nothing to be done."""
    with open_disk_mirror(*disks) as vol:
        report = heal(vol, full, resolve)
        assert report.clean, report
        assert vol.pending() == HealReport()
    return common(*disks)


def conflicts(report: HealReport) -> list[str]:
    """Their paths. What else is to be healed is none."""
    assert not report.pending, report
    assert not report.failed, report
    return sorted(
        os.path.join(str(item.path), os.fsdecode(conflict.name)).rstrip("/")
        for item in report.split_brain
        for conflict in item.conflicts
    )


def refused(vol: VolumeSync, path: str) -> None:
    """A file in conflict is listed, but cannot be read, written or removed: a client has seen one version at most."""
    vol.write_bytes("/another", b"another")
    uses: list[Callable[[], object]] = [
        lambda: vol.read_bytes(path),
        lambda: vol.write_bytes(path, b"new"),
        lambda: vol.truncate(path, 0),
        lambda: vol.unlink(path),
        lambda: vol.rename("/another", path),
    ]
    folder, name = os.path.split(path)
    assert name in vol.listdir(folder)
    vol.stat(path)
    for number, use in enumerate(uses):
        with pytest.raises(OSError) as refusal:
            use()
        assert refusal.value.errno == errno.EIO, (number, refusal.value)
    vol.unlink("/another")
