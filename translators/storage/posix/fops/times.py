"""Client timestamps, which GlusterFS stores in `trusted.glusterfs.mdata` in addition to the file system's.

A GlusterFS client stamps its calls with its own clock, so that all replicas of an object have the same times. If the
root of a brick has client timestamps, all its objects do, and callers see them instead of the file system's. On any
other brick no object has them, and none are added.
"""

import errno
import os
import struct
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import attrs
from attrs import define, field, frozen

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Call,
    Entries,
    Fd,
    Gfid,
    Iatt,
    Loc,
    Made,
    NewAttributes,
    ReadyReply,
    Renamed,
)
from volgraph.graph.errors import DAMAGED
from volgraph.graph.fops import MAKERS, OF_OBJECT, OF_PARENTS, PARENT_SHIFT, Stamp
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.types import STAT_FIELDS, Stat, StatLike

from ..disk.brick import INODES_MAX, Brick, unlinked_name
from ..disk.paths import Where, where
from ..lifecycle import Dispatch, PosixLifecycle
from .context import ObjectResolver

log = get_logger("posix")

# --- storing timestamps -----------------------------------------------------------------------------------------------

KEY = "trusted.glusterfs.mdata"
VERSION = 1
_LAYOUT = struct.Struct(">BQqQqQqQ")
"""Version, flags (0), then ctime, mtime and atime, each as signed seconds and nanoseconds."""
_SECOND = 10**9
_DAY = 24 * 3600 * _SECOND


@frozen
class Times:
    """An object's timestamps, in nanoseconds since the epoch."""

    ctime_ns: int
    mtime_ns: int
    atime_ns: int

    @classmethod
    def of_stat(cls, st: StatLike) -> Times:
        return cls(st.st_ctime_ns, st.st_mtime_ns, st.st_atime_ns)

    @classmethod
    def unpacked(cls, value: bytes) -> Times | None:
        """Parse a stored value. Return None if its format is unknown."""
        if len(value) != _LAYOUT.size or value[0] != VERSION:
            return None
        _, _, *numbers = _LAYOUT.unpack(value)
        return cls(*(numbers[at] * _SECOND + numbers[at + 1] for at in (0, 2, 4)))

    def packed(self) -> bytes:
        numbers = (part for time in (self.ctime_ns, self.mtime_ns, self.atime_ns) for part in divmod(time, _SECOND))
        return _LAYOUT.pack(VERSION, 0, *numbers)

    def replaced(self, stamp: Stamp, now_ns: int) -> Times:
        return Times(
            now_ns if stamp & Stamp.CTIME else self.ctime_ns,
            now_ns if stamp & Stamp.MTIME else self.mtime_ns,
            now_ns if stamp & Stamp.ATIME else self.atime_ns,
        )

    def stamped(self, stamp: Stamp, now_ns: int) -> Times:
        """Return the times after a stamped call. The later stamp wins, regardless of arrival order."""
        later = self.replaced(stamp, now_ns)
        return Times(
            max(later.ctime_ns, self.ctime_ns),
            max(later.mtime_ns, self.mtime_ns),
            max(later.atime_ns, self.atime_ns),
        )

    def read_at(self, now_ns: int) -> Times:
        """Return the times after a read. As with relatime, atime is updated once per change and once a day."""
        stale = self.atime_ns <= max(self.mtime_ns, self.ctime_ns) or now_ns - self.atime_ns >= _DAY
        return self.stamped(Stamp.ATIME, now_ns) if stale else self

    def over(self, iatt: Iatt) -> Iatt:
        """Return a copy of `iatt` with these times."""
        values = {name: getattr(iatt.st, name) for name in STAT_FIELDS}
        values.update(st_ctime_ns=self.ctime_ns, st_mtime_ns=self.mtime_ns, st_atime_ns=self.atime_ns)
        return Iatt(iatt.gfid, Stat(**values), iatt.links_hidden)


_UNREACHABLE = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.EINVAL, errno.EXDEV, errno.EACCES, errno.EROFS)
"""The errors for an object that is gone, has no gfid, is out of the brick's reach, or needs a repair first."""


