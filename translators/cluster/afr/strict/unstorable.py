"""Directory entries that the file system of one replica cannot store (rules 62 and 64).

A change that an online replica refuses is undone. But an entry may be added while that replica is offline or stale. No
recovery can then complete its copy of the directory, so it leaves a *refusal note* there, which `status` reports.
"""

import errno
import posixpath
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple
lazy import hashlib

from volgraph.graph import Gfid, Loc, XattropKind, host
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import SPEC, Code, Problem, Remedy
from volgraph.graph.walk import directory_path, paths_of
from volgraph.translators.storage.strict.parking import Request

from ..mirror.changelog import UNSTORABLE_KEY
from ..mirror.query import DEFINITE, LOOKED_AT_MAX, query
from ..mirror.replica_set import ReplicaSet
from ..mirror.scan import UNDER_CHANGE
from . import rules
from .holds import Hold
from .survey import survey

log = get_logger("afr")

UNSTORABLE = {
    errno.ENAMETOOLONG: "its name or target is too long",
    errno.EILSEQ: "its name is not allowed",
    errno.EINVAL: "its name is not allowed",
    errno.EMLINK: "it needs too many links",
}
"""The errors by which a file system refuses an entry that another may accept, with their causes."""

NOTE_VERSION = b"\x01"
NOTE_BYTES_MAX = 1024
"""On ext4, all xattrs of a directory share one block."""
_ENTRY = struct.Struct(">16sHH")


class Refusal(NamedTuple):
    """An entry that a sink has refused."""

    name: bytes
    gfid: Gfid
    code: int


def pack_note(refusals: Iterable[Refusal]) -> bytes:
    """Encode as many refusals as fit."""
    note = NOTE_VERSION
    for name, gfid, code in refusals:
        entry = _ENTRY.pack(gfid, host.errno_to_linux(code), len(name)) + name
        if len(note) + len(entry) > NOTE_BYTES_MAX:
            break
        note += entry
    return note


def unpack_note(note: object) -> Iterator[Refusal]:
    """Decode a note. One of another version is empty, and a malformed one ends early."""
    if not isinstance(note, bytes) or not note.startswith(NOTE_VERSION):
        return
    start = len(NOTE_VERSION)
    while start + _ENTRY.size <= len(note):
        gfid, number, length = _ENTRY.unpack_from(note, start)
        start += _ENTRY.size + length
        code = host.errno_from_linux(number)
        if start > len(note) or code not in UNSTORABLE:
            return
        yield Refusal(note[start - length : start], Gfid(gfid), code)


async def leave_out(hold: Hold, sink: int, refusals: Sequence[Refusal]) -> None:
    """Rule 64: note the entries that a sink has refused on its copy of the directory, and drop it from the hold."""
    afr, first = hold.afr, min(refusals)
    for name, _, code in refusals:
        log.info("%s: %s cannot store %r: %s", afr.name, afr.replicas.name_of(sink), name, UNSTORABLE[code])
    call, note = hold.call.with_xdata(Request.PLAIN.xdata), {UNSTORABLE_KEY: pack_note(sorted(refusals))}
    await hold.ask(sink, lambda node: node.xattrop(call, hold.loc, XattropKind.GET_AND_SET, note))
    others = f" (and {len(refusals) - 1:,} more)" if len(refusals) > 1 else ""
    reason = f"cannot store {host.fsdecode(first.name)!r}{others}: {UNSTORABLE[first.code]}"
    hold.drop(sink, OSError(first.code, reason))


async def unstorable_entries(afr: ReplicaSet) -> list[Problem]:
    """Rule 64: report the noted entries that are still missing. A sink that has left is in its own index as dirty."""
    call = afr.replicas.own_call().with_xdata({UNSTORABLE_KEY: 0})
    problems = list[Problem]()

    async def check(copy: tuple[int, Gfid]) -> None:
        sink, directory = copy
        for reply in (await query(afr, call, Loc(directory), [sink])).definite(DEFINITE).values():
            for refusal in unpack_note((reply.xdata or {}).get(UNSTORABLE_KEY)):
                if await _is_missing(afr, sink, directory, refusal):
                    problems.append(await _problem(afr, sink, directory, refusal))

    for replica in sorted(afr.replicas.up):
        dirty = await afr.healer.marked([UNDER_CHANGE], [replica]) or ()
        await run_concurrently(check, [(replica, gfid) for gfid in islice(dirty, LOOKED_AT_MAX)])
    return sorted(problems, key=lambda problem: problem.message)


async def _is_missing(afr: ReplicaSet, sink: int, directory: Gfid, refusal: Refusal) -> bool:
    """Return whether the sink still lacks an entry that the volume has. A note outlasts the entry's removal."""
    sources = rules.sources((await survey(afr, directory)).copies)
    entry = Loc(parent=directory, name=refusal.name)
    found = (await query(afr, afr.replicas.own_call(), entry, sources | {sink})).definite((*DEFINITE, *UNSTORABLE))
    having = {replica for replica, reply in found.items() if reply.iatt.gfid == refusal.gfid}
    return bool(having) and sink not in having


async def _problem(afr: ReplicaSet, sink: int, directory: Gfid, refusal: Refusal) -> Problem:
    found = await directory_path(afr, directory) or (await paths_of(afr, [directory])).get(directory)
    parent = host.fsdecode(found) if found else f"<gfid:{directory.text}>"
    path, name = posixpath.join(parent, host.fsdecode(refusal.name)), afr.replicas.name_of(sink)
    fact = f"replica {name} cannot store {path}: {UNSTORABLE[refusal.code]}, so {name} does not protect {parent}"
    # `mv` overwrites its target, so each entry has its own. That includes two links to one file.
    target = f"renamed-{hashlib.sha256(refusal.gfid + refusal.name).hexdigest()[:12]}"
    rename = ("volgraph", "mv", f"{SPEC}:{path}", f"{SPEC}:{posixpath.join(parent, target)}")
    remedies = (
        *([] if refusal.code == errno.EMLINK else [Remedy("if its name is the cause, to rename it", rename)]),
        Remedy.run("to remove it, once you have a copy or no longer need it", "rm", path=path),
        Remedy.run("then", "heal"),
    )
    return Problem(Code.UNSTORABLE, name, fact, remedies)
