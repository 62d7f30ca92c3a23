"""Find the object at a name, and the child that has it.

The hashed child is queried first. It has the file, or a link file that points to it. If it has neither, all children
are queried, as a file stays on its child when it is renamed or the volume grows.
"""

import errno
import stat as mode_bits
from collections.abc import Awaitable, Callable, Iterable, Sequence

from attrs import define

from volgraph.graph import (
    NULL_GFID,
    Call,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    NewAttributes,
    Outcome,
    State,
    Translator,
    fail,
    fan_out,
    host,
)
from volgraph.graph.errors import ABSENT, with_errno
from volgraph.graph.features import PathHint, lookup_components, lookup_path
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.status import Remedy, refusal
from volgraph.translators.common.cluster import LINK_MODE, conflict_copy_names, is_durable_at

from . import dir_heal
from .dir_heal import gfid_at
from .layout import LINKTO_KEY, child_for, has_migrating_mode, is_link, linkto_of, without_migrating_mode
from .locks import locked, name_locks
from .members import OWN_PREFIX, Answers, Children, are_offline, as_root, asking, without_own

log = get_logger("distribute")


# --- creating and removing link files ---------------------------------------------------------------------------------


ATTEMPTS_MAX = 4


async def with_link[R](
    children: Children, at: Translator, loc: Loc, file: Iatt, place: Translator, make: Callable[[], Awaitable[R]]
) -> R:
    """Run `make`, which creates a new name on `place`, and create a link file to it on child `at`.

    The link file is created first, as some GlusterFS clients cannot find the file without it. But those clients remove
    a dangling link file if they look the name up at that moment, so it is recreated if it is gone afterwards.
    """
    await make_link(children, at, loc, file, place)
    try:
        made = await make()
    except OSError as error:
        if error.errno != errno.ENOTCONN:  # after ENOTCONN the name may exist anyway
            with best_effort(log):
                await remove_link(children, at, loc, file.gfid)
        raise
    with best_effort(log):  # the file can be found without it
        if await _object_at(children, at, loc) is None:
            await make_link(children, at, loc, file, place)
    return made


async def make_link(children: Children, at: Translator, loc: Loc, file: Iatt, place: Translator) -> None:
    """Create a link file on child `at` that points to `place`, replacing one that points elsewhere.

    Raise EEXIST if another object has the name.
    """
    loc = Loc(parent=loc.parent, name=loc.name)
    linkto = f"{place.name}\0".encode()
    making = children.own_call({"gfid-req": file.gfid, LINKTO_KEY: linkto, "glusterfs-internal-fop": "yes"})
    for attempt in range(ATTEMPTS_MAX):
        try:
            await at.mknod(making, loc, mode_bits.S_IFREG | LINK_MODE, 0, 0)
            break
        except FileExistsError:
            if attempt == ATTEMPTS_MAX - 1:
                raise
        existing = await _object_at(children, at, loc)
        if existing is not None:
            if not is_link(existing.iatt, existing.xdata):
                raise fail(errno.EEXIST, f"{at.name} has a different file with this name")
            if existing.iatt.gfid == file.gfid and linkto_of(existing.xdata) == place.name:
                return
            await at.unlink(children.own_call(), loc)
            await children.decisions.repair(at, loc, "removed the stale link file", f"the file is on {place.name}")
        elif await _object_at(children, at, Loc(file.gfid)) is not None:
            # The file has several names, and already has a link file here. volgraph's bricks allow only one inode per
            # gfid, so add a hard link.
            await at.setxattr(children.own_call(), Loc(file.gfid), {LINKTO_KEY: linkto})
            await at.link(children.own_call(), Loc(file.gfid), loc)
            return
    if file.uid or file.gid:
        await at.setattr(children.own_call(), Loc(file.gfid), NewAttributes(uid=file.uid, gid=file.gid))


async def remove_link(children: Children, at: Translator, loc: Loc, gfid: Gfid | None = None) -> bool:
    """Remove a link file, but never anything else. Return False if there is none, or it has another gfid."""
    existing = await _object_at(children, at, loc)
    if existing is None or not is_link(existing.iatt, existing.xdata) or gfid not in (None, existing.iatt.gfid):
        return False
    await at.unlink(children.own_call(), Loc(parent=loc.parent, name=loc.name))
    return True


