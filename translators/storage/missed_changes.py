"""The change journal: the rules by which a brick records the changes that other replicas missed.

`common.missed_changes` explains its purpose. Each directory entry has one part for each replica that missed a change to
it. A part holds the pre-image: the object that was at that name before the first missed change. A file's contents are
journaled in the same way, under the empty name. So is the tombstone of a removed object, under its `tombstone_id`.
"""

import errno
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from itertools import islice
from typing import NamedTuple

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, Iatt, Xdata, fail
from volgraph.graph.xdata import MISSED_KEY, ONE_NAME_KEY, PRE_IMAGE_KEY

from ..common.missed_changes import (
    ALL_REPLICAS,
    LACKED,
    MOVED,
    NOTHING,
    PAGE_BYTES,
    PART,
    MissedChange,
    PreImage,
    PreImageXdata,
    addressee,
    is_replica_tag,
    object_of,
    pack,
    pack_pre_image,
    replica_tag,
    tombstone_id,
    unpack,
)
from . import permissions
from .base import check_name
from .changelog import XATTROP, counts, index_of, marked

type Parts = Mapping[str, PreImage]
"""The pre-images of one name, by replica tag."""

NO_SPACE = frozenset(
    (
        *(errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EMLINK, errno.ENAMETOOLONG),
        *(errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS),  # a file system without symlinks
    )
)
"""Errors after which an entry is omitted from the journal. The counters for its change are still updated."""

FORGET_BATCH = 2000
"""The maximum number of names that one call deletes. Each takes about 100 µs on a disk."""

FORGET_FILES_BATCH = 200
GONE_MAX = 1000
"""The number of removed objects that are remembered until the caller reports which replicas missed the removal."""
NAMED_MAX = 20_000
"""The maximum number of files that are tracked because a replica has them under an old name."""


class _Listing(NamedTuple):
    gfid: Gfid
    names: list[bytes]


