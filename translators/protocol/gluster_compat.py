"""Translation of heal-related requests, for GlusterFS peers and for mirrors on both sides of a connection.

- `HEALER_FOPS` turns the fops to which GlusterFS healers give a special meaning into ordinary fops.
- `NestedKeyMap` keeps the xattr keys and lock domains of a client's mirror apart from those of a served mirror.
- `split_xattrop` and `AnnouncedNames` convert between the GlusterFS and volgraph records of the directory entries
  that a replica missed.
"""

import errno
import struct
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import attrs
from attrs import define, field, frozen

from volgraph.graph import (
    Acknowledged,
    Call,
    Entries,
    Gfid,
    Loc,
    Translator,
    XattropKind,
    Xattrs,
    children_first,
)
from volgraph.graph.admin import Replicating, find_all
from volgraph.graph.xdata import MISSED_KEY, PRE_IMAGE_KEY

from ..common.missed_changes import (
    PART,
    UNKNOWN,
    MissedChange,
    pack,
    replica_tag,
    retag,
    retag_request,
    unpack,
)
from .wire.xdr import from_text, text

type Special = Callable[[Translator, Call, Sequence[Any]], Awaitable[Any] | None]

INTERNAL = "glusterfs-internal-fop"
AFR = "trusted.afr."
OURS = ".volgraph-"
"""A substring of the keys that only volgraph uses."""
COUNTERS = struct.Struct(">3i")
"""An xattrop's increments to the data, metadata and entry counters of one replica."""