async def _object_at(children: Children, at: Translator, loc: Loc) -> LookedUp | None:
    try:
        return await at.lookup(asking(children.own_call()), loc)
    except FileNotFoundError:
        return None


# --- lookup by name and by gfid ---------------------------------------------------------------------------------------

UNCERTAIN = frozenset((*ABSENT, errno.ENOTCONN))
"""Errors after which another child may still have the object."""


@define
class Found:
    """The result of looking up an object."""

    answer: LookedUp
    """The reply for the caller."""
    place: Translator | None = None
    """The child that has the file. None for a directory, which is on all children."""
    others: Sequence[Translator] = ()
    """Other children that have a link file with this name, or the target copy of a migration."""
    hidden: Sequence[Translator] = ()
    """Children that have a different file with this name (see `clear_hidden`)."""
    copied_to: Translator | None = None
    """The child to which GlusterFS is migrating the file."""

    @property
    def gfid(self) -> Gfid:
        return self.answer.iatt.gfid

    @property
    def iatt(self) -> Iatt:
        return self.answer.iatt

    def require_expected(self, loc: Loc) -> None:
        """Raise ESTALE if `loc` expects a different gfid."""
        if loc.gfid not in (NULL_GFID, self.gfid):
            raise fail(errno.ESTALE, loc.name)


class Search:
    """One lookup across several children, each of which is queried once.

    A name is looked up without the gfid that the caller expects. Otherwise a child with a different file under this
    name would return ESTALE, as if it had none.
    """

    def __init__(self, children: Children, call: Call, loc: Loc, answers: Answers | None = None) -> None:
        self.children = children
        self.call = asking(call)
        self.loc = Loc(parent=loc.parent, name=loc.name) if loc.named else loc
        self.answers: dict[Translator, Outcome[LookedUp]] = {**(answers or {})}

    async def ask(self, children: Iterable[Translator | None]) -> None:
        """Query those of `children` that are up and have not been queried yet."""
        some = [each for each in children if each is not None and each not in self.answers and each.state is State.UP]
        if len(some) == 1:  # fast path: no task needed
            outcome: Outcome[LookedUp] = Outcome(some[0])
            try:
                outcome.value = await some[0].lookup(self.call, self.loc)
            except OSError as error:
                outcome.error = with_errno(error)
            self.answers[outcome.child] = outcome
        elif some:
            for outcome in await fan_out(some, Translator.lookup, self.call, self.loc):
                self.answers[outcome.child] = outcome

    def target_of(self, child: Translator | None) -> Translator | None:
        """Return the target of the link file on `child`, or None if there is no link file or no such child."""
        reply = None if child is None or child not in self.answers else self.answers[child].value
        if reply is None or not is_link(reply.iatt, reply.xdata):
            return None
        return self.children.named(linkto_of(reply.xdata))

    def gfid_on(self, child: Translator) -> Gfid | None:
        reply = self.answers[child].value if child in self.answers else None
        return None if reply is None else reply.iatt.gfid

    @property
    def is_dir(self) -> bool:
        return any(outcome.value is not None and outcome.value.iatt.is_dir for outcome in self.answers.values())

    @property
    def all_lack_it(self) -> bool:
        """Whether every queried child has neither the object nor a link file with its name."""
        return all(outcome.errno == errno.ENOENT for outcome in self.answers.values())

    def file(self, hashed: Translator | None) -> Found | None:
        """Return the file, if a queried child has it.

        If two children have one, the hashed child wins, or else the child to which its link file points.
        """
        having = [
            child
            for child, outcome in self.answers.items()
            if outcome.value is not None and not is_link(outcome.value.iatt, outcome.value.xdata)
        ]
        if not having:
            return None
        place = next((child for child in (hashed, self.target_of(hashed)) if child in having), having[0])
        reply = self.answers[place].value
        assert reply is not None
        target = self.children.named(linkto_of(reply.xdata))
        gfid = reply.iatt.gfid
        hidden = [child for child in having if self.gfid_on(child) != gfid]
        others = [
            child
            for child, outcome in self.answers.items()
            if child is not place and child not in hidden and outcome.value is not None
        ]
        if target is not None and target not in (place, *others):
            others.append(target)
        iatt, copied = reply.iatt, target is not None and has_migrating_mode(reply.iatt)
        shown = LookedUp(without_migrating_mode(iatt) if copied else iatt, reply.postparent, without_own(reply.xdata))
        return Found(shown, place, others, hidden, target if copied else None)

    def error(self, hashed: Translator | None) -> OSError:
        """Return the error for a search that found nothing.

        It is ENOTCONN if an offline child may have the file, and EIO if a child that is not in the spec has it.
        """
        errors = [outcome.error for outcome in self.answers.values() if outcome.error is not None]
        for error in errors:
            if error.errno not in UNCERTAIN:
                return error
        for child, outcome in self.answers.items():
            reply = outcome.value
            if reply is not None and is_link(reply.iatt, reply.xdata) and self.target_of(child) is None:
                fact = f"the file is on {linkto_of(reply.xdata)}, which is not a child of {self.children.name}"
                return refusal(errno.EIO, fact, Remedy("if it was added recently, reopen the volume"))
        if may_have := self._unreachable_candidates(hashed):
            return OSError(errno.ENOTCONN, f"{are_offline(may_have)} and may have it")
        if errors and all(error.errno == errno.ESTALE for error in errors):
            return errors[0]
        return fail(errno.ENOENT, self.loc.name or self.loc.gfid.text)

    def _unreachable_candidates(self, hashed: Translator | None) -> list[Translator]:
        """Return the unreachable children that may have the file: targets of link files, or else the hashed child."""
        disconnected = [child for child, outcome in self.answers.items() if outcome.errno == errno.ENOTCONN]
        unreachable = [*self.children.offline, *disconnected]
        if targets := [each for each in map(self.target_of, self.answers) if each is not None and each in unreachable]:
            return targets
        if hashed is None:
            return unreachable
        return [hashed] if hashed in unreachable else []