@define(eq=False)
class TimestampStore:
    """The client timestamps of one brick. Recent ones are cached, which is safe because only this brick writes them."""

    brick: Brick
    _known: dict[Gfid, Times | None] = field(factory=dict, init=False)

    @classmethod
    def of_brick(cls, brick: Brick) -> TimestampStore | None:
        """Return the brick's timestamps, or None if the root has none, in which case no object does."""
        times = cls(brick)
        return None if times.of(ROOT_GFID) is None else times

    def of(self, gfid: Gfid) -> Times | None:
        """Return an object's timestamps, or None if it has none or no longer exists."""
        try:
            return self._known[gfid]
        except KeyError:
            at = self._at(gfid)
            value = None if at is None else self.brick.metadata.get(gfid, at[0], KEY)
            return self._remember(gfid, None if value is None else Times.unpacked(value))

    def shown(self, iatt: Iatt) -> Iatt:
        try:
            times = self.of(iatt.gfid)
        except OSError as error:
            if error.errno not in DAMAGED:  # one damaged object must not fail a listing
                raise
            return iatt
        return iatt if times is None else times.over(iatt)

    def forget(self, gfid: Gfid) -> None:
        """Drop the cached timestamps of a gfid that now belongs to a new object."""
        self._known.pop(gfid, None)

    def stamp(self, gfid: Gfid, stamp: Stamp, now_ns: int, begin: bool) -> None:
        """Advance the selected timestamps to `now_ns`. An object that has none gets them only if `begin` is true."""
        times = self.of(gfid)
        if times is not None:
            self._keep(gfid, times, times.stamped(stamp, now_ns))
        elif begin and (at := self._at(gfid)) is not None:
            self._keep(gfid, None, Times.of_stat(at[1]).replaced(stamp, now_ns))

    def was_read(self, gfid: Gfid, now_ns: int) -> None:
        times = self.of(gfid)
        if times is not None:
            self._keep(gfid, times, times.read_at(now_ns))

    def was_set(self, gfid: Gfid, mtime: bool, atime: bool) -> None:
        """Copy the file system times that a caller has set explicitly, even if they go backwards."""
        times, at = self.of(gfid), self._at(gfid)
        if times is None or at is None:
            return
        st = at[1]
        stamp = (Stamp.MTIME if mtime else Stamp(0)), (Stamp.ATIME if atime else Stamp(0))
        self._keep(gfid, times, times.replaced(stamp[0], st.st_mtime_ns).replaced(stamp[1], st.st_atime_ns))

    def _keep(self, gfid: Gfid, old: Times | None, new: Times) -> None:
        if self.brick.read_only:
            return
        if new != old and (at := self._at(gfid)) is not None:
            self.brick.metadata.set(gfid, at[0], KEY, new.packed())
            self._remember(gfid, new)

    def _remember(self, gfid: Gfid, times: Times | None) -> Times | None:
        if len(self._known) >= INODES_MAX:
            self._known.clear()
        self._known[gfid] = times
        return times

    def _at(self, gfid: Gfid) -> tuple[Where, os.stat_result] | None:
        """Return an object's xattr target and stat result, or None if it is gone. Also finds unlinked open files."""
        brick = self.brick
        with ignoring(log, *_UNREACHABLE):
            if gfid in brick.unlinked:
                name = unlinked_name(gfid)
                return where(brick.fd, name), brick.disk.stat(name, dir_fd=brick.fd, follow_symlinks=False)
            found = brick.find(gfid)
            return found.where, found.st
        return None


def put_times(times: TimestampStore, reply: object, before: bool) -> None:
    """Apply client timestamps to a reply: to its `pre` attributes if `before` is true, otherwise to all others."""
    for name in _iatt_fields(type(reply)):
        if name.startswith("pre") is before:
            iatt = getattr(reply, name)
            if iatt is not None:
                setattr(reply, name, times.shown(iatt))


_FIELDS: dict[type, tuple[str, ...]] = {}


def _iatt_fields(cls: type) -> tuple[str, ...]:
    known = _FIELDS.get(cls)
    if known is None:
        names: Mapping[str, object] = attrs.fields_dict(cls)
        known = _FIELDS[cls] = tuple(name for name in names if name == "iatt" or name.startswith(("pre", "post")))
    return known


# --- fop wrappers that update and return timestamps -------------------------------------------------------------------


_NO_TIMES_ERRNOS = frozenset((errno.ENODATA, errno.EOPNOTSUPP, errno.EPERM, errno.EACCES))

READERS = frozenset(("open", "opendir", "readv"))


