"""The members of a unify are its children and its namespace: which are up, and which answers for an object.

Most other files of this folder take a `Members`. This file imports only those that need none.
"""

from __future__ import annotations

import errno
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from functools import cached_property
from typing import Any, Concatenate, ParamSpec, TypeVar

from volgraph.graph import Call, Fd, Gfid, Inodes, Outcome, ReplyFuture, State, Translator, Xdata, fail, fan_out
from volgraph.graph.graph import children_first, reached_only_through
from volgraph.graph.lazy_attrs import define
from volgraph.graph.seams import Clock
from volgraph.graph.tasks import Tasks
from volgraph.translators.storage.posix import Posix

from .dead_disks import dead_as_away
from .journal import Journal
from .leases import Lease, Leases
from .mirrors_below import why_maybe_old
from .own_keys import OwnKeys
from .own_locks import OwnLocks

P = ParamSpec("P")
R = TypeVar("R")

OWN_PID = -6
"""The pid of a unify's own calls. A pid below zero tells bricks that a call is no application's."""

NOT_FOR_ONE_NODE = frozenset(("gfid-req", "link-count"))
"""Keys of a lookup's xdata that are not passed on, as no single member may answer them: for `gfid-req`, a member would
give the object a gfid of its own; for `link-count`, a member would count the marked objects of its own index alone."""


@define
class InodeState:
    """Facts about one object that later fops need not look up."""

    lease: Lease | None = None
    """Its `place` answers for the object: the holder of a file, the namespace for a directory. Known only as long as
    the lease is held: then no file moves to another child."""
    compared: int = -1
    """Of a directory: the generation in which the copies on the children were last compared with the namespace."""
    holders_known: bool = False
    """Of a directory: the last part of a listing needed no labels, so the next one does not ask for them."""
    has_intent: bool = False
    """A change of the object's names is under way, or was left in the middle."""
    only_listed: bool = False
    """The place is known from a listing, which does not ask for intents."""