async def hashed_child(children: Children, directory: Gfid, name: bytes) -> Translator | None:
    """Return the hashed child of a name, or None if it is offline and its hash range is unknown."""
    name_hash = children.hash_of(name)
    child = child_for(await dir_heal.layout_of(children, directory), name_hash)
    if child is None and not children.offline:  # the cached layout predates the return of a child
        child = child_for(await dir_heal.read_layout(children, directory), name_hash)
    return child


def reply_from_hashed(children: Children, hashed: Translator, reply: LookedUp) -> LookedUp | None:
    """Return the reply for the caller if the hashed child has the file itself, or None if `find` is needed."""
    if reply.iatt.is_dir or linkto_of(reply.xdata):
        return None
    children.known[reply.iatt.gfid].place = hashed
    return LookedUp(reply.iatt, reply.postparent, without_own(reply.xdata))


async def find(
    children: Children, call: Call, loc: Loc, *, everywhere: bool = False, answers: Answers | None = None
) -> Found:
    """Look up `loc`. Raise ENOENT, ESTALE or ENOTDIR, or ENOTCONN if an offline child may have the object.

    With `everywhere`, all children are queried concurrently, which suits a caller that expects to find nothing.
    `answers` has the replies that were already received.
    """
    if not loc.named:
        return await find_object(children, call, loc.gfid)
    hashed = await hashed_child(children, loc.parent, loc.name)
    search = Search(children, call, loc, answers)
    await search.ask(children.all if everywhere else [hashed])
    first = None if hashed is None else search.answers.get(hashed)
    if first is not None and first.error is not None and first.errno not in UNCERTAIN:
        raise first.error  # an invalid name or missing permission
    await search.ask([search.target_of(hashed)])
    found = None if search.is_dir else search.file(hashed)
    if found is None:
        await search.ask(children.all)
        if search.is_dir:
            return await _directory(children, call, search.loc, search.answers)
        found = search.file(hashed)
    if found is None:
        if len(search.answers) < len(children.all) or not search.all_lack_it:
            raise search.error(hashed)
        if not everywhere:
            children.found_free(loc)  # the caller may be about to create it
        raise fail(errno.ENOENT, loc.name)
    if found.hidden:
        _require_tiebreaker(hashed, first)
    children.known[found.gfid].place = found.place
    if hashed is not None and hashed.state is State.UP and hashed is not found.place:
        await _repair_link(children, search, hashed, found)
    return found


