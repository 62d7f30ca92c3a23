"""The removal of staged files that their writers have abandoned, by a scrub or to empty a directory.

A staged file has expired if it has been idle for `ABANDONED_NS` by two clocks: this process's and its brick's. If a
live writer loses its file nevertheless, its commit fails and the target keeps its old version.
"""

import errno
import posixpath

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Entry, Gfid, Iatt, Loc, NewAttributes, ReadyReply, Translator, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.helpers import INTERNAL_PID, entries_of
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.staging import ABANDONED_NS, is_staged, resembles_leftover

from ..errors import StrPath
from . import dirs
from .attr_ops import VolumeAttributes
from .client import Caller
from .resolver import PathResolver, as_bytes, components

log = get_logger()

NAMES_SHOWN = 10


# --- scrubs -----------------------------------------------------------------------------------------------------------


async def remove_abandoned(volume: VolumeAttributes, path: StrPath = "/") -> list[bytes]:
    """Remove the expired staged files below a directory. After an error, the next scrub tries again.

    Return the paths that resemble the leftovers of an fsspec transaction. Those are never removed.
    """
    caller = volume._caller
    top, internal = caller.graph.front, attrs.evolve(caller.call, pid=INTERNAL_PID)
    leftovers: list[bytes] = []

    async def visit(each: tuple[bytes, Loc]) -> list[tuple[bytes, Loc]]:
        """Return the entries that may be directories or staged files. Only a known directory has a gfid."""
        path, loc = each
        with best_effort(log):
            gfid = loc.gfid
            if gfid == NULL_GFID:
                found = (await top.lookup(internal, loc)).iatt
                if not found.is_dir:
                    await _remove_if_expired(caller, path, Loc(found.gfid, loc.parent, loc.name), found)
                    return []
                gfid = found.gfid
            entries = await entries_of(top, internal, gfid)
            leftovers.extend(posixpath.join(path, entry.name) for entry in entries if resembles_leftover(entry.name))
            return [
                (posixpath.join(path, entry.name), Loc(_directory_gfid(entry), gfid, entry.name))
                for entry in entries
                if entry.kind in (0, DIRECTORY) or is_staged(entry.name)
            ]
        return []

    if not any(each.listens for each in volume.graph.nodes):  # a server may export only a part of a mirror or pool
        with best_effort(log):
            raw = as_bytes(path)
            start = (await volume._find(path, follow=False)).gfid if components(raw) else ROOT_GFID
            await dirs.traverse((raw, Loc(start)), visit, lambda _: ReadyReply(None), caller.has_remote)
    return sorted(leftovers)


def _directory_gfid(entry: Entry) -> Gfid:
    return (entry.kind == DIRECTORY and entry.gfid) or NULL_GFID


def describe_leftovers(paths: list[bytes]) -> str:
    return f"possibly left by an unfinished fsspec transaction, and not removed: {_first_names(paths)}"


def _first_names(names: list[bytes]) -> str:
    shown = ", ".join(repr(host.fsdecode(name)) for name in names[:NAMES_SHOWN])
    return shown if len(names) <= NAMES_SHOWN else f"{shown} and {len(names) - NAMES_SHOWN:,} more"


# --- directories that look empty --------------------------------------------------------------------------------------


async def clear_hidden(caller: Caller, path: StrPath, directory: Gfid) -> bool:
    """Empty a directory that has only staged files. Return False, and change nothing, if it is not known to be one.

    The errors are those of `remove_expired`.
    """
    hidden = await _sole_hidden_names(caller, directory)
    await remove_expired(caller, path, directory, hidden)
    return bool(hidden)


async def remove_expired(caller: Caller, path: StrPath, directory: Gfid, names: list[bytes]) -> None:
    """Remove staged files from a directory. Raise ENOTEMPTY naming those that have not expired or cannot be removed."""
    kept: list[bytes] = []
    for name in names:
        place = await PathResolver(caller).child(directory, name)
        if place.iatt is None:
            continue
        if not await _remove_if_expired(caller, posixpath.join(as_bytes(path), name), place.loc, place.iatt):
            kept.append(name)
    if kept:
        fact = "Directory not empty: it has the temporary files of unfinished writes, which expire after a day"
        raise OSError(errno.ENOTEMPTY, f"{fact}: {_first_names(sorted(kept))}", caller.named(path))


async def _sole_hidden_names(caller: Caller, directory: Gfid) -> list[bytes]:
    """Return the staged files of a directory that has nothing else. The first other entry ends the listing."""
    hidden: list[bytes] = []

    def is_visible(entry: Entry) -> bool:
        if dirs.is_hidden(entry):
            hidden.append(entry.name)
            return False
        return entry.name not in (b".", b"..")

    with best_effort(log):  # removing a directory needs no permission to list it
        if not await entries_of(caller.top, caller.call, directory, limit=1, _keep=is_visible):
            return hidden
    return []


# --- one file ---------------------------------------------------------------------------------------------------------


async def _remove_if_expired(caller: Caller, path: bytes, loc: Loc, found: Iatt) -> bool:
    """Remove a staged file if it has expired. Return whether it is gone."""
    idle_ns = caller.graph.seams.clock.time_ns() - found.mtime_ns
    if found.is_dir or not is_staged(loc.name) or idle_ns < ABANDONED_NS:
        return False
    try:
        with ignoring(log, *ABSENT):
            if await _idle_ns_on_brick(caller, loc, found) < ABANDONED_NS:
                log.warning(
                    "kept the temporary file %r: it is a day old only by this host's clock", host.fsdecode(path)
                )
                return False
            await caller.wind(caller.changing(Translator.unlink), caller.call, loc)
            log.info("removed the temporary file %r, idle for over a day", host.fsdecode(path))
    except OSError as error:
        log.warning("cannot remove the temporary file %r: %s", host.fsdecode(path), error.strerror)
        return False
    return True


async def _idle_ns_on_brick(caller: Caller, loc: Loc, found: Iatt) -> int:
    """Return a file's idle time by its brick's clock, which the ctime shows once the atime is rewritten."""
    setattr_, same = caller.changing(Translator.setattr), NewAttributes(atime_ns=found.atime_ns)
    try:
        await caller.wind(setattr_, caller.call, loc, same)
    except PermissionError:  # removing a file does not require owning it
        await caller.wind(setattr_, attrs.evolve(caller.call, uid=0, pid=INTERNAL_PID), loc, same)
    now = (await caller.wind(caller.top.stat, caller.call, loc)).iatt
    return now.ctime_ns - now.mtime_ns
