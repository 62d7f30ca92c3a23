"""Storage of an object's gfid and xattrs.

`InodeMetadata` stores them as xattrs of the object itself, as GlusterFS does. `SidecarMetadata` uses a database for
those that an unprivileged user may not set on files.
"""

import errno
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import ClassVar

from attrs import define, field

from volgraph.graph import ROOT_GFID, Gfid, fail
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.base import PADDING_KEY, RESERVED_IN_ROOT, is_internal_xattr, is_visible_xattr
from volgraph.translators.storage.changelog import AFR_PREFIX, ID_SUFFIX, index_of

from .paths import NOWHERE, Found, Place, Where, itself

log = get_logger("posix")

try:
    import xxhash
except ImportError:  # optional: installed by the extra `fast`
    xxhash = None  # type: ignore[assignment]

GFID_KEY = "trusted.gfid"
PATH_PREFIX = "trusted.gfid2path."
PATHLESS_MAX = 1 << 16
"""The size limit of the cache of objects that have no `PATH_PREFIX` key."""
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
    """Stores all metadata in the object's xattrs, in the format of a GlusterFS brick.

    Methods take both the object's gfid and `at`, a path or descriptor for it; an implementation may need only one.

    `trusted.gfid2path.*` lists an object's names for administration tools. It is updated on objects that have it, and
    never added to others. Its key contains a hash, so without the extra `fast` an old name is removed but the new one
    is not added.
    """

    apart: ClassVar[bool] = False
    """Whether the metadata is in a separate file, which must be synced together with the object."""

    disk: Disk
    _pathless: set[Gfid] = field(factory=set, init=False)
    """Objects without `trusted.gfid2path.*`. They will not gain one, because only this brick writes here."""

    def claim(self, at: Where, st: os.stat_result, place: Place) -> tuple[Gfid, bool] | None:
        """Return the object's stored gfid and whether it is valid without a handle, or None if there is no gfid."""
        value = self.get(Gfid(), at, GFID_KEY)
        return None if value is None or len(value) != 16 else (Gfid(value), True)

    def record(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place, new: bool = False) -> None:
        """Store an object's gfid. `new` means that the object was just created and has no xattrs yet."""
        self._set(at, GFID_KEY, gfid)
        if new:
            self._remember_pathless(gfid)

    def record_new(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place, values: Mapping[str, bytes]) -> None:
        """Store the gfid and the initial xattrs of a new object."""
        self.record(gfid, at, st, place, new=True)
        self.set_all(gfid, at, values)

    def forget(self, gfid: Gfid) -> None:
        """Drop the metadata of a removed object."""
        self._pathless.discard(gfid)

    def restore(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place = NOWHERE) -> None:
        """Ensure that an object's stored gfid matches its handle.

        A power loss can separate the two only with a sidecar, so this implementation does nothing.
        """

    def gfids(self, after: Gfid, most: int) -> list[Gfid]:
        """Return up to `most` gfids after `after` whose metadata is stored separately from the objects."""
        return []

    def locations_of(self, gfid: Gfid) -> list[Place]:
        """Return the possible locations of an object that has no handle."""
        return []

    # --- renames and links -------------------------------------------------------------------------------------------

    def sync_earlier_move(self, found: Found) -> None:
        """Before a rename, make the object's previous rename durable if only the metadata records its location."""

    def before_rename(self, found: Found, new: Place) -> None:
        """Record an object's new location in advance, so that a crash during the rename loses nothing."""

    def after_rename(self, found: Found, at: Where, old: Place, new: Place) -> None:
        if not found.is_dir:
            self._names_changed(found.gfid, at, gone=old, come=new)

    def rename_failed(self, found: Found) -> None:
        """Undo `before_rename` after the rename has failed."""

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

    # --- modes temporarily widened for a healer (unprivileged bricks only) -------------------------------------------

    def lend(self, gfid: Gfid, mode: int, wider: int) -> None:
        """Record that an object's mode is about to be widened."""

    def lent(self) -> dict[Gfid, tuple[int, int]]:
        """Return the original and the widened mode of each recorded object."""
        return {}

    def taken_back(self, gfid: Gfid) -> None:
        """Record that the original mode has been restored."""

    # --- extended attributes -----------------------------------------------------------------------------------------

    def get(self, gfid: Gfid, at: Where, key: str) -> bytes | None:
        """Return the value of an xattr, or None if the object does not have it."""
        return self._get(at, key)

    def set(self, gfid: Gfid, at: Where, key: str, value: bytes, flags: int = 0) -> None:
        """Set an xattr.

        Raises EEXIST or ENODATA according to the setxattr(2) `flags`, ENOSPC, or E2BIG if the object's xattr space is
        full.
        """
        self._set(at, key, value, flags)

    def set_all(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """Set several xattrs in order, atomically if the store supports that."""
        for key, value in values.items():
            self._set(at, key, value, flags)

    def remove(self, gfid: Gfid, at: Where, key: str) -> None:
        """Remove an xattr. Raises ENODATA if it does not exist."""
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
        """Return all xattrs except those of the brick and its file system."""
        shown = filter(is_visible_xattr, self.keys(gfid, at))
        return {key: value for key in shown if (value := self._get(at, key)) is not None}

    def some(self, gfid: Gfid, at: Where, wanted: frozenset[str]) -> dict[str, bytes]:
        """Return those of the `wanted` xattrs that the object has.

        Most objects have none. If several are wanted, the object's xattrs are therefore listed first, which takes one
        system call instead of one per absent key.
        """
        keys = wanted if len(wanted) == 1 else wanted.intersection(self.keys(gfid, at))
        return {key: value for key in keys if (value := self.get(gfid, at, key)) is not None}

    def counters(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        """Return an object's changelog counters. An absent counter means zero."""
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
            if (
                size <= SMALL_XATTRS
                and not key.startswith(AFR_PREFIX)
                and not is_internal_xattr(key)
                and key not in new
            ):
                size += stored_size({key: self._get(at, key) or b""})
        return size > SMALL_XATTRS

    @contextmanager
    def _padded(self, at: Where, size: int) -> Iterator[None]:
        """Occupy `size` bytes of the object's xattr space. No system call reports how much of it is free.

        If the disk itself is full, nothing is occupied: `Ballast` provides for the counters then.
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
            with best_effort(log):
                self._remove(at, PADDING_KEY)

    def together(self) -> AbstractContextManager[None]:
        """Return a context whose changes are atomic, if the store supports that."""
        return nullcontext()

    def sync(self) -> None:
        """Make separately stored metadata durable. May be called on any thread."""

    def free_space(self) -> None:
        """Free the temporary space of separately stored metadata, because the disk is full. May raise ENOSPC."""

    def close(self) -> None:
        """Close the store. No other call may follow."""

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
        try:
            with ExitStack() as opened:
                present = {each: self._get(at, each) or b"" for each in InodeMetadata.keys(self, Gfid(), at)}
                if stored_size(present | {key: value}) > SMALL_XATTRS:
                    if not isinstance(at, int):
                        at = self.disk.open(at, os.O_PATH | os.O_NOFOLLOW)
                        opened.callback(self.disk.close, at)
                    space = self.disk.fstatvfs(at)
                    return space.f_bavail * space.f_frsize >= FREE_BYTES_MIN
        except OSError as error:  # the caller raises the original error
            log_ignored(log, error)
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
    """Return whether this process can store `trusted.*` xattrs here.

    That depends on more than the uid, so it is probed. The probe uses the key that matters most, because a mounted
    GlusterFS volume rejects that one and accepts any other. On a `new` brick the key must also appear in a listing,
    because changelog counters are found by listing: NTFS-3G accepts such keys but does not list them.
    """
    metadata = InodeMetadata(disk)
    try:
        metadata.set(Gfid(), at, GFID_KEY, ROOT_GFID)
    except OSError as error:
        if error.errno in (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP):
            return False
        raise
    listed = not new or GFID_KEY in metadata.keys(Gfid(), at)
    with best_effort(log):
        metadata.remove(Gfid(), at, GFID_KEY)
    return listed


# --- bricks that were emptied out of band -----------------------------------------------------------------------------
# If the contents of a brick directory are deleted in place, for example with `rm -rf` to free space, the root keeps its
# xattrs, including the id by which a mirror recognizes the replica. The mirror would treat it as a complete replica
# from which all files were deleted, and with only this replica online would show an empty volume. The brick therefore
# removes the mirror's xattrs from the root. It then looks like any new disk, and stays inactive until the operator
# accepts it.


def reset_if_emptied(disk: Disk, root_fd: int) -> bool:
    """Remove the afr xattrs from the root of an emptied replica. Call this before `.glusterfs` is created.

    Return True if `.glusterfs` is missing although the directory was a replica of a mirror. The ids are removed last,
    so the next start resumes an interrupted run.
    """
    try:
        disk.stat(RESERVED_IN_ROOT, dir_fd=root_fd, follow_symlinks=False)
        return False
    except FileNotFoundError:
        pass
    metadata, root = InodeMetadata(disk), itself(root_fd)
    try:
        keys = [key for key in metadata.keys(ROOT_GFID, root) if key.startswith(AFR_PREFIX)]
        if not any(key.endswith(ID_SUFFIX) for key in keys):
            return False
        for key in sorted(keys, key=lambda key: key.endswith(ID_SUFFIX)):
            metadata.remove(ROOT_GFID, root, key)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EROFS):
            raise
        return False  # opening the brick with these xattrs will fail and report the reason
    return True
