"""The record of changes that other copies missed: the rules by which a brick keeps it. graph/missed.py says why.

Each name of a directory has one part for each copy that missed a change of it: the object that stood there before the
first missed change. The contents of a file have such parts too, under the empty name.
"""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from itertools import islice
from typing import TypeAlias

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, Iatt, Xdata, fail
from volgraph.graph.missed import (
    EVERY_COPY,
    LACKED,
    MISSED_KEY,
    MOVED,
    NOTHING,
    ONE_NAME_KEY,
    PAGE_BYTES,
    PART,
    STOOD_KEY,
    Missed,
    Standing,
    Stood,
    addressee,
    copy_tag,
    is_copy_tag,
    object_of,
    pack,
    pack_standing,
    unpack,
)

from . import permission
from .heal_index import XATTROP, counts, index_of, marked
from .name_rules import check_name

Parts: TypeAlias = Mapping[str, Stood]
"""The parts of one name, by copy."""

NO_ROOM = frozenset(
    (
        *(errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EMLINK, errno.ENAMETOOLONG),
        *(errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS),  # a file system without symlinks
    )
)
"""After these errors an entry is left out of the record. The change that it is about is counted all the same."""

FORGOTTEN_AT_ONCE = 2000
"""Names that one call forgets. A disk takes some 100 µs for each."""

FILES_FORGOTTEN_AT_ONCE = 200
GONE_MAX = 1000
"""Removed objects that are remembered until the caller says which copies have missed the removal."""
NAMED_MAX = 20_000
"""Files that are remembered because a copy has them under an old name."""