def _require_tiebreaker(hashed: Translator | None, outcome: Outcome[LookedUp] | None) -> None:
    """Raise ENOTCONN unless the hashed child, which decides between two files with one name, has replied."""
    if outcome is None or outcome.errno == errno.ENOTCONN:
        name = "a child" if hashed is None else hashed.name
        raise OSError(errno.ENOTCONN, f"two files have this name, and {name}, which decides, is offline")


async def _repair_link(children: Children, search: Search, hashed: Translator, found: Found) -> None:
    """Repair a missing or wrong link file on the hashed child. Some clients need it to find the file."""
    assert found.place is not None
    if search.target_of(hashed) is found.place and search.gfid_on(hashed) == found.gfid:
        return
    with best_effort(log):  # the file can still be found
        await children.tasks.start(_link_again(children, search.loc, hashed, found))
        found.others = [*{*found.others, hashed}]


async def _link_again(children: Children, loc: Loc, hashed: Translator, found: Found) -> None:
    """Create the link file, unless another client is changing the name, in which case `found` is already stale."""
    async with locked(children, *name_locks(hashed, loc.parent, loc.name), wait=False):
        search = Search(children, children.own_call(), loc)
        await search.ask(children.all)
        now = search.file(hashed)
        if now is not None and now.place is found.place and now.gfid == found.gfid:
            assert now.place is not None
            await make_link(children, hashed, loc, now.iatt, now.place)


async def find_or_none(children: Children, call: Call, loc: Loc) -> Found | None:
    """Like `find`, for a name that is about to be created. Return None if it is free."""
    try:
        return await find(children, call, loc, everywhere=True)
    except FileNotFoundError:
        return None


async def find_object(children: Children, call: Call, gfid: Gfid) -> Found:
    """Look up an object by gfid, starting with the child on which it was last seen."""
    known = children.known.known(gfid)
    search = Search(children, call, Loc(gfid))
    if known is not None and known.place is not None:
        await search.ask([known.place])
    if search.file(None) is None:
        await search.ask(children.all)
    if search.is_dir:
        return await _directory(children, call, Loc(gfid), search.answers)
    found = search.file(None)
    if found is None:
        raise search.error(None)
    children.known[gfid].place = found.place
    return found


async def _directory(children: Children, call: Call, loc: Loc, answers: Answers) -> Found:
    return Found(await dir_heal.lookup_directory(children, call, loc, answers))


async def found_by_gfid(children: Children, call: Call, gfid: Gfid) -> Found:
    """Like `find_object`, for a fop on an object that was looked up earlier. Raise ESTALE if it is gone."""
    try:
        return await find_object(children, call.with_xdata(None), gfid)
    except FileNotFoundError as error:
        raise fail(errno.ESTALE, gfid.text) from error


async def place_of(children: Children, call: Call, gfid: Gfid) -> Translator | None:
    """Return the child that has a file, from the cache if possible, or None for a directory. May raise ESTALE."""
    known = children.known.known(gfid)
    if known is not None and known.place is not None:
        return known.place
    if known is not None and known.layout is not None:
        return None
    return (await found_by_gfid(children, call, gfid)).place


# --- lookup with a path hint ------------------------------------------------------------------------------------------
# Look up a whole path in one round trip.
#
# The directories on the path exist on all children. So the hashed child of the last name can verify them and look up
# that name in the same message.


async def hinted_lookup(children: Children, call: Call, hint: PathHint) -> LookedUp:
    """Look up a `HintedLoc`."""
    last = hint[-1]
    directory = children.known.known(last.parent)
    hashed = None
    if len(hint) > 1 and directory is not None and directory.layout is not None:
        hashed = child_for(directory.layout, children.hash_of(last.name))
    if hashed is None or hashed.state is not State.UP:
        return await lookup_components(children.node, call, hint)
    reported: Outcome[LookedUp] = Outcome(hashed)
    try:
        reported.value = await lookup_path(hashed, asking(call), hint)
    except FileNotFoundError as error:
        reported.error = error
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return await lookup_components(children.node, call, hint)
    if reported.value is not None and (answer := reply_from_hashed(children, hashed, reported.value)) is not None:
        return answer
    return (await find(children, call, last, answers={hashed: reported})).answer


