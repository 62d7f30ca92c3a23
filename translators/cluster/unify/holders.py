"""Find the child that holds a file.

Every file has a namespace entry: an empty placeholder with the same type, name and gfid. The entry determines that the
name exists, and has the file's mode and owner. The holder is the one child that has the file itself: data, size, times,
xattrs and locks. A directory has no holder; the namespace serves it.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from volgraph.graph import NULL_GFID, Call, Gfid, Iatt, Loc, LookedUp, Outcome, Translator, fail, fan_out
from volgraph.graph.errors import CopiesDiffer
from volgraph.graph.lazy_attrs import define

from .debts import Debt, owe
from .hidden import is_hidden
from .intents import Intent, Unsettled
from .labels import Label
from .looking import look_at_disks
from .members import Members, for_one_node
from .mirrors_below import why_maybe_old
from .transaction import read_settled
from .verdict import merged, of_same_type, only_holder

LOOKS_MAX = 3
"""Number of searches for a file that no child has, before it is considered lost."""


@define
class Found:
    """The result of looking up an object."""

    entry: LookedUp
    """The namespace's reply."""
    holder: Translator | None = None
    """None for a directory, and for a file that no child has."""
    held: LookedUp | None = None
    """The holder's reply."""
    named: bool = False
    """Whether the holder has the file under the name of the lookup."""
    trouble: OSError | None = None
    """Why a file has no holder: its child is offline, no child has it, or two children have it."""
    is_lost: bool = False
    """True if every child certainly lacks the file."""
    twins: Sequence[Translator] = ()
    """The children that have a copy of the file, if none of the copies is authoritative."""
    replaced_on: Translator | None = None
    """The holder, or the child named by the label, if it has a different object under this name.

    See `is_saved_anew`.
    """

    label: Label | None = None
    """The label from a file's namespace entry."""

    @property
    def gfid(self) -> Gfid:
        return self.entry.iatt.gfid

    @property
    def is_away(self) -> bool:
        """Whether the file is on an offline child."""
        return self.trouble is not None and self.trouble.errno == errno.ENOTCONN

    @property
    def is_dir(self) -> bool:
        return self.entry.iatt.is_dir

    @property
    def iatt(self) -> Iatt:
        return self.entry.iatt if self.held is None else merged(self.entry.iatt, self.held.iatt)


# --- the node that serves an object -----------------------------------------------------------------------------------


async def place_of(members: Members, call: Call, loc: Loc) -> tuple[Translator, Gfid]:
    """Return the node that serves an object (a file's holder, or the namespace for a directory) and its gfid.

    Raise ENOENT or ESTALE if the object does not exist, and EIO if no child has the file or two have it.
    """
    place = members.known_place(loc.gfid)
    if place is not None:
        return place, loc.gfid
    found = await found_at(members, call, loc)
    if found.trouble is not None:
        raise found.trouble
    return found.holder or members.namespace, found.gfid


async def found_at(members: Members, call: Call, loc: Loc) -> Found:
    """Look up `loc`, first recovering any interrupted operation on the object. Raise ENOENT or ESTALE if absent."""
    await look_at_disks(members)
    plain, loc = call.with_xdata(None), loc if loc.gfid == NULL_GFID else Loc(loc.gfid)
    try:
        return await read_settled(members, lambda: find(members, plain, loc))
    except FileNotFoundError as error:
        if loc.named:
            raise
        raise fail(errno.ESTALE, loc.gfid.text) from error


# --- lookups; each raises `Unsettled` if the object has an intent -----------------------------------------------------


async def entry_at(members: Members, call: Call, loc: Loc) -> LookedUp:
    """Look up `loc` in the namespace only."""
    if is_hidden(loc):
        raise fail(errno.ENOENT, loc.name)
    asked = {**(for_one_node(call).xdata or {}), members.keys.intent: 0, members.keys.label: 0}
    entry = await members.namespace.lookup(call.with_xdata(asked), loc)
    intent = members.journal.under_way.get(entry.iatt.gfid) or (entry.xdata or {}).get(members.keys.intent)
    if intent:
        raise Unsettled(entry.iatt.gfid, Intent.decode(intent))
    return entry


async def object_at(members: Members, call: Call, loc: Loc) -> Found:
    """Look up `loc` in the namespace and, for a file, on its holder."""
    if (place := members.settled_place(loc.gfid)) is not None:
        found = await _as_remembered(place, members, for_one_node(call), loc)
        if found is not None:
            return found
    since = members.leases.number
    entry = await entry_at(members, call, loc)
    if entry.iatt.is_dir:
        members.remember_place(entry.iatt.gfid, members.namespace, since)
        return Found(entry)
    found = await _ask_children(members, for_one_node(call), loc, entry)
    members.remember_place(entry.iatt.gfid, found.holder if found.replaced_on is None else None, since)
    return found


async def _as_remembered(place: Translator, members: Members, call: Call, loc: Loc) -> Found | None:
    """Fast path of `object_at` for an object with a cached location and no intent: request no intent or label.

    Return None if the object is no longer there.
    """
    entry = await members.namespace.lookup(call, loc)
    if entry.iatt.gfid != loc.gfid:
        return None
    if entry.iatt.is_dir:
        return Found(entry)
    try:
        held = await place.lookup(call, loc)
    except OSError:
        return None
    is_there = held.iatt.gfid == loc.gfid and held.iatt.kind == entry.iatt.kind
    return Found(entry, place, held, loc.named) if is_there else None


async def object_or_none(members: Members, call: Call, loc: Loc) -> Found | None:
    """Like `object_at`, but return None if the name is free.

    An invalid name raises here, before the first step of an operation.
    """
    try:
        return await object_at(members, call, loc)
    except FileNotFoundError:
        return None


