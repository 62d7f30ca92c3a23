"""A class may offer shortcuts: ways to a result that pass some of its fops by. A subclass with such a fop of its own
wants to see each call of it, so it inherits no such shortcut. Otherwise a cipher would miss a small file."""

from __future__ import annotations

import errno
import struct
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Protocol, TypeAlias

from ._attrs import frozen
from .errors import fail
from .fops import FOPS
from .replies import LookedUp
from .runtime.futures import ReadyReply, ReplyFuture
from .runtime.tasks import Tasks
from .types import NULL_GFID, ROOT_GFID, Buffer, Call, Gfid, Iatt, Loc, NewAttributes, Stat, Xdata

PASSING_BY = frozenset(("glance", "glances", "lookup_along"))
"""The methods that tell what a lookup would find, without a lookup of each name."""
FOPS_ON_FILES = ("create", "open", "readv", "writev", "flush", "setattr", "fsetattr", "setxattr", "fsetxattr")
"""The fops that are saved, or come without an open before, where `whole_files` is true."""

RELIES_ON: Mapping[str, Collection[str]] = {
    **dict.fromkeys(PASSING_BY, ("lookup",)),
    "takes_glances": ("lookup",),
    "checks_free_paths": ("lookup", "create", "mknod", "relay"),
    "whole_files": FOPS_ON_FILES,
    "gives_back_fds": ("create", "open", "opendir", "relay"),
    "flush_only_unlocks": ("flush", "relay"),
    "refuses_others": ("lookup", "rename", "relay"),
    "locks_at_once": ("inodelk", "finodelk"),
    "waits_in_any_task": FOPS,
}
"""By each attribute of `Translator` that offers a shortcut, the methods that its author has to know."""


def withdraw_shortcuts(cls: type, base: type) -> None:
    """Put back what `base` says, wherever a method comes before the offer: from the class itself, from a mixin, or from
    a decorator."""
    for offer, methods in RELIES_ON.items():
        for each in cls.__mro__:
            if offer in vars(each):
                break
            if not vars(each).keys().isdisjoint(methods):
                setattr(cls, offer, vars(base)[offer])
                break


# --- glances ----------------------------------------------------------------------------------------------------------
# Glances: what stands at several paths, asked in one call that may go to a server.
#
# The answer is short, because it is given only where nothing is unusual. For each path it is one of three:
#
#     attributes    the object is there, and bears none of the marks that the caller has named
#     NO_OBJECT     the name is free
#     None          anything else, also each error: the caller looks the path up
#
# The marks are the keys of the call's xdata, as in a lookup. One that is all zeros counts as none.

NO_OBJECT = Iatt(NULL_GFID, Stat())
"""The answer of a glance for a name that is free."""
PATHS_MAX = 32
"""How many paths one call may have."""
NAMES_MAX, PATH_BYTES_MAX = 64, 4096
"""How many names and bytes one path may have."""

Paths: TypeAlias = Sequence[tuple[Gfid, bytes]]
"""Each path with the directory in which the caller expects its last name. A path begins below the root, and has nothing
but names in it."""
Seen: TypeAlias = Sequence[Iatt | None]
"""The answers, in the order of the paths."""
Lookup = Callable[[Call, Loc], Awaitable[LookedUp]]
"""The lookup of a brick that answers at once."""


def is_short(path: bytes) -> bool:
    """May this path be asked for?"""
    return len(path) <= PATH_BYTES_MAX and path.count(b"/") < NAMES_MAX


def by_lookups(lookup: Lookup, call: Call, paths: Paths) -> ReadyReply[Seen]:
    """The answers of a brick that knows no quicker way."""
    seen: list[Iatt | None] = []
    for parent, path in paths:
        above, _, name = path.rpartition(b"/")
        seen.append(by_lookup(lookup, call, parent, name) if directory_at(lookup, call, above) == parent else None)
    return ReadyReply(seen)


def directory_at(lookup: Lookup, call: Call, path: bytes) -> Gfid | None:
    """The object to which a path leads this caller; the root for an empty one. None: it leads nowhere."""
    gfid, plain = ROOT_GFID, call.with_xdata(None)
    try:
        for name in path.split(b"/") if path else ():
            gfid = _at_once(lookup(plain, Loc(NULL_GFID, gfid, name))).iatt.gfid
    except OSError:
        return None
    return gfid


def by_lookup(lookup: Lookup, call: Call, parent: Gfid, name: bytes) -> Iatt | None:
    """The answer for one name, in a directory that stands where the caller expects it."""
    try:
        reply = _at_once(lookup(call, Loc(NULL_GFID, parent, name)))
    except OSError as error:
        return NO_OBJECT if error.errno == errno.ENOENT else None
    return None if reply.xdata and any_mark(reply.xdata.values()) else reply.iatt


def any_mark(values: Iterable[object]) -> bool:
    return any(not isinstance(value, bytes) or any(value) for value in values)


def _at_once(answer: Awaitable[LookedUp]) -> LookedUp:
    assert isinstance(answer, ReadyReply)
    reply: LookedUp = answer.value
    return reply


# --- ways -------------------------------------------------------------------------------------------------------------
# A way: the places that lead from the root to a name. A whole way is looked up at once, so a path costs one round to a
# server, however deep it is.
#
# The directories on it are remembered from earlier lookups. Other clients may have moved them since. So an answer
# counts only if each directory still stands at its place.

Way: TypeAlias = Sequence[Loc]
"""Each place but the last one is a directory, with the gfid that was found there. The first one stands in the root."""