class ChangeJournal(ABC):
    """The change journal of one brick, by object. Subclasses provide the storage."""

    _listing: _Listing | None = None
    """The object that was read last and its sorted names, cached because a long journal is read in many pages."""

    _named: dict[Gfid, set[str]] | None = None
    """For each file, the replicas that the journal shows to have it under an old name. None until first loaded."""

    @cached_property
    def _gone(self) -> OrderedDict[Gfid, None]:
        """Recently removed objects. A plain dict would scan past all deleted slots to find its first key."""
        return OrderedDict()

    # --- storage ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def files(self) -> list[Gfid]:
        """Return the files that have a journaled pre-image of their contents."""

    @abstractmethod
    def directories(self) -> list[Gfid]:
        """Return the directories that have journaled entries."""

    def _has_any(self, gfid: Gfid) -> bool:
        """Return False if it is known without I/O that the object has no entries."""
        return True

    @abstractmethod
    def _names(self, gfid: Gfid) -> Iterable[bytes]: ...

    @abstractmethod
    def _parts(self, gfid: Gfid, name: bytes) -> Parts: ...

    @abstractmethod
    def _keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        """Replace the parts of a name. After an error in `NO_SPACE`, the old parts must be intact."""

    @abstractmethod
    def _drop(self, gfid: Gfid, name: bytes) -> None:
        """Remove the parts of a name, if there are any."""

    @abstractmethod
    def _drop_all(self, gfid: Gfid) -> None: ...

    # --- for the fops of the brick ------------------------------------------------------------------------------------

    def before_xattrop(
        self,
        call: Call,
        gfid: Gfid,
        stored: Mapping[str, bytes],
        wanted: Mapping[str, bytes],
        blaming: Collection[Gfid],
    ) -> None:
        """Update the journal before an xattrop changes counters from `stored` to `wanted`.

        `blaming` holds the objects that currently blame a replica. The call's entries are journaled before the counters
        change, so a crash in between cannot leave blame without its entries.
        """
        if XATTROP in map(index_of, wanted):
            if not blaming:
                self._forget_files()
            self.drop_leftovers(gfid, stored, wanted)
        if call.xdata and MISSED_KEY in call.xdata and permissions.exempt(call):
            for owner, entry in (addressee(gfid, each) for each in unpack(call.xdata[MISSED_KEY])):
                self.add(owner, [entry])

    def _forget_files(self) -> None:
        """Delete some content pre-images and tombstones, because no object blames a replica.

        They stay if the last blame has just been removed with its directory, and is about to be stored on the parent.
        """
        files = self.files()
        if not files or not any(directory in self._gone for directory in self.directories()):
            self._named = {}
            for file in files[:FORGET_FILES_BATCH]:
                self._drop(file, b"")

    def answer(self, call: Call) -> bytes:
        """Handle a getxattr of the root: return one journal page of the object named in xdata. May raise EINVAL."""
        gfid, after = object_of(call.asked(MISSED_KEY))
        if not isinstance(name := call.asked(ONE_NAME_KEY), bytes):
            return self.page(gfid, after)
        check_name(NULL_GFID, name)  # the name becomes a path component, and a peer may send any bytes
        return pack(MissedChange(name, copy, pre_image) for copy, pre_image in sorted(self._parts(gfid, name).items()))

    def forget_requested(self, call: Call) -> None:
        """Handle a removexattr of the root: delete the entries named in xdata.

        The work per call for one replica is limited, because it blocks other callers. Raises EAGAIN if entries remain
        and the call must be repeated, or EINVAL for a malformed request.
        """
        gfid, copy = object_of(call.asked(MISSED_KEY))
        if not self.forget(gfid, copy.removeprefix(PART).decode("ascii", "replace"), FORGET_BATCH):
            raise fail(errno.EAGAIN, gfid.text)

    def pre_image_xdata(self, gone: Iatt | None, moved: Iatt | None = None) -> Xdata:
        """Return the reply xdata for a call that removes, replaces or renames objects.

        It identifies each object, and includes any journaled pre-images of its contents.
        """
        if not (gone and self._parts(gone.gfid, b"")) and not (moved and self._parts(moved.gfid, b"")):
            return PreImageXdata(gone, moved)
        packed = b""
        for name, iatt in ((b"", gone), (MOVED, moved)):
            if iatt is not None:
                packed += pack_pre_image(name, iatt)
                if parts := self.contents(iatt.gfid):
                    packed += pack(attrs.evolve(entry, name=name) for entry in parts)
        return {PRE_IMAGE_KEY: packed}

    # --- writing ------------------------------------------------------------------------------------------------------

    def add(self, gfid: Gfid, missed: Iterable[MissedChange]) -> None:
        """Add entries to the journal.

        The first entry for a name and a replica wins. A later one replaces it only if the first says that the name did
        not exist, or if the later one says that the replica now holds contents written by the volume itself.
        """
        for entry in missed:
            if not _is_valid_entry(entry):
                continue
            with _IgnoreNoSpace():
                if entry.name:
                    self._note_named(entry.copy, entry.pre_image)
                parts = self._parts(gfid, entry.name)
                known = parts.get(entry.copy, parts.get(ALL_REPLICAS))
                is_removal = entry.pre_image.gfid in self._gone
                if is_removal and known is not None:
                    self._keep_last_state(entry.pre_image.gfid, entry)
                ours = entry.pre_image.is_ours and not entry.name
                if known is None or (entry.pre_image != known and (known in (NOTHING, LACKED) or ours)):
                    self._replace(gfid, entry.name, parts, {**parts, entry.copy: entry.pre_image})
                if is_removal and known is None and entry.name:
                    self._keep_last_state(tombstone_id(entry.pre_image.gfid), entry)

    def _keep_last_state(self, gfid: Gfid, removed: MissedChange) -> None:
        """Journal the final state of a removed object under `gfid`, where it can be found without its name.

        That is normally its `tombstone_id`, which no heal reads. It is the object's own gfid if the replica missed an
        earlier change to this name. A heal then needs the state: the replica may have applied changes in between, and
        may have the object under this name or another.
        """
        known = self._parts(gfid, b"")
        last = _either(known.get(removed.copy, removed.pre_image), removed.pre_image)
        self._replace(gfid, b"", known, {**known, removed.copy: last})

    def drop_leftovers(self, gfid: Gfid, stored: Mapping[str, bytes], wanted: Mapping[str, bytes]) -> None:
        """Delete a replica's old entries when its blame begins or ends, before counters go from `stored` to `wanted`.

        They belong to an earlier outage, and would be mistaken for changes that the replica misses from now on.
        """
        if not self._has_any(gfid):
            return
        copies = [
            replica_tag(key)
            for key, value in wanted.items()
            if index_of(key) == XATTROP and counts(value) != counts(stored.get(key, b""))
        ]
        if copies and XATTROP not in marked(stored):
            copies = [ALL_REPLICAS]
        for copy in copies:
            with _IgnoreNoSpace():
                self.forget(gfid, copy)

    def forget(self, gfid: Gfid, copy: str = ALL_REPLICAS, most: int | None = None) -> bool:
        """Delete the entries of one replica, or of all, and the tombstones of the objects that they name.

        For one replica, stop after `most` names and return False if entries remain.
        """
        left, forgotten = False, 0
        for name in self._names(gfid):
            parts = self._parts(gfid, name)
            tags = parts.keys() & {copy} if copy else set(parts)
            forgotten += bool(tags)
            if copy and most is not None and forgotten > most:
                return False
            for tag in sorted(tags):
                if name and parts[tag].gfid != NULL_GFID:
                    self._drop_parts(tombstone_id(parts[tag].gfid), b"", {tag})
            self._drop_parts(gfid, name, tags)
            left = left or len(tags) < len(parts)
        if not left:
            self._drop_all(gfid)
        self._listing = None
        return True

    def _drop_parts(self, gfid: Gfid, name: bytes, tags: Collection[str]) -> None:
        parts = self._parts(gfid, name)
        rest = {tag: pre_image for tag, pre_image in parts.items() if tag not in tags}
        if not rest:
            self._drop(gfid, name)
        elif len(rest) < len(parts):
            self._replace(gfid, name, parts, rest)

    def forget_contents(self, gfid: Gfid) -> None:
        """Like `forget`, for a file whose blame of all replicas is about to be cleared."""
        self._drop(gfid, b"")

    def removed(self, gfid: Gfid, last: Iatt | None = None) -> None:
        """Delete an object's content pre-images after its last name was removed.

        The journaled entries of a directory remain until all replicas have removed those names.

        A replica that missed a rename of the file still has it under the old name, and may have applied changes to it
        since. For such replicas the `last` state stays journaled. Otherwise their copies would appear to be edited out
        of band, and the file would be resurrected from them.
        """
        if last is not None and not last.is_dir and (copies := self._under_old_name(gfid)):
            known, now = self._parts(gfid, b""), PreImage.of(last)
            with _IgnoreNoSpace():
                self._replace(gfid, b"", known, {copy: _either(known.get(copy, now), now) for copy in copies})
        else:
            self._drop(gfid, b"")
        self._gone[gfid] = None
        if len(self._gone) > GONE_MAX:
            self._gone.popitem(last=False)

    @property
    def may_have_old_names(self) -> bool:
        """False if no replica is known to have a file under a name that the volume has since changed."""
        return self._named is None or bool(self._named)

    def _under_old_name(self, gfid: Gfid) -> Collection[str]:
        """Return the replicas that have this file under a name that the volume has since changed, and untrack it."""
        if self._named is None:  # the first removal since the brick was opened
            self._named = {}
            names = ((each, name) for each in self.directories() for name in self._names(each) if name)
            for directory, name in islice(names, NAMED_MAX):
                for copy, pre_image in self._parts(directory, name).items():
                    self._note_named(copy, pre_image)
        return self._named.pop(gfid, ())

    def _note_named(self, copy: str, pre_image: PreImage) -> None:
        if self._named is None or pre_image.gfid == NULL_GFID or pre_image.is_directory or pre_image.gfid in self._gone:
            return
        self._named[pre_image.gfid] = {copy, *self._named.pop(pre_image.gfid, ())}
        if len(self._named) > NAMED_MAX:
            del self._named[next(iter(self._named))]

    def _replace(self, gfid: Gfid, name: bytes, old: Parts, new: Parts) -> None:
        if not old and self._listing is not None and self._listing.gfid == gfid:
            self._listing = None
        try:
            self._keep(gfid, name, new)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            if not old.items() <= new.items():
                self._drop(gfid, name)  # a missing entry is better than a wrong one

    # --- reading ------------------------------------------------------------------------------------------------------

    def contents(self, gfid: Gfid) -> list[MissedChange]:
        """Return the pre-images of a file's contents, one for each replica that missed a change."""
        return [MissedChange(b"", copy, pre_image) for copy, pre_image in sorted(self._parts(gfid, b"").items())]

    def page(self, gfid: Gfid, after: bytes) -> bytes:
        """Return one packed page of the entries for the names that follow `after`."""
        if self._listing is None or self._listing.gfid != gfid:
            self._listing = _Listing(gfid, sorted(self._names(gfid)))
        names = self._listing.names
        page = bytearray()
        for at in range(bisect_right(names, after) if after else 0, len(names)):
            parts = self._parts(gfid, names[at])
            page += pack(MissedChange(names[at], copy, pre_image) for copy, pre_image in sorted(parts.items()))
            if len(page) >= PAGE_BYTES:
                break
        if not page:
            self._listing = None  # the listing has been read to its end
        return bytes(page)


def _either(one: PreImage, other: PreImage) -> PreImage:
    """Merge two pre-images, keeping as much of both as can be stored."""
    return one.joined(other).each[0]


def addresses_journal(call: Call, gfid: Gfid, key: str) -> bool:
    """Return whether an xattr call addresses the journal. Only root and internal calls can access it."""
    return key == MISSED_KEY and gfid == ROOT_GFID and permissions.exempt(call) and call.asked(key) is not None


def _is_valid_entry(entry: MissedChange) -> bool:
    """Return whether the entry is safe to store. Its name and tag reach the disk, and a peer may send any bytes."""
    try:
        if entry.name:
            check_name(NULL_GFID, entry.name)
    except OSError:
        return False
    return is_replica_tag(entry.copy)


class _IgnoreNoSpace:
    """A context that suppresses the errors in `NO_SPACE`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, OSError) and error.errno in NO_SPACE