@define(eq=False)
class ClientTimes:
    """Maintains client timestamps on a brick that stores them."""

    node: PosixLifecycle
    objects: ObjectResolver
    _times: TimestampStore | None = field(init=False, default=None, repr=False)
    _times_brick: Brick | None = field(init=False, default=None, repr=False)
    """The brick for which `_times` was determined, whether or not it stores client timestamps."""
    _enabled: bool = field(init=False, default=False, repr=False)

    def may_exist(self) -> bool:
        """Return whether the brick may store client timestamps. Accesses the disk."""
        try:
            self.node.seams.blocking.disk.getxattr(self.node.directory, KEY)
        except OSError as error:
            return error.errno not in _NO_TIMES_ERRNOS  # the directory may appear later, so each fop must check
        return True

    def enable(self) -> Dispatch:
        """Return a dispatcher whose fops also update and return client timestamps."""
        self._enabled = True
        return self._run

    def is_known(self, brick: Brick) -> bool:
        """Return whether it is known yet if `brick` stores client timestamps."""
        return not self._enabled or brick is self._times_brick

    @property
    def never_existed(self) -> bool:
        """Whether the brick is known to store no client timestamps."""
        return not self._enabled or (self._times is None and self._times_brick is not None)

    def shown(self, iatt: Iatt) -> Iatt:
        """Return the attributes as callers see them, with any client timestamps applied."""
        return iatt if self._times is None else self._times.shown(iatt)

    def _run[R](self, fop: Callable[..., Awaitable[R]], /, *all_args: Any, **kwargs: Any) -> Any:
        brick, name, call, args = self.node.brick, fop.__name__, all_args[0], all_args[1:]
        if brick is not self._times_brick:
            self._times, self._times_brick = TimestampStore.of_brick(brick), brick
        times = self._times
        if times is None:
            return fop(call, *args, **kwargs)
        objects = self._acted_on(name, args)
        answer = fop(call, *args, **kwargs)
        if isinstance(answer, ReadyReply):
            return ReadyReply(self._finish(times, name, call, args, objects, answer.value))
        return self.node.then(answer, lambda reply: ReadyReply(self._finish(times, name, call, args, objects, reply)))

    def _finish[R](
        self, times: TimestampStore, name: str, call: Call, args: tuple[Any, ...], objects: list[Gfid], reply: R
    ) -> R:
        """Update the timestamps after a fop, and put them into its reply."""
        if isinstance(reply, Made | Renamed):
            objects = [reply.iatt.gfid]
        made = name in MAKERS and objects == [call.asked("gfid-req")]
        if made:
            times.forget(objects[0])
        put_times(times, reply, before=True)
        if name in READERS:
            if call.stamp_flags & Stamp.ATIME:
                for gfid in objects:
                    times.was_read(gfid, call.stamp_ns)
        elif made or name not in MAKERS:  # a create of an existing file only opens it
            self._stamp(times, name, call, args, objects)
        put_times(times, reply, before=False)
        if isinstance(reply, Entries):
            for entry in reply.entries:
                put_times(times, entry, before=False)
        return reply

    def _stamp(self, times: TimestampStore, name: str, call: Call, args: tuple[Any, ...], objects: list[Gfid]) -> None:
        """Set the timestamps that the call's stamp flags select.

        Clients without support for these timestamps send no stamp, and their changes would never be visible, so their
        calls are stamped with the brick's clock. Healers are the exception, because they set the times themselves.
        """
        flags, now = call.stamp_flags, call.stamp_ns
        if flags:
            of_object, of_parents = Stamp(flags & Stamp.ALL), Stamp(flags >> PARENT_SHIFT & Stamp.ALL)
        elif call.internal:
            of_object = of_parents = Stamp(0)
        else:
            now = self.node.seams.clock.time_ns()
            of_object, of_parents = OF_OBJECT.get(name, Stamp(0)), Stamp.CONTENTS
            if any(isinstance(arg, NewAttributes) and arg.size is not None for arg in args):
                of_object |= Stamp.CONTENTS
        if of_object and name in OF_OBJECT:
            for gfid in objects:
                times.stamp(gfid, of_object, now, begin=bool(flags))
        if of_parents and name in OF_PARENTS:
            for parent in {arg.parent for arg in args if isinstance(arg, Loc)} - {NULL_GFID}:
                times.stamp(parent, of_parents, now, begin=bool(flags))
        for new in args:
            if isinstance(new, NewAttributes) and (new.mtime_ns is not None or new.atime_ns is not None):
                for gfid in objects:
                    times.was_set(gfid, new.mtime_ns is not None, new.atime_ns is not None)

    def _acted_on(self, name: str, args: tuple[Any, ...]) -> list[Gfid]:
        """Return the objects that a fop acts on, unless its reply always names them.

        If the fop takes two files, return the last, which is the one written.
        """
        if name in MAKERS or name in ("link", "rename") or (name not in OF_OBJECT and name not in READERS):
            return []
        target = next((arg for arg in reversed(args) if isinstance(arg, Loc | Fd)), None)
        if isinstance(target, Fd):
            if name in ("open", "opendir"):
                return [args[0].gfid]
            return [self.objects.gfid_of(target)]
        if target is None:
            return []
        try:
            return [self.objects.found(target).gfid]
        except OSError:
            return []  # the fop will report it