async def find(members: Members, call: Call, loc: Loc) -> Found:
    """Like `object_at`, for callers that hold no locks.

    Another client may be removing the file concurrently, so the lookup is retried before the file is considered lost.
    """
    for _ in range(LOOKS_MAX):
        found = await object_at(members, call, loc)
        if found.trouble is None or found.is_away:
            break
    return found


def iatt_for(call: Call, found: Found) -> Iatt:
    """Return the attributes to report to the caller.

    If the holder cannot supply them, they come from the namespace and the label, so that the name can still be listed,
    renamed and removed. The error is raised instead in these cases:

    - The caller is an afr above, which may have another replica.
    - The file is offline and has no label: a size of 0 would make applications take it for empty.
    - The name is in conflict on a mirror. That is EIO here, as it is on the mirror.
    """
    if found.trouble is None:
        return found.iatt
    if asks_for_truth(call) or isinstance(found.trouble, CopiesDiffer):
        raise found.trouble
    if found.is_away and found.entry.iatt.is_file and found.label is None:
        raise found.trouble
    return found.entry.iatt if found.label is None else found.label.on(found.entry.iatt)


def asks_for_truth(call: Call) -> bool:
    return call.pid < 0 or any(key.startswith("trusted.") for key in call.xdata or ())


def holders_at(found: Found) -> Sequence[Translator]:
    """Return the children that have the file under the looked-up name. Raise EIO if that is unknown.

    That is the holder, or else `found.twins`. It is empty if the file is lost or offline, or if the holder still has it
    under an old name.
    """
    if found.trouble is not None and not (found.is_lost or found.is_away or found.twins):
        raise found.trouble
    return (found.holder,) if found.holder is not None and found.named else found.twins


async def owe_file(members: Members, found: Found, at: Loc, to: Loc | None = None) -> None:
    """Before a file's name changes, add a backlog entry if its holder is offline or has it under an old name."""
    if found.is_dir or (found.holder is not None and found.named) or found.is_lost or found.twins:
        return
    if found.holder is not None:
        disk = members.disk_of(found.holder)
    else:
        disk = found.label.disk if found.label is not None else ""
    await owe(members, Debt(found.gfid, disk, Loc(parent=at.parent, name=at.name), to))


def lost(members: Members, gfid: Gfid) -> OSError:
    why = next(filter(None, map(why_maybe_old, members.children)), "its contents are lost")
    if members.left_out:
        why = f"its contents may be on {' or '.join(sorted(members.left_out))}, which the spec does not name"
    return fail(errno.EIO, f"{members.name}: {gfid.text} is in the namespace, but on no child: {why}")


async def _ask_children(members: Members, call: Call, loc: Loc, entry: LookedUp) -> Found:
    """Search for a file: on the expected holder first, then on all children by name, then on all by gfid.

    A problem on a child never hides the name. It is returned in `Found.trouble`.
    """
    known, label = members.known_place(entry.iatt.gfid), Label.of(members, entry)
    if known is None and label is not None:
        known = members.child_with(label.disk)
        if known is not None and known in members.children_away:
            why = f"{members.name}: the file is on {known.name}, and {members.why_away(known)}"
            return Found(entry, trouble=fail(errno.ENOTCONN, why), label=label)
    attempts: list[tuple[Callable[..., Awaitable[list[Outcome[LookedUp]]]], Loc]] = [(members.ask_children, loc)]
    if known is not None:  # ask it first: another child may have an incomplete copy
        places = (loc, Loc(entry.iatt.gfid)) if loc.named else (loc,)
        attempts[:0] = [(partial(fan_out, (known,)), place) for place in places]
    if loc.named:
        attempts.append((members.ask_children, Loc(entry.iatt.gfid)))
    gfid = entry.iatt.gfid
    trouble: OSError | None = None
    others = set[Translator]()  # children that have a different object under the name of a regular file
    for ask, asked in attempts:
        outcomes = await ask(Translator.lookup, call, asked)
        if asked.named and entry.iatt.is_file:
            others.update(each.child for each in outcomes if _is_another(gfid, each))
        for each in outcomes:
            if each.child is known and isinstance(each.error, CopiesDiffer):  # a gfid lookup would pick one side
                return Found(entry, trouble=each.error, label=label)
        try:
            holder = only_holder(gfid, outcomes)
            if holder is not None:
                held = of_same_type(entry.iatt, holder)
                disk = members.disk_of(holder.child)
                if label is not None and label.disk != disk and label.outdates(held.iatt, holder.child, disk):
                    why = f"{members.name}: the file is lost, and {holder.child.name} has an old copy (heal uses it)"
                    left = (holder.child,) if asked.named else ()
                    return Found(entry, trouble=fail(errno.EIO, why), is_lost=not left, twins=left, label=label)
                replaced_on = next((child for child in (known, holder.child) if child in others), None)
                return Found(entry, holder.child, held, asked.named, replaced_on=replaced_on, label=label)
        except OSError as error:
            trouble = error
            having = [each.child for each in outcomes if each.value is not None and each.value.iatt.gfid == gfid]
            if having:
                return Found(entry, trouble=trouble, twins=having if len(having) > 1 else (), label=label)
    is_lost, replaced_on = trouble is None, known if known in others else None
    return Found(entry, trouble=trouble or lost(members, gfid), is_lost=is_lost, replaced_on=replaced_on, label=label)


def _is_another(gfid: Gfid, outcome: Outcome[LookedUp]) -> bool:
    return outcome.errno == errno.ENODATA or (outcome.value is not None and outcome.value.iatt.gfid != gfid)