class Node(Protocol):
    """What is used of a `Translator` here."""

    @property
    def tasks(self) -> Tasks: ...
    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None: ...
    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]: ...


def look_along(node: Node, call: Call, way: Way) -> Awaitable[LookedUp]:
    """What `Translator.lookup_along` does unless a type knows a quicker way."""
    *above, last = way
    if not above:
        return node.lookup(call, last)
    found = node.glance(call, above[-1], b"/".join([place.name for place in above]))
    if found is not None and found.gfid == last.parent:
        return node.lookup(call, last)
    plain = call.with_xdata(None)
    coming = [_asked(node, plain, Loc(parent=place.parent, name=place.name)) for place in above]
    return at_the_end_of(way, [*coming, _asked(node, call, last)])


def at_the_end_of(way: Way, coming: Sequence[ReplyFuture[LookedUp]]) -> ReplyFuture[LookedUp]:
    """The last answer, out of one for each place. No task waits for the answers: it would cost more than they do."""
    last = len(way) - 1
    answer: ReplyFuture[LookedUp] = ReplyFuture()

    def go_on(at: int) -> None:
        """Take the answers in their order, as far as they have come."""
        try:
            while at < last and coming[at].settled:
                if _found(coming[at]) != way[at].gfid:
                    raise fail(errno.ESTALE, way[at].name)
                at += 1
            if coming[at].settled:
                answer.resolve(coming[at].result())
            else:
                coming[at].when_settled(partial(go_on, at))
        except Exception as error:
            answer.reject(error)

    coming[0].when_settled(partial(go_on, 0))
    return answer


def _asked(node: Node, call: Call, loc: Loc) -> ReplyFuture[LookedUp]:
    """The answer to a lookup that has begun."""
    known: ReplyFuture[LookedUp] = ReplyFuture()
    try:
        answer = node.lookup(call, loc)
    except OSError as error:
        known.reject(error)
        return known
    if not isinstance(answer, ReadyReply):
        return node.tasks.coming(answer)
    known.resolve(answer.value)
    return known


def _found(answer: ReplyFuture[LookedUp]) -> Gfid:
    """The object that a lookup has found; NULL_GFID if there is none. ENOTCONN: the node is gone."""
    try:
        return answer.result().iatt.gfid
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            raise
        return NULL_GFID


# --- free_paths -------------------------------------------------------------------------------------------------------
# Making a file without a look at its path first. Over the wire that look costs a round.
#
# A `create` or `mknod` may bring its path under `FREE_PATH_KEY`, written as for `glances`. The server then takes the
# look itself. It answers EOPNOTSUPP, and makes nothing, unless the path still leads to the directory of the call and
# the name is free. A mirror takes the file back on its other copies then. After that answer the caller looks, and calls
# again without the key.
#
# Only a node whose `checks_free_paths` is true may get the key: any other one would make the file unchecked.

FREE_PATH_KEY = "volgraph.free-path"


# --- whole_files ------------------------------------------------------------------------------------------------------
# Small files that are made with their contents, by one `mknod`, and read without an open.
#
# A new file gets its name when it is complete. So nobody ever sees a part of it, and replication carries out one change
# in place of four: the name, the contents, the attributes, and the end of the writes. The contents travel in the xdata
# of the call. A translator that does not know them would make an empty file. So they are sent only where all nodes on
# the way take them (`Translator.whole_files`).

CONTENTS_KEY = "volgraph.contents"
"""The contents of the file. EOPNOTSUPP: the brick cannot make it whole in this directory; ENOSYS: nor anywhere together
with marks of replication. Nothing was made then."""
ATTRIBUTES_KEY = "volgraph.attributes"
"""Its owner, group, atime and mtime, packed. Only root may give a file to others."""

WHOLE_MAX = 256 * 1024
"""Longer files are made first and then written: one call with more would keep the brick's other callers waiting."""

_PACKED = struct.Struct(">qqqq")
_NONE = -(1 << 63)


@frozen
class WholeFile:
    """What a `mknod` brings for a new file. An attribute that is None is what every new file gets."""

    contents: Buffer
    uid: int | None = None
    gid: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None

    @classmethod
    def of(cls, call: Call) -> WholeFile | None:
        """What the call brings; None for an ordinary `mknod`. EINVAL."""
        contents = call.asked(CONTENTS_KEY)
        if contents is None:
            return None
        packed = call.asked(ATTRIBUTES_KEY)
        if not isinstance(contents, bytes) or len(contents) > WHOLE_MAX:
            raise fail(errno.EINVAL, CONTENTS_KEY)
        if packed is None:
            return cls(contents)
        if not isinstance(packed, bytes) or len(packed) != _PACKED.size:
            raise fail(errno.EINVAL, ATTRIBUTES_KEY)
        return cls(contents, *(None if value == _NONE else value for value in _PACKED.unpack(packed)))

    @property
    def attributes(self) -> NewAttributes:
        return NewAttributes(None, self.uid, self.gid, None, self.atime_ns, self.mtime_ns)

    @property
    def xdata(self) -> Xdata:
        """For the `mknod` that makes the file. EOPNOTSUPP: a time that does not fit 64 bits, as of the year 2300."""
        values = self.uid, self.gid, self.atime_ns, self.mtime_ns
        if values == (None,) * 4:
            return {CONTENTS_KEY: bytes(self.contents)}
        try:
            packed = _PACKED.pack(*(_NONE if value is None else value for value in values))
        except struct.error:
            raise fail(errno.EOPNOTSUPP, ATTRIBUTES_KEY) from None
        return {CONTENTS_KEY: bytes(self.contents), ATTRIBUTES_KEY: packed}