class Members:
    """The children and the namespace of one unify."""

    def __init__(self, unify: Translator, namespace: Translator) -> None:
        self.unify = unify
        """The node itself. Each fd that is opened through the unify has its place in this node's slot."""
        self.name = unify.name
        self.children = unify.children
        self.by_name = {child.name: child for child in unify.children}
        self.namespace = namespace
        self.nodes = (*unify.children, namespace)
        """All members."""
        self.wait_in_any_task = all(node.waits_in_any_task for node in self.nodes)
        self.keys = OwnKeys(unify.name)
        self.inodes: Inodes[InodeState] = Inodes(InodeState)
        self.leases = Leases(unify, namespace, self.own_call)
        self.brief = Call(pid=OWN_PID, attributes=False)
        """For calls of the unify's own that take no lock, and need no attributes in the reply."""
        self.journal = Journal(unify, namespace, self.brief)
        self.open_files: dict[Gfid, set[Fd]] = {}
        """The fds of each file that are open through the unify."""
        self.written: set[Gfid] = set()
        """Files that were written and not flushed: their labels may be out of date."""
        self.filled = Counter[Translator]()
        """By child, the bytes of files that were written and flushed since the free space was asked."""
        self.filled_in_all = 0
        """The sum of `filled`: each new file asks for it, also with many children."""
        self.last_size = 0
        """Of the file that was written and flushed last. The next one may be as long."""
        self.change: ReplyFuture[None] = ReplyFuture()
        """Settled by the first change after a milestone (see milestones.py)."""
        self.generation = 0
        """Grows each time that a member comes up, as it may have missed changes while it was down."""
        self.turns = 0
        """Grows each time that a member comes or goes."""
        self.looking: ReplyFuture[None] | None = None
        """A look at the disks (see looking.py), perhaps over."""
        self.looked = -1
        """The generation in which the last look began."""
        self.all_asked = False
        """Each child that was up then has said which disk it has. False while a look is under way."""
        self.disks: dict[str, str] = {}
        """By the name of each child, the id of its disk, as far as it is known."""
        self.draining: set[str] = set()
        """The names of children that get no new files, as a person empties them."""
        self.emptied: set[str] = set()
        """Those of which all files have gone."""
        self.may_have_lost = False
        """A disk was given up or a file was found lost, and no heal has found since that all files are there."""
        self.has_too_few_copies = False
        """Files are on a single disk though their pattern names a mirror, as they were there before or were renamed."""
        self.before_new_name: Callable[[Translator, bytes], Awaitable[None]] | None = None
        """Called with the holder of a file that is about to get this name."""
        self.may_have_doubles = False
        """A heal has found a file with other bytes on two children, and none has found since that there is none."""
        self.kept_out: dict[str, str] = {}
        """By the name of a child that is up and takes no part, the reason."""
        self.readers: dict[Translator, Translator] = {}
        """By a child that is away while its files are rescued, the node that reads its disk."""
        self.doubtful: Collection[str] = ()
        """While the namespace is built anew: the names of the children that may be old states of themselves."""
        self.older: Collection[str] | None = None
        """Those that are known to be. None: this program has built no lost namespace anew."""
        self.namespace_trusted = False
        """True once the namespace is known not to be lost (see lost_namespace.py)."""
        self.owner_salt = b""
        """Random, so that the lock owners of two clients differ."""
        self._owners = itertools.count(1)
        self.own_locks = OwnLocks()

    @cached_property
    def is_alone(self) -> bool:
        """Do all changes on the members go through this unify? Then nothing that it knows can be outdated."""
        return reached_only_through(self.unify) and not any(node.remote for node in children_first(self.unify))

    @cached_property
    def answer_at_once(self) -> bool:
        """Is every member a disk of this program's own whose fops never wait?"""
        return self.is_alone and all(type(node) is Posix and not node.works_apart for node in self.nodes)

    @cached_property
    def own_disks(self) -> Collection[Translator]:
        """The children that are one disk each, if no other program uses any member."""
        single = {child for child in self.children if all(len(node.below) < 2 for node in children_first(child))}
        return single if self.is_alone else ()

    @cached_property
    def tasks(self) -> Tasks:
        return self.unify.tasks

    @cached_property
    def clock(self) -> Clock:
        return self.unify.seams.clock

    @property
    def knows_its_disks(self) -> bool:
        return self.looked == self.generation and self.all_asked and self.namespace_trusted

    def take_change(self) -> bool:
        """Was something changed since the last call?"""
        if not self.change.settled:
            return False
        self.change = ReplyFuture()
        return True

    def without_own(self, xdata: Xdata | None) -> Xdata | None:
        """Extended attributes, as a reply has them, without those of the unify itself."""
        if not xdata or self.keys.all.isdisjoint(xdata):
            return xdata
        return {key: value for key, value in xdata.items() if key not in self.keys.all}

    # --- which are up ------------------------------------------------------------------------------------------------

    @property
    def children_up(self) -> list[Translator]:
        """Those that take part."""
        return [child for child in self.children if child.state is State.UP and child.name not in self.kept_out]

    @property
    def children_away(self) -> list[Translator]:
        """Those that are down or kept out."""
        return [child for child in self.children if child.state is not State.UP or child.name in self.kept_out]

    def disk_of(self, child: Translator) -> str:
        """ "" if the disk has no id."""
        return self.disks.get(child.name, "")

    def child_with(self, disk: str) -> Translator | None:
        """The child that has, or should have, the disk with this id."""
        return next((child for child in self.children if disk and self.disks.get(child.name) == disk), None)

    @property
    def left_out(self) -> set[str]:
        """The names of disks with files that the spec does not name."""
        in_spec = {child.name for child in self.children}
        return {name for name, id in self.disks.items() if id} - in_spec - self.emptied

    def is_away(self, disk: str) -> bool:
        """Whether the disk with this id may come back. "": any disk."""
        away = self.children_away
        return bool(away) if not disk else self.child_with(disk) in away

    def require_up(self, *nodes: Translator) -> None:
        """ENOTCONN unless all these nodes take part. Changes check this before their first step."""
        for node in nodes:
            if node.state is not State.UP or node.name in self.kept_out:
                away = [node for node in nodes if node.state is not State.UP or node.name in self.kept_out]
                raise fail(errno.ENOTCONN, f"{self.name}: {', '.join(map(self.why_away, away))}")

    def require_present_state(self, *nodes: Translator) -> None:
        """ENOTCONN unless all these nodes take part, and none is a mirror that may show an old state."""
        self.require_up(*nodes)
        for why in filter(None, map(why_maybe_old, nodes)):
            raise OSError(errno.ENOTCONN, "nothing is done", why)

    def require_every_disk(self) -> None:
        """ENOTCONN unless every disk is here that a file may be on, also one that the spec does not name."""
        self.require_present_state(*self.nodes)
        if self.left_out:
            name = min(self.left_out)
            ways = f"put it back, or type heal --forget {name} if it is lost for good"
            raise fail(errno.ENOTCONN, f"{self.name}: {name} is missing in the spec ({ways})")

    def why_away(self, node: Translator) -> str:
        if (why := self.kept_out.get(node.name)) is not None:
            return f"{node.name} is kept out: {why}"
        reasons = "; ".join(filter(None, (node.down_reason, node.way_back)))
        return f"{node.name} down{f' ({reasons})' if reasons else ''}"

    def keep_out(self, reasons: dict[str, str]) -> None:
        """Do without these children, and with all others. What was known of objects there is forgotten."""
        self.kept_out = reasons
        for child in self.children:
            if child.name in reasons:
                self.leases.lose(child)

    async def ask_children(
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> list[Outcome[R]]:
        """Call a fop on every child. One that is kept out answers ENOTCONN, as one that is down does: its empty disk
        would say that it has no files."""
        if not self.kept_out:
            return await dead_as_away(await fan_out(self.children, fop, *args, **kwargs))
        away = {child: self.why_away(child) for child in self.children if child.name in self.kept_out}  # as it is now
        asked = [child for child in self.children if child not in away]
        answers = iter(await dead_as_away(await fan_out(asked, fop, *args, **kwargs)))
        return [
            Outcome(child, error=fail(errno.ENOTCONN, away[child])) if child in away else next(answers)
            for child in self.children
        ]

    # --- where an object is ------------------------------------------------------------------------------------------

    def known_place(self, gfid: Gfid) -> Translator | None:
        """The node that answers for an object; None if a lookup has to find out, or to say that the node is down."""
        lease = self.known_lease(gfid)
        return None if lease is None else lease.place

    def known_lease(self, gfid: Gfid) -> Lease | None:
        """The same, with the lease under which it is known."""
        state = self.inodes.known(gfid)
        if state is None or (lease := state.lease) is None or not lease.held or lease.place.state is not State.UP:
            return None
        return lease

    def settled_place(self, gfid: Gfid) -> Translator | None:
        """The same for an object that is sure to have no intent: its last change was complete, and no other program can
        have begun one since."""
        state = self.inodes.known(gfid)
        is_settled = state is not None and not (state.has_intent or state.only_listed) and self.is_alone
        return self.known_place(gfid) if is_settled else None

    def remember_place(self, gfid: Gfid, place: Translator | None, since: int) -> Lease | None:
        """`since`: the number of the newest lease when the search for the object began. Returns the lease of the place,
        if it was held by then."""
        state = self.inodes[gfid]
        state.lease, state.only_listed = self.leases.known_since(place, since), False
        return state.lease

    def count_filled(self, holder: Translator, size: int) -> None:
        """A file has got its contents. They count against the room of its disk."""
        self.filled[holder] += size
        self.filled_in_all += size
        self.last_size = size

    def new_id(self) -> str:
        """The id of a new disk, as hexadecimal digits."""
        return self.unify.seams.new_gfid().hex()

    # --- calls -------------------------------------------------------------------------------------------------------

    def own_call(self, xdata: Xdata | None = None) -> Call:
        """A call of the unify's own. Each has another lock owner."""
        return Call(pid=OWN_PID, lk_owner=self.owner_salt + next(self._owners).to_bytes(8, "big"), xdata=xdata)


def for_one_node(call: Call) -> Call:
    """The same call without the keys that no single node may answer."""
    if not call.xdata or NOT_FOR_ONE_NODE.isdisjoint(call.xdata):
        return call
    return call.with_xdata({key: value for key, value in call.xdata.items() if key not in NOT_FOR_ONE_NODE})
