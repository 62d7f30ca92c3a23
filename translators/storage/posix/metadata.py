"""Where a brick keeps the gfid and the extended attributes of an object.

`InodeMetadata` keeps them in extended attributes of the object itself, as GlusterFS does. `SidecarMetadata`
(sidecar.py) keeps in a database what an ordinary user may not set on files.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from itertools import filterfalse
from typing import ClassVar

from volgraph.graph import ROOT_GFID, Gfid, fail
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

from ..heal_index import AFR_PREFIX, index_of
from ..name_rules import PADDING_KEY, is_bookkeeping
from .places import NOWHERE, Found, Place, Where

try:
    import xxhash
except ImportError:  # not installed: it comes with the extra `fast`
    xxhash = None  # type: ignore[assignment]

GFID_KEY = "trusted.gfid"
PATH_PREFIX = "trusted.gfid2path."
PATHLESS_MAX = 1 << 16
"""How many objects without such a key are remembered."""
_ABSENT = frozenset((errno.ENODATA, errno.EOPNOTSUPP))

SMALL_XATTRS = 512
"""Attributes of up to this many bytes in all leave space for the changelog on every file system."""
FREE_BYTES_MIN = 1 << 20
"""With less free space than this, ENOSPC from setxattr is taken to mean a full disk."""
XATTRS_FULL = "the extended attributes of this file exceed the limit of its file system"


def stored_size(values: Mapping[str, bytes]) -> int:
    """Return an upper bound for the bytes that attributes take on ext4, which has the tightest limit."""
    return sum(20 + len(key) + len(value) for key, value in values.items())


@define(eq=False)
class InodeMetadata:
    """Keeps everything in extended attributes of the object, in the form of a GlusterFS brick.

    Every method takes the gfid of the object, and `at`, through which the object can be reached; it may need only one
    of them. `trusted.gfid2path.*` tells people's tools the names of an object. It is updated where it exists, and never
    added. Its key contains a hash: without the extra `fast` an old name is removed and the new one is not added.
    """

    apart: ClassVar[bool] = False
    """Whether the metadata are in a file of their own, which must be synced together with the object."""

    disk: Disk
    _pathless: set[Gfid] = field(factory=set, init=False)
    """Objects without `trusted.gfid2path.*`. They will not get one, because only this brick writes here."""

    def claim(self, at: Where, st: os.stat_result, place: Place) -> tuple[Gfid, bool] | None:
        """The gfid that is stored with the object, and whether it counts without a handle. None: there is none."""
        value = self.get(Gfid(), at, GFID_KEY)
        return None if value is None or len(value) != 16 else (Gfid(value), True)

    def record(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place, new: bool = False) -> None:
        """Give an object its gfid. `new`: the object has just been made, and has no attributes yet."""
        self._set(at, GFID_KEY, gfid)
        if new:
            self._remember_pathless(gfid)

    def record_with(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place, values: Mapping[str, bytes]) -> None:
        """Give a new object its gfid, and these attributes."""
        self.record(gfid, at, st, place, new=True)
        self.set_all(gfid, at, values)

    def forget(self, gfid: Gfid) -> None:
        """The object is gone."""
        self._pathless.discard(gfid)

    def restore(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place = NOWHERE) -> None:
        """Make sure that the object itself says the gfid that its handle says. Only metadata apart from the object can
        be lost in a power loss, so there is nothing to do here."""

    def gfids(self, after: Gfid, most: int) -> list[Gfid]:
        """The next gfids, at most `most`, of which metadata are kept apart from the objects."""
        return []

    def places_of(self, gfid: Gfid) -> list[Place]:
        """The places where an object may be that has no handle."""
        return []

    # --- names that change -------------------------------------------------------------------------------------------

    def sync_earlier_move(self, found: Found) -> None:
        """Called before an object is moved: bring an earlier move to the disk, if only the metadata of that move tell
        where the object is."""

    def before_rename(self, found: Found, new: Place) -> None:
        """Record where an object is about to be, so that a crash during the rename loses nothing."""

    def after_rename(self, found: Found, at: Where, old: Place, new: Place) -> None:
        if not found.is_dir:
            self._names_changed(found.gfid, at, gone=old, come=new)

    def rename_failed(self, found: Found) -> None:
        """The object stays where it was."""

    def linked(self, gfid: Gfid, at: Where, new: Place) -> None:
        self._names_changed(gfid, at, gone=None, come=new)

    def unlinked(self, gfid: Gfid, at: Where, old: Place) -> None:
        self._names_changed(gfid, at, gone=old, come=None)

    def _names_changed(self, gfid: Gfid, at: Where, gone: Place | None, come: Place | None) -> None:
        if gfid in self._pathless:
            return
        known = [key for key in self.disk.listxattr(at, follow_symlinks=False) if key.startswith(PATH_PREFIX)]
        if not known:
            self._remember_pathless(gfid)
            return
        old = None if gone is None else _path_value(gone)
        for key in known:
            if self._get(at, key) == old:
                self._remove(at, key)
        if come is not None and xxhash is not None:
            new = _path_value(come)
            self._set(at, PATH_PREFIX + xxhash.xxh64_hexdigest(new, seed=0), new)

    def _remember_pathless(self, gfid: Gfid) -> None:
        if len(self._pathless) >= PATHLESS_MAX:
            self._pathless.clear()
        self._pathless.add(gfid)

    # --- modes that were widened for a healer (owner_access.py), in an ordinary user's brick only --------------------

    def lend(self, gfid: Gfid, mode: int, wider: int) -> None:
        """Record that an object's mode is about to be widened."""

    def lent(self) -> dict[Gfid, tuple[int, int]]:
        """The recorded objects, each with its former mode and the wider one."""
        return {}

    def taken_back(self, gfid: Gfid) -> None:
        """The mode is restored."""

    # --- extended attributes -----------------------------------------------------------------------------------------

    def get(self, gfid: Gfid, at: Where, key: str) -> bytes | None:
        """One attribute; None if the object does not have it."""
        return self._get(at, key)

    def set(self, gfid: Gfid, at: Where, key: str, value: bytes, flags: int = 0) -> None:
        """EEXIST ENODATA (by the flags of setxattr(2)) ENOSPC; E2BIG the object's xattr space is full."""
        self._set(at, key, value, flags)

    def set_all(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """Set several attributes, one after the other; all or none if the store can do that."""
        for key, value in values.items():
            self._set(at, key, value, flags)

    def remove(self, gfid: Gfid, at: Where, key: str) -> None:
        """ENODATA."""
        self._remove(at, key)

    def keys(self, gfid: Gfid, at: Where) -> list[str]:
        try:
            if isinstance(at, int):
                return self.disk.listxattr(at)
            return self.disk.listxattr(at, follow_symlinks=False)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            return []

    def all(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        """Every attribute that callers may see."""
        shown = filterfalse(is_bookkeeping, self.keys(gfid, at))
        return {key: value for key in shown if (value := self._get(at, key)) is not None}

    def some(self, gfid: Gfid, at: Where, wanted: frozenset[str]) -> dict[str, bytes]:
        """Those of these attributes that the object has. Most objects have none. So if there are several to ask for,
        the object's own are listed first: one system call, and none for each attribute that is not there."""
        keys = wanted if len(wanted) == 1 else wanted.intersection(self.keys(gfid, at))
        return {key: value for key in keys if (value := self.get(gfid, at, key)) is not None}

    def counters(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        """The marks of replication that an object bears; marks that are not there count as zero."""
        return self._counters_among(self.keys(gfid, at), at)

    def _counters_among(self, keys: Iterable[str], at: Where) -> dict[str, bytes]:
        found: dict[str, bytes] = {}
        for key in keys:
            if index_of(key) is not None and (value := self._get(at, key)) is not None:
                found[key] = value
        return found

    def counters_with_space(self, gfid: Gfid, at: Where, wanted: Mapping[str, bytes]) -> dict[str, bytes]:
        """As `counters`, but raise E2BIG unless the `wanted` counters would fit on the object too."""
        keys = self.keys(gfid, at)
        found = self._counters_among(keys, at)
        if self._is_crowded(at, keys, {}):
            with self._padded(at, stored_size({key: wanted[key] for key in wanted if key not in found})):
                pass
        return found

    def reserving(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], size: int) -> AbstractContextManager[None]:
        """Return a context in which setting `values` fails with E2BIG unless `size` bytes remain for counters."""
        keys = self.keys(gfid, at)
        if not self._is_crowded(at, keys, values):
            return nullcontext()
        if all(len(value) <= len(self._get(at, key) or b"") for key, value in values.items()):
            return nullcontext()  # nothing grows
        return self._padded(at, size - stored_size(self._counters_among(keys, at)))

    def _is_crowded(self, at: Where, keys: Iterable[str], new: Mapping[str, bytes]) -> bool:
        """Return whether the callers' attributes, with `new` ones, are large enough to displace the changelog."""
        size = stored_size(new) if new else 0
        for key in keys:
            if size <= SMALL_XATTRS and not key.startswith(AFR_PREFIX) and not is_bookkeeping(key) and key not in new:
                size += stored_size({key: self._get(at, key) or b""})
        return size > SMALL_XATTRS

    @contextmanager
    def _padded(self, at: Where, size: int) -> Iterator[None]:
        """Occupy `size` bytes of the object's xattr space. No system call reports how much of it is free.

        If the disk itself is full, nothing is occupied: `SpareRoom` provides for the counters then.
        """
        try:
            if size > 0:
                self._set(at, PADDING_KEY, bytes(max(size - stored_size({PADDING_KEY: b""}), 0)))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
        try:
            yield
        finally:
            with suppress(OSError):
                self._remove(at, PADDING_KEY)

    def together(self) -> AbstractContextManager[None]:
        """Changes made within the context take effect all or none, if the store can do that."""
        return nullcontext()

    def sync(self) -> None:
        """Bring metadata that are kept apart from the objects to the disk. May be called on any thread."""

    def make_room(self) -> None:
        """The disk is full: give back what metadata that are kept apart take for a while."""

    def close(self) -> None:
        """The last call."""

    def _get(self, at: Where, key: str) -> bytes | None:
        try:
            if isinstance(at, int):
                return self.disk.getxattr(at, key)
            return self.disk.getxattr(at, key, follow_symlinks=False)
        except OSError as error:
            if error.errno not in _ABSENT:
                raise
            return None

    def _set(self, at: Where, key: str, value: bytes, flags: int = 0) -> None:
        try:
            if isinstance(at, int):
                self.disk.setxattr(at, key, value, flags)
            else:
                self.disk.setxattr(at, key, value, flags, follow_symlinks=False)
        except OSError as error:
            if error.errno != errno.ENOSPC or not self._exceeds_limit(at, key, value):
                raise
            raise fail(errno.E2BIG, XATTRS_FULL) from None

    def _exceeds_limit(self, at: Where, key: str, value: bytes) -> bool:
        """Return whether ENOSPC meant the limit for one object. ext4 and Btrfs use the same errno for a full disk."""
        with suppress(OSError), ExitStack() as opened:
            present = {each: self._get(at, each) or b"" for each in InodeMetadata.keys(self, Gfid(), at)}
            if stored_size(present | {key: value}) > SMALL_XATTRS:
                if not isinstance(at, int):
                    at = self.disk.open(at, os.O_PATH | os.O_NOFOLLOW)
                    opened.callback(self.disk.close, at)
                space = self.disk.fstatvfs(at)
                return space.f_bavail * space.f_frsize >= FREE_BYTES_MIN
        return False

    def _remove(self, at: Where, key: str) -> None:
        if isinstance(at, int):
            self.disk.removexattr(at, key)
        else:
            self.disk.removexattr(at, key, follow_symlinks=False)


def _path_value(place: Place) -> bytes:
    parent, name = place
    return f"{parent.text}/".encode() + name


def trusted_allowed(disk: Disk, at: Where, new: bool = False) -> bool:
    """Whether this process may keep `trusted.*` attributes here.

    That depends on more than the user id, so it is tried. It is tried with the key that matters most: a mounted
    GlusterFS volume refuses that one, and takes any other. On a `new` brick the key must also show in a listing,
    because the marks of replication are found by listing them: NTFS-3G takes such keys, and lists none.
    """
    metadata = InodeMetadata(disk)
    try:
        metadata.set(Gfid(), at, GFID_KEY, ROOT_GFID)
    except OSError as error:
        if error.errno in (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP):
            return False
        raise
    listed = not new or GFID_KEY in metadata.keys(Gfid(), at)
    with suppress(OSError):
        metadata.remove(Gfid(), at, GFID_KEY)
    return listed
