"""Optional fast paths: batched path resolution, path hints, checked creates and inline file contents.

A fast path produces a result while bypassing some fops. A subclass that overrides one of those fops must see every call
of it, so it does not inherit the fast path. Otherwise an encrypting translator would miss small files.
"""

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

RESOLVE_METHODS = frozenset(("glance", "glances", "lookup_along"))
"""The methods that resolve a path without a lookup per component."""
FOPS_ON_FILES = ("create", "open", "readv", "writev", "flush", "setattr", "fsetattr", "setxattr", "fsetxattr")
"""The fops that are skipped, or arrive without a preceding open, where `whole_files` is true."""

FEATURE_DEPENDENCIES: Mapping[str, Collection[str]] = {
    **dict.fromkeys(RESOLVE_METHODS, ("lookup",)),
    "takes_glances": ("lookup",),
    "checks_free_paths": ("lookup", "create", "mknod", "relay"),
    "whole_files": FOPS_ON_FILES,
    "flush_only_unlocks": ("flush", "relay"),
    "refuses_others": ("lookup", "rename", "relay"),
    "locks_at_once": ("inodelk", "finodelk"),
    "waits_in_any_task": FOPS,
}
"""For each fast-path attribute of `Translator`, the methods whose behaviour it depends on."""


def mask_inherited_features(cls: type, base: type) -> None:
    """Reset each fast path to the default of `base` if a method that it depends on is overridden later.

    The override may come from the class itself, a mixin or a decorator.
    """
    for offer, methods in FEATURE_DEPENDENCIES.items():
        for each in cls.__mro__:
            if offer in vars(each):
                break
            if not vars(each).keys().isdisjoint(methods):
                setattr(cls, offer, getattr(base, offer))
                break


# --- batched path resolution ------------------------------------------------------------------------------------------
# `Translator.glances` resolves several paths in one call, which may go to a server. It covers only the common case. The
# result for each path is one of:
#
#     attributes    the object exists, and has none of the xattrs that the caller named
#     NO_OBJECT     the name does not exist
#     None          anything else, including any error: the caller falls back to lookups
#
# The caller names the xattrs as keys of the call's xdata, as in a lookup. An all-zero value counts as absent.

NO_OBJECT = Iatt(NULL_GFID, Stat())
"""The result of `glance` for a name that does not exist."""
PATHS_MAX = 32
"""The maximum number of paths per call."""
NAMES_MAX, PATH_BYTES_MAX = 64, 4096
"""The maximum number of components and bytes per path."""

Paths: TypeAlias = Sequence[tuple[Gfid, bytes]]
"""Pairs of the expected parent directory and a path. Paths are relative to the root and contain only plain names."""
Seen: TypeAlias = Sequence[Iatt | None]
"""The results, in the order of the paths."""
Lookup = Callable[[Call, Loc], Awaitable[LookedUp]]
"""The lookup of a brick that replies synchronously."""


def within_path_limits(path: bytes) -> bool:
    """Return whether a path is within the limits for `glances`."""
    return len(path) <= PATH_BYTES_MAX and path.count(b"/") < NAMES_MAX


def resolve_by_lookups(lookup: Lookup, call: Call, paths: Paths) -> ReadyReply[Seen]:
    """Implement `glances` by per-component lookups, for a brick that has no faster method."""
    seen: list[Iatt | None] = []
    for parent, path in paths:
        above, _, name = path.rpartition(b"/")
        seen.append(
            resolve_by_lookup(lookup, call, parent, name) if directory_at(lookup, call, above) == parent else None
        )
    return ReadyReply(seen)


def directory_at(lookup: Lookup, call: Call, path: bytes) -> Gfid | None:
    """Return the gfid that a path resolves to for this caller, or None. The empty path is the root."""
    gfid, plain = ROOT_GFID, call.with_xdata(None)
    try:
        for name in path.split(b"/") if path else ():
            gfid = _at_once(lookup(plain, Loc(NULL_GFID, gfid, name))).iatt.gfid
    except OSError:
        return None
    return gfid


def resolve_by_lookup(lookup: Lookup, call: Call, parent: Gfid, name: bytes) -> Iatt | None:
    """Return the `glances` result for one name in a directory whose location has been verified."""
    try:
        reply = _at_once(lookup(call, Loc(NULL_GFID, parent, name)))
    except OSError as error:
        return NO_OBJECT if error.errno == errno.ENOENT else None
    return None if reply.xdata and any_nonzero(reply.xdata.values()) else reply.iatt


def any_nonzero(values: Iterable[object]) -> bool:
    return any(not isinstance(value, bytes) or any(value) for value in values)


def _at_once(answer: Awaitable[LookedUp]) -> LookedUp:
    assert isinstance(answer, ReadyReply)
    reply: LookedUp = answer.value
    return reply


