"""Changelog counters, kept consistent with the heal index.

The counters are stored in xattrs. An object is added to an index before its first counter for that index is set, and
removed after the last is cleared. A crash can therefore leave an extra entry but never a missing one.
"""

import errno
import os
import struct
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache, lru_cache, partial

from attrs import define, field

from volgraph.graph import ROOT_GFID, Call, Gfid, XattropKind
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.common.descriptors import SHORTAGE
from volgraph.translators.storage.base import check_counter_name
from volgraph.translators.storage.changelog import (
    AFR_PREFIX,
    DIRTY,
    ENTRY_CHANGES,
    INDEXES,
    XATTROP,
    apply_xattrop,
    index_of,
    marked,
)
from volgraph.translators.storage.drift import MirrorClients
from volgraph.translators.storage.strict.parking import RECORD_KEY

from .handles import handle_name
from .metadata import InodeMetadata
from .paths import Where, touch
from .space import FULL, Ballast

# --- the on-disk heal index -------------------------------------------------------------------------------------------
# In GlusterFS's format, `.glusterfs/indices/{xattrop,dirty}/` holds one link per listed gfid.

INDEX_DIRECTORY = b"indices"
_NO_LINK = frozenset((errno.EMLINK, errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS))


@define(eq=False)
class BlameGroups:
    """The objects of the xattrop index by their `blaming_keys`, so that a filtered listing skips whole groups.

    An object has no keys from each write of a counter until the next such listing reads them.
    """

    _groups: dict[frozenset[str], dict[Gfid, None]] = field(factory=dict)

    def put(self, gfid: Gfid, keys: frozenset[str] = frozenset()) -> None:
        self.discard(gfid)
        self._groups.setdefault(keys, {})[gfid] = None

    def discard(self, gfid: Gfid) -> None:
        for keys, group in list(self._groups.items()):
            group.pop(gfid, None)
            if not group:
                del self._groups[keys]

    def keys_of(self, gfid: Gfid) -> frozenset[str] | None:
        return next((keys for keys, group in self._groups.items() if gfid in group), None)

    def select(self, passes: Callable[[frozenset[str]], bool]) -> list[Gfid]:
        return [gfid for keys, group in self._groups.items() if passes(keys) for gfid in group]


@define(eq=False)
class DiskIndex:
    """The on-disk heal indexes. Each entry is a hard link to a base file in the same directory.

    An object is added before its first counter is set and removed after its last is cleared, so a crash can leave an
    extra entry but never a missing one. The entries are also cached in memory, which is safe because only this brick
    writes them.
    """

    disk: Disk
    fd: int
    new_gfid: Callable[[], Gfid]
    read_only: bool = False
    listed: dict[str, dict[Gfid, None]] = field(init=False)
    blame: BlameGroups = field(factory=BlameGroups, init=False)
    _files: dict[str, bytes] = field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self.listed = {index: {} for index in (*INDEXES, ENTRY_CHANGES)}
        if not self.read_only:
            for directory in (INDEX_DIRECTORY, *(_directory_of(index) for index in INDEXES)):
                with suppress(FileExistsError):
                    self.disk.mkdir(directory, 0o700, dir_fd=self.fd)
        for index in INDEXES:
            try:
                self._read(index)
            except FileNotFoundError:
                if not self.read_only:
                    raise
        for gfid in self.listed[XATTROP]:
            self.blame.put(gfid)

    def _read(self, index: str) -> None:
        directory = self.disk.open(_directory_of(index), os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.fd)
        try:
            names = self.disk.listdir(directory)
        finally:
            self.disk.close(directory)
        for name in sorted(names):
            try:
                self.listed[index][Gfid.from_text(name)] = None
            except ValueError:
                if name.startswith(f"{index}-"):
                    self._files[index] = _directory_of(index) + b"/" + os.fsencode(name)

    def add(self, indexes: Iterable[str], gfid: Gfid) -> None:
        for index in indexes:
            if gfid not in self.listed[index]:
                self._add(index, gfid)
                self.listed[index][gfid] = None
            if index == XATTROP:
                self.blame.put(gfid)

    def drop(self, indexes: Iterable[str], gfid: Gfid) -> None:
        for index in indexes:
            if gfid in self.listed[index]:
                self._drop(index, gfid)

    def keep(self, indexes: Collection[str], gfid: Gfid) -> None:
        """Remove the object from every index that is not in `indexes`."""
        for index in INDEXES:
            if index not in indexes and gfid in self.listed[index]:
                self._drop(index, gfid)

    def _drop(self, index: str, gfid: Gfid) -> None:
        try:  # noqa: SIM105 (`suppress` takes a third as long as the system call)
            self.disk.unlink(_entry(index, gfid), dir_fd=self.fd)
        except FileNotFoundError:
            pass
        del self.listed[index][gfid]
        if index == XATTROP:
            self.blame.discard(gfid)

    def _add(self, index: str, gfid: Gfid) -> None:
        entry = _entry(index, gfid)
        try:
            self._link(index, entry)
        except FileExistsError:
            return
        except OSError as error:
            if error.errno not in _NO_LINK and error.errno != errno.ENOENT:
                raise
            self._files.pop(index, None)  # the base file has too many links or is gone: start a new one
            try:
                self._link(index, entry)
            except OSError as again:
                if again.errno not in _NO_LINK:
                    raise
                self._touch(entry)

    def _link(self, index: str, entry: bytes) -> None:
        file = self._files.get(index)
        if file is None:
            file = _directory_of(index) + f"/{index}-{self.new_gfid().text}".encode()
            self._touch(file)
            self._files[index] = file
        self.disk.link(file, entry, src_dir_fd=self.fd, dst_dir_fd=self.fd, follow_symlinks=False)

    def _touch(self, name: bytes) -> None:
        try:
            touch(self.disk, name, self.fd)
        except OSError as error:
            if error.errno not in SHORTAGE:
                raise
            with suppress(FileExistsError):  # mknod needs no descriptor, but not every file system has it
                self.disk.mknod(name, 0o600, dir_fd=self.fd)


