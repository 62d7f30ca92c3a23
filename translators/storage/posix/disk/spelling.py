"""File systems that fold names, so that several spellings lead to one entry.

A new brick is refused there. On a stored one, a name exists only in the spelling that its directory lists.
"""

import errno
import os
import time
from contextlib import suppress
lazy from unicodedata import normalize

from attrs import define, field

from volgraph.graph import Gfid, fail
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.strict.parking import PARKING_GFID

from .paths import Place, exists, list_directory

PROBE = ".volgraph-Probe-\N{LATIN SMALL LETTER E WITH ACUTE}".encode()
"""A name with both cases and a composed character."""
_DECOMPOSED = ".volgraph-Probe-e\N{COMBINING ACUTE ACCENT}".encode()

LISTINGS_MAX = 256
LISTING_SECONDS = 1.0
"""The lifetime of a cached listing, which misses out-of-band changes."""


def probe_spellings(disk: Disk, dir_fd: int, suffix: bytes = b"") -> Spellings | None:
    """Create and remove a symlink in a directory. Return None if its file system keeps all spellings apart."""
    name = _create_probe(disk, dir_fd, suffix)
    try:
        folds_case = exists(disk, name.swapcase(), dir_fd)
        if not folds_case and (name.isascii() or not exists(disk, _DECOMPOSED + suffix, dir_fd)):
            return None
        listed = [each for each in map(os.fsencode, disk.listdir(dir_fd)) if _folded(each) == _folded(name)]
        lowers, decomposes = not any(b"Probe" in each for each in listed), not any(b"\xc3" in each for each in listed)
        return Spellings(disk, folds_case, lowers, decomposes)
    finally:
        disk.unlink(name, dir_fd=dir_fd)


def _create_probe(disk: Disk, dir_fd: int, suffix: bytes) -> bytes:
    name = PROBE + suffix
    with suppress(FileExistsError):  # left by a crash
        try:
            disk.symlink(b"nowhere", name, dir_fd=dir_fd)
        except OSError as error:
            if error.errno not in (errno.EILSEQ, errno.EINVAL):  # the file system is limited to ASCII
                raise
            name = name.decode("ascii", "ignore").encode()
            disk.symlink(b"nowhere", name, dir_fd=dir_fd)
    return name


def _folded(name: bytes) -> str:
    """Return a key that is equal for all names that a file system may take for one."""
    return normalize("NFKD", os.fsdecode(name)).upper().casefold().rstrip(". ")


@define(eq=False)
class FoldedNames:
    """The names of one directory, by `_folded`. It may include names that were removed since."""

    names: dict[str, set[bytes]]
    expires: float


@define(eq=False)
class Spellings:
    """The name checks of a brick whose file system may fold Unicode, or case too.

    With `lowers` or `decomposes`, it does not even list a name as that was created.
    """

    disk: Disk
    folds_case: bool
    lowers: bool = False
    decomposes: bool = False
    _listings: dict[Gfid, FoldedNames] = field(init=False, factory=dict)

    def may_fold(self, name: bytes) -> bool:
        return self.folds_case or not name.isascii()

    def is_alias(self, dir_fd: int, place: Place) -> bool:
        """Return whether a name that the file system has found is only another spelling of an entry."""
        parent, name = place
        if parent == PARKING_GFID or not self.may_fold(name):  # the brick chooses the names of parked objects
            return False
        key, cached = _folded(name), self._listings.get(parent)
        if cached is not None and time.monotonic() < cached.expires and name in cached.names.get(key, ()):
            return False
        return name not in self._list(parent, dir_fd).names.get(key, ())

    def claim(self, dir_fd: int, place: Place) -> None:
        """Prepare to create or replace an entry. Raise EINVAL if it would not have exactly this name."""
        parent, name = place
        if self._is_altered(os.fsdecode(name)):
            raise fail(errno.EINVAL, f"{os.fsdecode(name)}: the brick's file system would change this name")
        if exists(self.disk, name, dir_fd) and self.is_alias(dir_fd, place):
            raise fail(errno.EINVAL, f"{os.fsdecode(name)}: the brick's file system takes this for an existing name")
        if (cached := self._listings.get(parent)) is not None:
            cached.names[_folded(name)] = {name}

    def _is_altered(self, name: str) -> bool:
        return (self.lowers and name != name.lower()) or (self.decomposes and name != normalize("NFD", name))

    def _list(self, parent: Gfid, dir_fd: int) -> FoldedNames:
        names: dict[str, set[bytes]] = {}
        for name in list_directory(self.disk, dir_fd):
            names.setdefault(_folded(name), set()).add(name)
        if len(self._listings) >= LISTINGS_MAX:
            self._listings.clear()
        listing = self._listings[parent] = FoldedNames(names, time.monotonic() + LISTING_SECONDS)
        return listing