class MissedRecord(ABC):
    """The record of one brick, by object. Subclasses store it."""

    _listing: tuple[Gfid, list[bytes]] | None = None
    """The object that was read last, and its names in their order: a long record is read in many pages."""

    _named: dict[Gfid, set[str]] | None = None
    """By file, the copies of which an entry for a name says that they have it there. None: not read yet."""

    @cached_property
    def _gone(self) -> OrderedDict[Gfid, None]:
        """The objects that were removed last. A plain dict finds its first key only behind all that were deleted."""
        return OrderedDict()

    # --- storage ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def files(self) -> list[Gfid]:
        """The files whose earlier contents are on record."""

    @abstractmethod
    def directories(self) -> list[Gfid]:
        """The directories of which names are on record."""

    def _has_any(self, gfid: Gfid) -> bool:
        """False if it is known at once that nothing is on record of this object."""
        return True

    @abstractmethod
    def _names(self, gfid: Gfid) -> Iterable[bytes]: ...

    @abstractmethod
    def _parts(self, gfid: Gfid, name: bytes) -> Parts: ...

    @abstractmethod
    def _keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        """Replace the parts of a name. After an error of `NO_ROOM` the old parts are still there."""

    @abstractmethod
    def _drop(self, gfid: Gfid, name: bytes) -> None:
        """Remove the parts of a name, if there are any."""

    @abstractmethod
    def _drop_all(self, gfid: Gfid) -> None: ...

    # --- for the fops of the brick ------------------------------------------------------------------------------------

    def before_counting(
        self,
        call: Call,
        gfid: Gfid,
        stored: Mapping[str, bytes],
        wanted: Mapping[str, bytes],
        blaming: Collection[Gfid],
    ) -> None:
        """Called before an xattrop changes counters from `stored` to `wanted`. `blaming` are the objects that blame a
        copy now. The entries that the call brings are recorded first, so that a crash in between leaves no blame
        without its entries."""
        if XATTROP in map(index_of, wanted):
            if not blaming:  # every copy was healed
                self._named = {}
                for file in self.files()[:FILES_FORGOTTEN_AT_ONCE]:
                    self._drop(file, b"")
            self.drop_leftovers(gfid, stored, wanted)
        if call.xdata and MISSED_KEY in call.xdata and permission.exempt(call):
            for owner, entry in (addressee(gfid, each) for each in unpack(call.xdata[MISSED_KEY])):
                self.add(owner, [entry])

    def answer(self, call: Call) -> bytes:
        """The answer to getxattr of the root: one page of the record. The call's xdata names the object. EINVAL."""
        gfid, after = object_of(call.asked(MISSED_KEY))
        if not isinstance(name := call.asked(ONE_NAME_KEY), bytes):
            return self.page(gfid, after)
        check_name(NULL_GFID, name)  # it becomes a part of a path, and a peer may send any bytes
        return pack(Missed(name, copy, stood) for copy, stood in sorted(self._parts(gfid, name).items()))

    def forget_asked(self, call: Call) -> None:
        """removexattr of the root: forget the entries that the call's xdata names. EINVAL; EAGAIN some are left: call
        again. The number for one call is limited, as other callers wait for it."""
        gfid, copy = object_of(call.asked(MISSED_KEY))
        if not self.forget(gfid, copy.removeprefix(PART).decode("ascii", "replace"), FORGOTTEN_AT_ONCE):
            raise fail(errno.EAGAIN, gfid.text)

    def stood(self, gone: Iatt | None, moved: Iatt | None = None) -> Xdata:
        """The answer to a caller that removes, replaces or moves objects. It names each object, and says what its
        contents were before a copy missed a change of them."""
        if not (gone and self._parts(gone.gfid, b"")) and not (moved and self._parts(moved.gfid, b"")):
            return Standing(gone, moved)
        told = b""
        for name, iatt in ((b"", gone), (MOVED, moved)):
            if iatt is not None:
                told += pack_standing(name, iatt)
                if parts := self.contents(iatt.gfid):
                    told += pack(attrs.evolve(entry, name=name) for entry in parts)
        return {STOOD_KEY: told}

    # --- writing ------------------------------------------------------------------------------------------------------

    def add(self, gfid: Gfid, missed: Iterable[Missed]) -> None:
        """Record entries. The first entry for a name and a copy stays. A later one replaces it only if the first said
        that nothing stood there, or if the later one says that the copy now holds our own work there."""
        for entry in missed:
            if not _is_sound(entry):
                continue
            with _IfThereIsRoom():
                if entry.name:
                    self._note_named(entry.copy, entry.stood)
                parts = self._parts(gfid, entry.name)
                known = parts.get(entry.copy, parts.get(EVERY_COPY))
                if known is not None and entry.stood.gfid in self._gone:
                    self._keep_last_state(entry)
                ours = entry.stood.is_ours and not entry.name
                if known is None or (entry.stood != known and (known in (NOTHING, LACKED) or ours)):
                    self._replace(gfid, entry.name, parts, {**parts, entry.copy: entry.stood})

    def _keep_last_state(self, removed: Missed) -> None:
        """A copy has missed an earlier change of this name, and now the removal of an object from it. What it has there
        is not known: it may have taken changes in between. It may have the object here or elsewhere. So what that was
        at last is recorded with the object itself."""
        gfid = removed.stood.gfid
        known = self._parts(gfid, b"")
        last = _either(known.get(removed.copy, removed.stood), removed.stood)
        self._replace(gfid, b"", known, {**known, removed.copy: last})

    def drop_leftovers(self, gfid: Gfid, stored: Mapping[str, bytes], wanted: Mapping[str, bytes]) -> None:
        """Called before counters change from `stored` to `wanted`. When the blame of a copy begins or ends, its old
        entries go. They are of an earlier time, and would be taken for changes that it misses from now on."""
        if not self._has_any(gfid):
            return
        copies = [
            copy_tag(key)
            for key, value in wanted.items()
            if index_of(key) == XATTROP and counts(value) != counts(stored.get(key, b""))
        ]
        if copies and XATTROP not in marked(stored):
            copies = [EVERY_COPY]
        for copy in copies:
            with _IfThereIsRoom():
                self.forget(gfid, copy)

    def forget(self, gfid: Gfid, copy: str = EVERY_COPY, most: int | None = None) -> bool:
        """Forget the entries of one copy, or of all. Returns False if it ended after `most` names and some are left."""
        left, forgotten = False, 0
        for name in self._names(gfid) if copy else ():
            parts = self._parts(gfid, name)
            rest = {other: stood for other, stood in parts.items() if other != copy}
            forgotten += len(rest) < len(parts)
            if most is not None and forgotten > most:
                return False
            if not rest:
                self._drop(gfid, name)
            elif len(rest) < len(parts):
                self._replace(gfid, name, parts, rest)
            left = left or bool(rest)
        if not left:
            self._drop_all(gfid)
        self._listing = None
        return True

    def forget_contents(self, gfid: Gfid) -> None:
        """As `forget`, for a file that is about to blame no copy any more."""
        self._drop(gfid, b"")

    def removed(self, gfid: Gfid, last: Iatt | None = None) -> None:
        """The last name of an object was removed: forget what its contents were. The entries for names in a directory
        stay until all copies have removed them.

        A copy that has missed a move of the file still has it under the old name, and may have taken changes of it
        since. For such copies the `last` state stays on record. Otherwise they would seem edited by a person, and the
        file would come back from there."""
        if last is not None and not last.is_dir and (copies := self._under_old_name(gfid)):
            known, now = self._parts(gfid, b""), Stood.of(last)
            with _IfThereIsRoom():
                self._replace(gfid, b"", known, {copy: _either(known.get(copy, now), now) for copy in copies})
        else:
            self._drop(gfid, b"")
        self._gone[gfid] = None
        if len(self._gone) > GONE_MAX:
            self._gone.popitem(last=False)

    @property
    def may_have_old_names(self) -> bool:
        """False if no copy has a file at a name which the volume has changed."""
        return self._named is None or bool(self._named)

    def _under_old_name(self, gfid: Gfid) -> Collection[str]:
        """The copies that have this file at a name which the volume has changed."""
        if self._named is None:  # the first removal since the brick was opened
            self._named = {}
            names = ((each, name) for each in self.directories() for name in self._names(each) if name)
            for directory, name in islice(names, NAMED_MAX):
                for copy, stood in self._parts(directory, name).items():
                    self._note_named(copy, stood)
        return self._named.pop(gfid, ())

    def _note_named(self, copy: str, stood: Stood) -> None:
        if self._named is None or stood.gfid == NULL_GFID or stood.is_directory or stood.gfid in self._gone:
            return
        self._named[stood.gfid] = {copy, *self._named.pop(stood.gfid, ())}
        if len(self._named) > NAMED_MAX:
            del self._named[next(iter(self._named))]

    def _replace(self, gfid: Gfid, name: bytes, old: Parts, new: Parts) -> None:
        if not old and self._listing is not None and self._listing[0] == gfid:
            self._listing = None
        try:
            self._keep(gfid, name, new)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            if not old.items() <= new.items():
                self._drop(gfid, name)  # a missing entry is better than a wrong one

    # --- reading ------------------------------------------------------------------------------------------------------

    def contents(self, gfid: Gfid) -> list[Missed]:
        """What the contents of a file were before other copies missed a change of them."""
        return [Missed(b"", copy, stood) for copy, stood in sorted(self._parts(gfid, b"").items())]

    def page(self, gfid: Gfid, after: bytes) -> bytes:
        """The entries of the names that follow `after`, packed, as many as a page holds."""
        if self._listing is None or self._listing[0] != gfid:
            self._listing = (gfid, sorted(self._names(gfid)))
        names = self._listing[1]
        page = bytearray()
        for at in range(bisect_right(names, after) if after else 0, len(names)):
            parts = self._parts(gfid, names[at])
            page += pack(Missed(names[at], copy, stood) for copy, stood in sorted(parts.items()))
            if len(page) >= PAGE_BYTES:
                break
        if not page:
            self._listing = None  # it was read to its end
        return bytes(page)


def _either(one: Stood, other: Stood) -> Stood:
    """As much of both as can be stored."""
    return one.joined(other).each[0]


def is_meant(call: Call, gfid: Gfid, key: str) -> bool:
    """Does a call for this attribute mean the record? Only root and the system's own calls can see it."""
    return key == MISSED_KEY and gfid == ROOT_GFID and permission.exempt(call) and call.asked(key) is not None


def _is_sound(entry: Missed) -> bool:
    """Can the entry be stored? Its name and copy become names on the disk, and a peer may send any bytes."""
    try:
        if entry.name:
            check_name(NULL_GFID, entry.name)
    except OSError:
        return False
    return is_copy_tag(entry.copy)


class _IfThereIsRoom:
    """Ignores the errors of `NO_ROOM`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, OSError) and error.errno in NO_ROOM