# --- path hints -------------------------------------------------------------------------------------------------------
# A `PathHint` lists the entries from the root to a name. All are looked up concurrently, so a path of any depth costs
# one round trip.
#
# Its directories are cached from earlier lookups, and other clients may have moved them since. A result is valid only
# if every directory is still in place.

PathHint: TypeAlias = Sequence[Loc]
"""A path hint. Each `Loc` but the last is a directory, with the gfid last found there. The first is in the root."""


class Node(Protocol):
    """The part of `Translator` that `lookup_with_hint` uses."""

    @property
    def tasks(self) -> Tasks: ...
    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None: ...
    def lookup(self, call: Call, loc: Loc) -> Awaitable[LookedUp]: ...


def lookup_with_hint(node: Node, call: Call, way: PathHint) -> Awaitable[LookedUp]:
    """The default implementation of `Translator.lookup_along`."""
    *above, last = way
    if not above:
        return node.lookup(call, last)
    found = node.glance(call, above[-1], b"/".join([place.name for place in above]))
    if found is not None and found.gfid == last.parent:
        return node.lookup(call, last)
    plain = call.with_xdata(None)
    coming = [_asked(node, plain, Loc(parent=place.parent, name=place.name)) for place in above]
    return verify_path_hint(way, [*coming, _asked(node, call, last)])


def verify_path_hint(way: PathHint, coming: Sequence[ReplyFuture[LookedUp]]) -> ReplyFuture[LookedUp]:
    """Return the last of the lookups for `way`, after verifying the others.

    It uses callbacks, because a task would cost more than the lookups.
    """
    last = len(way) - 1
    answer: ReplyFuture[LookedUp] = ReplyFuture()

    def go_on(at: int) -> None:
        """Process the replies that have arrived, in order."""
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
    """Start a lookup and return its future."""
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
    """Return the gfid that a lookup found, or NULL_GFID if it failed. ENOTCONN propagates."""
    try:
        return answer.result().iatt.gfid
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            raise
        return NULL_GFID


# --- checked creates --------------------------------------------------------------------------------------------------
# Create a file without resolving its path first, which saves a round trip.
#
# A `create` or `mknod` may carry its path under `CHECKED_CREATE_KEY`, in the form used by `glances`. The server then
# checks the path itself. Unless it still leads to the call's directory and the name is free, the server creates nothing
# and replies EOPNOTSUPP. A mirror then rolls the create back on its other replicas, and the caller resolves the path
# and retries without the key.
#
# Send the key only to a node whose `checks_free_paths` is true. Any other would create the file unchecked.

CHECKED_CREATE_KEY = "volgraph.free-path"


# --- inline contents --------------------------------------------------------------------------------------------------
# Small files are created with their contents by one `mknod`, and read without an open.
#
# The new file gets its name only when it is complete, so no partial file is ever visible. Replication runs one
# transaction instead of four (entry, data, attributes, end of writes). The contents travel in the call's xdata. A
# translator that ignored them would create an empty file, so they are sent only if every node supports them
# (`Translator.whole_files`).

CONTENTS_KEY = "volgraph.contents"
"""The contents of the file.

EOPNOTSUPP means that the brick cannot create it atomically in this directory, and ENOSYS that it cannot do so anywhere
together with replication's xattrs. In both cases nothing was created.
"""
ATTRIBUTES_KEY = "volgraph.attributes"
"""The packed owner, group, atime and mtime. Only root may set another owner."""

INLINE_BYTES_MAX = 256 * 1024
"""The size limit for inline contents. A larger call would delay the brick's other callers."""

_PACKED = struct.Struct(">qqqq")
_NONE = -(1 << 63)


@frozen
class InlineFile:
    """The inline contents and attributes of a `mknod`. An attribute that is None gets the usual default."""

    contents: Buffer
    uid: int | None = None
    gid: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None

    @classmethod
    def of(cls, call: Call) -> InlineFile | None:
        """Decode the call's xdata. Return None for an ordinary `mknod`, and raise EINVAL if it is malformed."""
        contents = call.asked(CONTENTS_KEY)
        if contents is None:
            return None
        packed = call.asked(ATTRIBUTES_KEY)
        if not isinstance(contents, bytes) or len(contents) > INLINE_BYTES_MAX:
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
        """The xdata for the `mknod`. Raises EOPNOTSUPP for a time beyond 64 bits, such as one in the year 2300."""
        values = self.uid, self.gid, self.atime_ns, self.mtime_ns
        if values == (None,) * 4:
            return {CONTENTS_KEY: bytes(self.contents)}
        try:
            packed = _PACKED.pack(*(_NONE if value is None else value for value in values))
        except struct.error:
            raise fail(errno.EOPNOTSUPP, ATTRIBUTES_KEY) from None
        return {CONTENTS_KEY: bytes(self.contents), ATTRIBUTES_KEY: packed}
