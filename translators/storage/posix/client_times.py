"""Fop wrappers that update and return the timestamps of GlusterFS clients (`KeptTimes`)."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from volgraph.graph import (
    NULL_GFID,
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
    ReplyFuture,
)
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.stamps import MAKERS, OF_OBJECT, OF_PARENTS, PARENT_SHIFT, Stamp

from .brick import Brick
from .life import FopTable, PosixLife
from .objects import Objects
from .times import KEY, KeptTimes, put_times

R = TypeVar("R")

_NEVER_BORNE = frozenset((errno.ENODATA, errno.EOPNOTSUPP, errno.EPERM, errno.EACCES))

READERS = frozenset(("open", "opendir", "readv"))


@define(eq=False)
class ClientTimes:
    """Maintains client timestamps on a brick that stores them."""

    node: PosixLife
    objects: Objects
    _times: KeptTimes | None = field(init=False, default=None, repr=False)
    _times_brick: Brick | None = field(init=False, default=None, repr=False)
    """The brick for which `_times` was determined, whether or not it stores client timestamps."""
    _keeps: bool = field(init=False, default=False, repr=False)

    def may_exist(self) -> bool:
        """Return whether the brick may store client timestamps. Accesses the disk."""
        try:
            self.node.seams.blocking.disk.getxattr(self.node.directory, KEY)
        except OSError as error:
            return error.errno not in _NEVER_BORNE  # the directory may appear later, so each fop must check
        return True

    def keeping(self, fops: FopTable) -> FopTable:
        """Wrap `fops` so that they also update and return client timestamps."""
        self._keeps = True
        return {name: partial(self._run, name, fop) for name, fop in fops.items()}

    def known_of(self, brick: Brick) -> bool:
        """Return whether it is known yet if `brick` stores client timestamps."""
        return not self._keeps or brick is self._times_brick

    @property
    def never_existed(self) -> bool:
        """Whether the brick is known to store no client timestamps."""
        return not self._keeps or (self._times is None and self._times_brick is not None)

    def shown(self, iatt: Iatt) -> Iatt:
        """Return the attributes as callers see them, with any client timestamps applied."""
        return iatt if self._times is None else self._times.shown(iatt)

    def _run(self, name: str, fop: Callable[..., Awaitable[R]], call: Call, *args: Any, **kwargs: Any) -> Any:
        brick = self.node.brick
        if brick is not self._times_brick:
            self._times, self._times_brick = KeptTimes.of_brick(brick), brick
        times = self._times
        if times is None:
            return fop(call, *args, **kwargs)
        objects = self._acted_on(name, args)
        answer = fop(call, *args, **kwargs)
        if isinstance(answer, ReadyReply):
            return ReadyReply(self._finish(times, name, call, args, objects, answer.value))
        if not isinstance(answer, ReplyFuture):
            return answer
        coming: ReplyFuture[Any] = ReplyFuture()
        answer.when_settled(partial(self._finish_late, coming, answer, times, name, call, args, objects))
        return coming

    def _finish_late(self, coming: ReplyFuture[Any], answer: ReplyFuture[R], *args: Any) -> None:
        times, name, call, fop_args, objects = args
        try:
            coming.resolve(self._finish(times, name, call, fop_args, objects, answer.result()))
        except BaseException as error:
            coming.reject(error)

    def _finish(
        self, times: KeptTimes, name: str, call: Call, args: tuple[Any, ...], objects: list[Gfid], reply: R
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

    def _stamp(self, times: KeptTimes, name: str, call: Call, args: tuple[Any, ...], objects: list[Gfid]) -> None:
        """Set the timestamps that the call's stamp flags select.

        Clients without support for these timestamps send no stamp, and their changes would never be visible, so their
        calls are stamped with the brick's clock. Healers are the exception, because they set the times themselves.
        """
        flags, now = call.stamp_flags, call.stamp_ns
        if flags:
            of_object, of_parents = Stamp(flags & Stamp.ALL), Stamp(flags >> PARENT_SHIFT & Stamp.ALL)
        elif call.pid < 0:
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
