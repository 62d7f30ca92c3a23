"""Route the journal of missed changes that an afr above stores on a unify (see `volgraph.graph.missed`).

The journal is stored with the afr's counters: on the holder for a file, and on the namespace for a directory. The
record of a removed file includes its size and mtime. Only the holder can supply them, as the namespace entry is empty.
"""

from __future__ import annotations

import errno
from typing import TypeVar

from volgraph.graph import Call, Loc, Removed, Renamed, Translator, Xdata
from volgraph.graph.missed import MISSED_KEY, STOOD_KEY, object_of, pack, unpack

from .holders import place_of
from .members import Members

R = TypeVar("R", Removed, Renamed)


async def place_of_record(members: Members, call: Call) -> Translator:
    """Return the member that has the journal addressed by a getxattr or removexattr on the root.

    A directory's journal remains on the namespace after the directory is removed.
    """
    gfid, _ = object_of(call.asked(MISSED_KEY))
    try:
        place, _ = await place_of(members, members.own_call(), Loc(gfid))
    except OSError as error:
        if error.errno != errno.ESTALE:
            raise
        return members.namespace
    return place


def question_of(call: Call) -> Xdata | None:
    """Return the xdata that requests the previous object at a name, or None if the caller did not request it."""
    return None if call.asked(STOOD_KEY) is None else {STOOD_KEY: 1}


def with_stood(reply: R, *held: Removed | Renamed) -> R:
    """Return the namespace's reply, with the holders' descriptions of the files previously at the names."""
    if reply.xdata and STOOD_KEY in reply.xdata:
        others = {key: value for key, value in reply.xdata.items() if key != STOOD_KEY}
        told = [each.xdata[STOOD_KEY] for each in held if each.xdata and STOOD_KEY in each.xdata]
        stood = sorted((entry for each in told for entry in unpack(each)), key=lambda entry: entry.name)
        reply.xdata = {**others, STOOD_KEY: pack(stood)} if stood else others
    return reply
