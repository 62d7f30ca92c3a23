"""Client timestamps, which GlusterFS stores in `trusted.glusterfs.mdata` in addition to the file system's.

A GlusterFS client stamps its calls with its own clock, so that all replicas of an object have the same times. If the
root of a brick has client timestamps, all its objects do, and callers see them instead of the file system's. On any
other brick no object has them, and none are added.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping
from contextlib import suppress

import attrs

from volgraph.graph import ROOT_GFID, Gfid, Iatt
from volgraph.graph.lazy_attrs import define, field, frozen
from volgraph.graph.stamps import Stamp
from volgraph.graph.types import STAT_FIELDS, Stat, StatLike

from .brick import INODES_MAX, Brick, unlinked_name
from .places import Where, where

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


@define(eq=False)
class KeptTimes:
    """The client timestamps of one brick. Recent ones are cached, which is safe because only this brick writes them."""

    brick: Brick
    _known: dict[Gfid, Times | None] = field(factory=dict, init=False)

    @classmethod
    def of_brick(cls, brick: Brick) -> KeptTimes | None:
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
        times = self.of(iatt.gfid)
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
        with suppress(OSError):
            if gfid in brick.unlinked:
                name = unlinked_name(gfid)
                return where(brick.fd, name), brick.disk.stat(name, dir_fd=brick.fd, follow_symlinks=False)
            found = brick.find(gfid)
            return found.where, found.st
        return None


def put_times(times: KeptTimes, reply: object, before: bool) -> None:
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