def _removexattr(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return None if args[1] else _remove_all(volume.removexattr, call, args[0])


def _fremovexattr(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return None if args[1] else _remove_all(volume.fremovexattr, call, args[0])


async def _remove_all(remove: Callable[..., Awaitable[Any]], call: Call, target: Any) -> Acknowledged:
    """Remove the xattrs that xdata names, as a removexattr without a name requests. Missing ones are ignored."""
    for name in call.xdata or ():
        try:
            await remove(call.with_xdata(None), target, name)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
    return Acknowledged()


def _mknod(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return _make_or_link(volume, call, args[0], args) if call.asked(INTERNAL) is not None else None


async def _make_or_link(volume: Translator, call: Call, loc: Loc, args: Sequence[Any]) -> Any:
    """Create an object, or link to it if it exists: a healer may reach the new name of a renamed object first."""
    try:
        return await volume.mknod(call, *args)
    except FileExistsError:
        gfid = call.asked("gfid-req")
        if not isinstance(gfid, bytes) or len(gfid) != 16:
            raise
        return await volume.link(call.with_xdata(None), Loc(Gfid(gfid)), loc)


def _xattrop(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    """Widen blame for individual entries to blame for the whole directory.

    With blame for individual entries, GlusterFS healers examine only the entries that the brick lists (granular entry
    heal). A volgraph brick exposes no such list, so they would heal nothing.
    """
    loc, kind, values = args
    if kind != XattropKind.ADD_ARRAY or not any(key.startswith(AFR) for key in values):
        return None
    return volume.xattrop(call, loc, kind, {key: _blame_all_names(key, value) for key, value in values.items()})


def blames(key: str, value: bytes) -> bool:
    """Return whether this xattr is a pending counter, which counts the changes that a replica missed."""
    return key.startswith(AFR) and not key.endswith("dirty") and OURS not in key and len(value) == COUNTERS.size


def _blame_all_names(key: str, value: bytes) -> bytes:
    if not any(value) or not blames(key, value):
        return value
    data, metadata, entry = COUNTERS.unpack(value)
    return value if data or entry <= 0 else COUNTERS.pack(entry, metadata, entry)


HEALER_FOPS: dict[str, Special] = {
    "removexattr": _removexattr,
    "fremovexattr": _fremovexattr,
    "mknod": _mknod,
    "xattrop": _xattrop,
}
"""Handlers by fop. Each returns None for an ordinary call."""


# --- nested mirrors ---------------------------------------------------------------------------------------------------
# Server-side renaming that lets a served mirror be one replica of a client's mirror.
#
# An afr keeps its changelog in xattrs and its locks in a lock domain. Translators above it must not use the same names.
# Within one graph the names differ, but a client does not know what is behind its server: both mirrors use
# `trusted.afr.dirty` by default, and mirrors and their replicas often have the same names.
#
# The server therefore renames any name from a client that a served afr also uses: the client's `trusted.afr.dirty`
# becomes `trusted.afr.above.dirty` in the volume. A name that an intermediate server has already renamed gets another
# `above.`, so distinct names never collide.


ABOVE = "above."
LEVELS_MAX = 16
"""Maximum number of stacked mirrors with a server between each pair."""


@frozen
class NestedKeyMap:
    """The mapping between a client's xattr keys and lock domains and those used in the served volume.

    `keys` and `domains` return whether a served afr uses a name itself. `copies` holds the keys under which the afrs
    blame their replicas. The change journal has a tag for each of these (`translators/common/missed_changes.py`).
    """

    keys: Callable[[str], bool]
    domains: Callable[[str], bool]
    copies: Collection[str] = ()
    _tags_below: Mapping[str, str] = attrs.field(init=False)
    _tags_above: Mapping[str, str] = attrs.field(init=False)

    @_tags_below.default
    def _find_tags_below(self) -> Mapping[str, str]:
        tags: dict[str, str] = {}
        for key in self.copies:
            for _ in range(LEVELS_MAX):
                below = _raised(key, AFR, self.keys)
                tags[replica_tag(key)] = replica_tag(below)
                key = below
        return tags

    @_tags_above.default
    def _find_tags_above(self) -> Mapping[str, str]:
        return {below: above for above, below in self._tags_below.items()}

    # --- from the client ---------------------------------------------------------------------------------------------

    def rename_request(self, call: Call, args: list[Any], locks: bool) -> None:
        """Translate a call and its arguments to the volume's names, in place.

        A string argument is a lock domain if `locks` is true, and an xattr key otherwise.
        """
        if call.xdata:
            call.xdata = self._below(call.xdata)
            if MISSED_KEY in call.xdata and self.copies:
                counts = any(isinstance(value, dict) for value in args)
                record = (retag if counts else retag_request)(call.xdata[MISSED_KEY], self._tags_below)
                call.xdata = {**call.xdata, MISSED_KEY: record}
        for at, value in enumerate(args):
            if isinstance(value, dict):
                args[at] = self._below(value)
            elif isinstance(value, str):
                args[at] = _raised(value, "", self.domains) if locks else _raised(value, AFR, self.keys)

    def _below[V](self, values: Mapping[str, V]) -> dict[str, V]:
        return {_raised(name, AFR, self.keys): value for name, value in values.items()}

    # --- to the client -----------------------------------------------------------------------------------------------

    def rename_answer(self, answer: Any) -> None:
        """Translate a reply to the client's names, in place."""
        if answer.xdata:
            answer.xdata = self._above(answer.xdata)
        if isinstance(answer, Xattrs):
            answer.values = self._above(answer.values)
        elif isinstance(answer, Entries):
            for entry in answer.entries:
                if entry.xdata:
                    entry.xdata = self._above(entry.xdata)

    def _above[V](self, values: Mapping[str, V]) -> dict[str, V]:
        found = {_lowered(name, AFR, self.keys): value for name, value in values.items()}
        if self.copies:
            for key in (MISSED_KEY, PRE_IMAGE_KEY):
                if key in found:
                    found[key] = retag(found[key], self._tags_above)  # type: ignore[arg-type, assignment]
        return found

    def client_domain(self, below: str) -> str:
        """Return the client's name for a lock domain."""
        return _lowered(below, "", self.domains)


def _raised(name: str, prefix: str, owned: Callable[[str], bool]) -> str:
    rest = name.removeprefix(prefix)
    return f"{prefix}{ABOVE}{rest}" if _is_own(name, prefix, owned) else name


def _lowered(name: str, prefix: str, owned: Callable[[str], bool]) -> str:
    rest = name.removeprefix(prefix)
    return prefix + rest.removeprefix(ABOVE) if rest.startswith(ABOVE) and _is_own(name, prefix, owned) else name


def _is_own(name: str, prefix: str, owned: Callable[[str], bool]) -> bool:
    """Return whether a served afr uses this name, ignoring any `above.` prefixes that other servers added."""
    if not name.startswith(prefix):
        return False
    rest = name.removeprefix(prefix)
    while rest.startswith(ABOVE):
        rest = rest.removeprefix(ABOVE)
    return owned(prefix + rest)


def nested_names(volume: Translator) -> NestedKeyMap | None:
    """Return the name mapping for a volume, or None if it contains no mirror."""
    mirrors = find_all(children_first(volume), Replicating).values()
    if not mirrors:
        return None
    domains = {domain for mirror in mirrors for domain in mirror.lock_domains()}
    keys = [key for mirror in mirrors for key in mirror.blame_keys()]
    return NestedKeyMap(lambda name: any(mirror.owns_xattr(name) for mirror in mirrors), domains.__contains__, keys)


# --- missed directory entries -----------------------------------------------------------------------------------------
# GlusterFS sends one name with each xattrop, and its bricks store only the names. A volgraph brick keeps a journal that
# also records which replica missed each name and which object the name referred to (see
# `volgraph.translators.common.missed_changes`). Each direction needs a translation:
#
#     one_name_a_call     from a volgraph client to a GlusterFS brick
#     AnnouncedNames      from a GlusterFS client to a volgraph brick

CHANGED_NAME = "glusterfs.xattrop-entry-create"
CHANGES_MAX = 4096
"""Maximum number of in-progress changes tracked per client.

For names that are not tracked, a heal merges the listings of all replicas.
"""


def split_xattrop(call: Call, values: Mapping[str, bytes]) -> Iterator[tuple[Call, Mapping[str, bytes]]]:
    """Split an xattrop that carries journal entries into one xattrop per name.

    Only the last one changes the counters, because a brick must know all the names before it blames a replica.
    """
    missed = unpack(call.asked(MISSED_KEY))
    names = list(dict.fromkeys(entry.name for entry in missed if entry.name and PART not in entry.name))
    nothing = {key: bytes(len(value)) for key, value in values.items()}
    for number, name in enumerate(names, 1):
        with_name = call.with_xdata({**(call.xdata or {}), CHANGED_NAME: from_text(name)})
        yield with_name, values if number == len(names) else nothing
    if not names:
        yield call, values


@define(eq=False)
class AnnouncedNames:
    """The directory entries that one GlusterFS client is about to change.

    The client sends an xattrop with the name before a change, and one without the name afterwards. Only the second
    blames the replicas that missed the change, so the name is kept here in between.
    """

    _names: dict[tuple[Gfid, bytes], list[bytes]] = field(factory=dict)
    """Keyed by directory and lock owner. Each change has its own lock owner."""

    def with_journal_entries(self, call: Call, target: Any, kind: XattropKind, values: Mapping[str, bytes]) -> Call:
        """Return the call to use for an incoming xattrop. If it blames replicas, it journals the announced names.

        Bricks accept journal entries only from the system, but GlusterFS sends the xattrop as the user who makes the
        change, so the returned call has uid 0. This is safe because the call changes only replication counters, which
        every user may change.
        """
        name = call.asked(CHANGED_NAME)
        if name is None and not self._names:
            return call
        if kind != XattropKind.ADD_ARRAY or not values or not all(key.startswith(AFR) for key in values):
            return call
        change = target.gfid, call.lk_owner
        if isinstance(name, str) and len(self._names) < CHANGES_MAX:
            self._names.setdefault(change, []).append(text(name))
        blamed = _blamed_by_post_op(values)
        if blamed is None:
            return call  # this is the pre-op
        names = self._names.pop(change, [])
        if not names or not blamed:
            return call
        missed = pack(MissedChange(name, replica_tag(key), UNKNOWN) for name in names for key in blamed)
        return attrs.evolve(call, uid=0, xdata={MISSED_KEY: missed, **(call.xdata or {})})


def _blamed_by_post_op(values: Mapping[str, bytes]) -> list[str] | None:
    """Return the keys of the replicas that an xattrop blames, or None if it neither blames nor lowers a counter."""
    counts = {key: COUNTERS.unpack(value) for key, value in values.items() if len(value) == COUNTERS.size}
    blamed = [key for key, counters in counts.items() if blames(key, values[key]) and max(counters) > 0]
    return blamed if blamed or any(min(counters) < 0 for counters in counts.values()) else None