@cache
def _directory_of(index: str) -> bytes:
    return INDEX_DIRECTORY + b"/" + index.encode()


@lru_cache(maxsize=256)  # an entry is usually dropped soon after it is added
def _entry(index: str, gfid: Gfid) -> bytes:
    return _directory_of(index) + handle_name(gfid)[5:]


# --- planning counter updates -----------------------------------------------------------------------------------------
# Pure functions that compute the effect of an xattr update on an object's changelog counters.

type Pairs = tuple[tuple[str, bytes], ...]


@define(eq=False)
class CounterUpdate:
    """A planned xattr update. Instances are shared between objects and must not be modified."""

    before: Mapping[str, bytes]
    """All counters of the object before the update."""
    values: Mapping[str, bytes]
    """The xattrs to set, in order."""
    after: dict[str, bytes]
    """All counters after the update."""
    indexes: Collection[str]
    """The heal indexes that must list the object after the update."""
    touches_blame: bool


def setting(before: Mapping[str, bytes], values: Mapping[str, bytes]) -> CounterUpdate:
    """Return the change that sets `values` on an object with the counters `before`."""
    after = {key: value for key, value in {**before, **values}.items() if index_of(key)}
    return CounterUpdate(before, values, after, marked(after), XATTROP in map(index_of, values))


@lru_cache(maxsize=64)
def counting(kind: XattropKind, before: Pairs, sent: Pairs) -> tuple[dict[str, bytes], CounterUpdate] | None:
    """Return the reply to an xattrop and the change it makes, or None if a key is not a changelog counter.

    Results are cached, because nearly all transactions apply the same deltas. Raises EPERM, ERANGE or EINVAL for a key
    that xattrop may not change.
    """
    for key, _ in sent:
        check_counter_name(key)
    if not all(index_of(key) for key, _ in sent):
        return None
    answer, wanted = apply_xattrop(kind, dict(before), dict(sent))
    return answer, setting(dict(before), wanted)


# --- applying counter updates -----------------------------------------------------------------------------------------

CHANGELOG_BYTES = 512
"""The xattr space of each object that is reserved for counters. That is enough for about nine of them."""
ROOT_CHANGELOG_BYTES = 1024
"""The root also stores a mirror's membership and history, which grow."""

_OF_TRANSLATORS = "trusted."
"""A mirror or a pool must store such xattrs before it can remove a file."""
_RESERVED = (AFR_PREFIX, RECORD_KEY)
_PRE_OPS = (struct.pack(">3I", 1, 0, 0), struct.pack(">3I", 0, 0, 1))
"""What the pre-op of a data or entry change adds. Metadata changes are exempt: `removexattr` must work."""