# --- name collisions --------------------------------------------------------------------------------------------------
# Resolve different files that have one name on several children.
#
# Callers see one of the files, which hides the others for as long as it has the name. So a hidden file must be moved
# before the name is removed, or it would reappear. One that was left by a client that crashed in a rename is deleted.
# Any other may contain data that was written while a child or a replica was offline, so it is saved as a conflict copy.


REPLACED_KEY = f"{OWN_PREFIX}.volgraph-replaced-by"
"""An xattr on a file that a rename is about to replace with a file on another child: the gfid of that file."""

type Kept = dict[Gfid, bytes]
"""The name of each conflict copy, by gfid."""


async def mark_replaced(children: Children, child: Translator, replaced: Gfid, by: Gfid) -> None:
    """Set `REPLACED_KEY`, before a rename during which two children briefly have a file under the new name."""
    with best_effort(log):  # on failure a leftover is saved as a conflict copy
        await child.setxattr(children.own_call(), Loc(replaced), {REPLACED_KEY: bytes(by)})


async def _is_replaced(children: Children, child: Translator, gfid: Gfid, by: Gfid) -> bool:
    """Return whether a file is known to have been replaced. If that is unknown, it is saved and not removed."""
    try:
        return (await child.getxattr(children.own_call(), Loc(gfid), REPLACED_KEY)).values.get(REPLACED_KEY) == by
    except OSError as error:
        log_ignored(log, error)
        return False


async def clear_hidden(children: Children, call: Call, found: Found, loc: Loc) -> Kept:
    """Delete or rename the files that `found` hides.

    The caller must hold the lock on the name. Otherwise another client may have created a file there since.
    """
    own, at = as_root(call), Loc(parent=loc.parent, name=loc.name)
    kept: Kept = {}
    for child in found.hidden:
        assert found.place is not None
        gfid = await gfid_at(children, child, at)
        if gfid is None:
            continue
        was_replaced = await _is_replaced(children, child, gfid, found.gfid)
        if was_replaced and not await is_durable_at(found.place, children.own_call(), found.gfid, at):
            raise fail(errno.ENOTCONN, f"{found.place.name} lost its power or its lock during a rename")
        if was_replaced or await _is_replaced(children, found.place, found.gfid, gfid):
            await child.unlink(own, at)
            rule = f"an interrupted rename left it behind the file on {found.place.name}"
            await children.decisions.repair(child, at, "removed", rule)
            continue
        candidate = await _free_name(children, child, at)
        await child.rename(own, at, candidate)
        kept[gfid] = candidate.name
        name, version = host.fsdecode(at.name), host.fsdecode(candidate.name)
        log.warning(
            "%s: %s had a different file named %r; saved it as the conflict copy %r",
            children.name,
            child.name,
            name,
            version,
        )
        with best_effort(log):  # creates its link file, as any later lookup would
            await find_or_none(children, children.own_call(), candidate)
    return kept


async def _free_name(children: Children, child: Translator, at: Loc) -> Loc:
    """Return a free name for a conflict copy, as a heal would: `name.jpg.conflict-photos-replicate-1-2025-12-31`."""
    for name in conflict_copy_names(at.name, child.name, children.node.seams.clock.time_ns()):
        candidate = Loc(parent=at.parent, name=name)
        if await find_or_none(children, children.own_call(), candidate) is None:
            return candidate
    raise refusal(errno.EEXIST, "this name already has 999 conflict copies from today", Remedy("remove some of them"))


async def settle_name(children: Children, loc: Loc) -> Kept:
    """Leave only one file under a name. Must run in the graph's tasks."""
    hashed = await hashed_child(children, loc.parent, loc.name)
    if hashed is None:
        return {}
    async with locked(children, *name_locks(hashed, loc.parent, loc.name)):
        found = await find_or_none(children, children.own_call(), loc)
        return {} if found is None else await clear_hidden(children, children.own_call(), found, loc)