@define(eq=False)
class XattrWriter:
    """Sets and removes xattrs, and updates the heal index for those that are changelog counters.

    A transaction updates the counters twice, in its pre-op and its post-op. In between, the counters of an open file
    are cached, because only this class writes them. At other times they are read from disk, because the operator may
    have repaired them out of band.
    """

    metadata: InodeMetadata
    index: DiskIndex
    opens: Mapping[Gfid, int]
    """The open count of each open file."""
    ballast: Ballast
    _known: dict[Gfid, dict[str, bytes]] = field(factory=dict, init=False)
    """The cached counters of open files with a transaction in progress."""
    unchanged: dict[Gfid, None] = field(factory=dict, init=False)
    """Files whose counters have not changed since a healer read them. The healer adds them; any update removes them."""

    def made(self, gfid: Gfid) -> None:
        """Record that a new open file has no counters. Its first transaction is about to begin."""
        self._known[gfid] = {}

    def closed(self, gfid: Gfid) -> None:
        """Drop the cached counters of a file that is no longer open."""
        self._known.pop(gfid, None)

    def counters(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        """Return an object's counters. The caller must not modify the result."""
        known = self._known.get(gfid)
        return self.metadata.counters(gfid, at) if known is None else known

    def counters_before(self, gfid: Gfid, at: Where, sent: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the counters to which an xattrop applies. E2BIG: it is a pre-op, and its post-op might not fit.

        A pre-op names every counter that the transaction may set. Failing now leaves the object unchanged, whereas
        after the write there would be no way to record which replica missed it.
        """
        known = self._known.get(gfid)
        if known is not None:
            return known
        if len(sent) > 1 and any(value in _PRE_OPS and index_of(key) == DIRTY for key, value in sent.items()):
            return self.metadata.counters_with_space(gfid, at, sent)
        return self.metadata.counters(gfid, at)

    def reserving(
        self, call: Call, mirrors: MirrorClients, gfid: Gfid, at: Where, values: Mapping[str, bytes]
    ) -> AbstractContextManager[None]:
        """Return a context in which `values` cannot take the xattr space that is reserved for the changelog.

        The reserve applies only below a mirror. Healers are exempt, because they copy what a replica already has.
        """
        if call.internal or call.client not in mirrors or all(key.startswith(_RESERVED) for key in values):
            return nullcontext()
        return self.metadata.reserving(gfid, at, values, ROOT_CHANGELOG_BYTES if gfid == ROOT_GFID else CHANGELOG_BYTES)

    def set(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """Set xattrs. Raises EEXIST or ENODATA according to the setxattr(2) `flags`, or ENOSPC."""
        if any(map(index_of, values)):
            self.count(gfid, at, setting(self.counters(gfid, at), values), flags)
        else:
            self._set_others(gfid, at, values, flags)

    def _set_others(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """Set xattrs that are not counters. On a full disk, those of translators may also use the ballast."""
        for key in values:
            if key.startswith(_OF_TRANSLATORS):
                return self.ballast.lend(partial(self.metadata.set_all, gfid, at, values, flags))
        return self.metadata.set_all(gfid, at, values, flags)

    def set_initial(self, gfid: Gfid, at: Where, values: Mapping[str, bytes]) -> None:
        """Like `set`, for a new object, which has no counters yet."""
        for key in values:
            if index_of(key):
                return self.count(gfid, at, setting({}, values))
        return self._set_others(gfid, at, values)

    def count(self, gfid: Gfid, at: Where, change: CounterUpdate, flags: int = 0) -> None:
        """Like `set`, for a precomputed change."""
        try:
            self._count(gfid, at, change, flags)
        except OSError as error:
            if error.errno not in FULL:
                raise
            is_new = any(map(any, change.values.values()))
            self.ballast.lend(partial(self._count, gfid, at, change, flags), is_new)

    def _count(self, gfid: Gfid, at: Where, change: CounterUpdate, flags: int) -> None:
        self.unchanged.pop(gfid, None)
        if indexes := change.indexes:
            self.index.add(indexes, gfid)
        try:
            if self.ballast.short:
                self._set_on_full_disk(gfid, at, change.before, change.values, flags)
            else:
                self.metadata.set_all(gfid, at, change.values, flags)
        except BaseException:
            self._unlist(gfid, at)  # some xattrs may have been set, so reread the counters
            raise
        if DIRTY in indexes and gfid in self.opens:
            self._known[gfid] = change.after
        else:
            self._known.pop(gfid, None)
        self.index.keep(indexes, gfid)

    def _set_on_full_disk(
        self, gfid: Gfid, at: Where, before: Mapping[str, bytes], values: Mapping[str, bytes], flags: int
    ) -> None:
        """Set xattrs on a full disk. A zeroed counter is removed, which is equivalent and frees its block."""
        zeros = {key for key, value in values.items() if index_of(key) and not any(value)}
        self.metadata.set_all(gfid, at, {key: values[key] for key in values if key not in zeros}, flags)
        for key in sorted(zeros & before.keys()):
            if self.metadata.get(gfid, at, key) is not None:
                self.metadata.remove(gfid, at, key)

    def remove(self, gfid: Gfid, at: Where, name: str) -> None:
        """Remove an xattr. Raises ENODATA if it does not exist."""
        if name.startswith(_OF_TRANSLATORS):
            self.ballast.lend(partial(self.metadata.remove, gfid, at, name))
        else:
            self.metadata.remove(gfid, at, name)
        if index_of(name) is not None:
            self._unlist(gfid, at)

    def relist(self, gfid: Gfid, at: Where) -> None:
        """List the object in exactly the indexes that its counters require.

        A power loss may keep a counter but lose its index entry. A killed heal leaves entries without counters, which
        no later heal would remove.
        """
        indexes = marked(self.metadata.counters(gfid, at))
        self.index.add(indexes, gfid)
        self.index.keep(indexes, gfid)

    def _unlist(self, gfid: Gfid, at: Where) -> None:
        """Remove the object from each index that its counters do not require."""
        self.unchanged.pop(gfid, None)
        self._known.pop(gfid, None)
        if any(gfid in self.index.listed[index] for index in INDEXES):
            self.index.keep(marked(self.metadata.counters(gfid, at)), gfid)
