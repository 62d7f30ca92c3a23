"""The membership monitor, which probes each child's root and applies the admission decision.

It keeps an empty mount point, a replaced disk or a brick of another volume from being mistaken for a replica. Each
child that comes up is probed for its UUIDs and generation numbers. If all children have replied and none has a UUID,
this is the first use and UUIDs are assigned. That happens only once.

From then on, a child is rejected until the operator accepts it if:

- it has no UUID,
- its UUID does not match the other replicas' lists, or
- it has been rolled back.

An incomplete replica is rejected while no complete one is online.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable, Collection, Generator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

import anyio

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Fd,
    LookedUp,
    ReadyReply,
    ReplyFuture,
    State,
    Translator,
    Xdata,
    children_first,
    fan_out,
)
from volgraph.graph.errors import with_errno
from volgraph.graph.reply_checks import describe_fault
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.translators.common.cluster import INTERNAL_PID, NEVER_SYNCED, REFUSALS
from volgraph.translators.storage.changelog import COUNT_KEY, COUNT_VALUE

from ..changelog import Field, Keys, generation_keys, parse_key
from ..replica_set import ReplicaSet
from ..superblock import PREDECESSORS_MAX, Places, encode_members, known_keys, replaced_before, unpacked
from ..superblock import decode_predecessors as read_predecessors
from .clients import questions
from .generations import Generations
from .identity import (
    CREATE,
    ID_BYTES,
    NO_ID,
    Admission,
    Identity,
    admit,
    agreeing,
    is_on_no_list,
    next_step,
    replaced,
    sentence,
    was_forgotten,
)
from .outdated import Filling
from .state import Reject, Rejection

log = logging.getLogger("volgraph.afr")

STARTUP_WAIT_SECONDS = 2.0
"""How long admission waits at startup for a child that has not replied."""
RETRY_SECONDS = 3.0
"""The interval between probes while a child is up but not serving."""
SUCCESSOR_SECONDS = 10.0
"""The interval between probes that check whether an offline child has been replaced."""
QUIET_SECONDS = 10.0
"""How long `quiet` waits for a child that does not reply."""
VOLUME_ID_KEY = "trusted.glusterfs.volume-id"
"""An xattr on the root of each brick of a GlusterFS volume."""

Conversation: TypeAlias = Generator[Awaitable[Any], Any, None]
"""A sequence of fops sent to one child, each after the previous reply.

The generator yields each fop's awaitable and is resumed with the reply, or with the error as an exception.
"""


class MembershipMonitor:
    """Probes each child that comes up for its identity, and decides which children are admitted."""

    def __init__(
        self, afr: ReplicaSet, generation_numbers: Generations, take_part: Callable[[Collection[int], bool], None]
    ) -> None:
        self._afr = afr
        self.generation_numbers = self._milestones = generation_numbers
        generation_numbers.known = self
        self.filling = Filling(afr)
        self._set_online = take_part
        self.identities: dict[int, Identity | None] = {}
        """The identity on the root of each child that has replied, or None if it has none."""
        self.predecessors: dict[int, tuple[bytes, ...]] = {}
        """The UUIDs of replaced disks, as reported by each child."""
        self.blaming: dict[int, bool] = {}
        """Whether each child that has replied has any pending heals."""
        self.heard: set[int] = set()
        """The children that have replied or gone down at least once."""
        self._asked: dict[int, object] = {}
        """The children with a probe in flight. The token distinguishes the latest probe from earlier ones."""
        self._writing: object | None = None
        """A token for the identity write in flight, or None."""
        self._written: dict[int, Identity] = {}
        """The identity written to each child, until it has been read back."""
        self._unconfirmed: dict[int, set[int]] = {}
        """For each returning child, the other children that have yet to confirm its membership."""
        self._closed = False
        self._awaits_first_replies = True
        """Whether admission is still waiting for the children's first replies."""
        self._timed = False
        self._troubles: dict[int, Rejection] = {}
        """Why a child that is up could not be probed or given its UUID."""
        self._admission = Admission(frozenset())
        self._new_ids: tuple[bytes, ...] = ()
        """The UUIDs that this client proposes at first use."""
        self._ids_used: set[bytes] = set()
        """All UUIDs listed by children that have been admitted."""
        self._witnesses: dict[bytes, tuple[bytes, ...]] = {}
        """The `predecessors` of each admitted child, by its UUID. One of them may appear while it is offline."""
        self._volume_ids: dict[int, bytes] = {}
        """The id assigned by glusterd, for each child that is a GlusterFS volume."""
        self._places = Places()
        """The replicas' positions in the root lists when this client started."""
        self._keys_of_spec = afr.copies.keys.pending
        self._copies_on_root: dict[int, object] = {}
        """The raw list of all members' pending keys on each child's root."""
        self._other_ids: dict[int, set[bytes]] = {}
        """The identities of other mirrors on each child's root."""
        self._unchecked = False
        """Whether checking is off because a child cannot store its identity."""
        self.began_new = False
        """Whether this client initialized a new mirror because no child had a UUID."""
        self._watching = self._listening = False
        self._logged_bugs: dict[int, str] = {}
        """The last bug logged for each child, to avoid repeating it at every probe."""

    @property
    def key(self) -> str:
        return self._afr.copies.keys.identity

    @property
    def checking(self) -> bool:
        return self._afr.known_children and not self._unchecked

    @property
    def settled(self) -> bool:
        """Whether no probe or identity write is in flight."""
        return not self._asked and self._writing is None

    async def quiet(self) -> None:
        """Wait until `settled`, but at most `QUIET_SECONDS`, since a child may hang."""
        with anyio.move_on_after(QUIET_SECONDS):
            while not self.settled:
                await self._afr.graph.next_change()

    @property
    def rejections(self) -> dict[int, Rejection]:
        """Why each child that is up is not admitted."""
        return dict(sorted({**self._admission.reasons, **self._troubles}.items()))

    def is_rejected(self, child: int, *reasons: Reject) -> bool:
        """Return whether a child is rejected for one of these reasons."""
        return (rejection := self.rejections.get(child)) is not None and rejection.reason in reasons

    @property
    def is_new(self) -> bool:
        """Whether no replica has a UUID yet, so that all must be up to initialize the mirror."""
        blank = bool(self.identities) and not any(self.identities.values()) and not self._milestones.seen_uuid
        return blank and (self._admission.first_use or (self._awaits_first_replies and self.checking))

    @property
    def reasons(self) -> dict[str, str]:
        """Why each child that is up is not admitted, by name."""
        names, marks = [child.name for child in self._afr.children], self.filling.marks
        return {
            names[child]: marks[child].why if child in self.unfilled & marks.keys() else sentence(names, rejection)
            for child, rejection in self.rejections.items()
        }

    @property
    def advice(self) -> dict[str, str]:
        """Like `reasons`, with the operator's next step. The reason of an incomplete replica already includes one."""
        accepted = {self._afr.children[child].name for child in self.unfilled}
        can_be_filled = bool(self._admission.admitted) or any(map(self.filling.is_behind, self.unfilled))
        nodes = {child.name: child for child in self._afr.children}
        older = {self._afr.children[child].name for child in self._milestones.rolled_back}
        newer = {each for child in self._milestones.rolled_back for each in self._milestones.witnesses(child)}
        if newer and newer <= self.kept_out and not can_be_filled:  # the disks with the newer state are gone
            back = f"bring the disk of {' or '.join(map(self._afr.copies.name_of, sorted(newer)))} back"
            steps = {name: back if name in older else next_step(nodes[name], why) for name, why in self.reasons.items()}
            return {name: f"{why} ({steps[name]})" for name, why in self.reasons.items()}
        return {
            name: why if name in accepted else f"{why} ({next_step(nodes[name], why, can_be_filled)})"
            for name, why in self.reasons.items()
        }

    def why_down(self) -> str:
        """Return a message explaining why this afr is not up."""
        names = [child.name for child in self._afr.children]
        answered = self.identities.keys() | self._troubles.keys()
        down = [name for child, name in enumerate(names) if child not in answered and child in self.heard]
        silent = [name for child, name in enumerate(names) if child not in answered and child not in self.heard]
        words = [f"{', '.join(down)} down"] if down else []
        words += [f"no word yet from {', '.join(silent)}"] if silent else []
        words += [f"{name} is kept out: {reason}" for name, reason in self.advice.items()]
        words += self._afr.behind.reasons(self.identities.keys())
        # It may still be an existing mirror whose disks are all offline except for new ones.
        what = "no copy here is known yet, and a new mirror needs every child" if self.is_new else "below quorum"
        return f"{what}: {'; '.join(words)}"

    # --- events ------------------------------------------------------------------------------------------------------

    def came(self, child: int) -> None:
        """Handle a child coming up. It is admitted after its probe, or immediately if checking is off."""
        if child in self.identities or child in self._asked:
            return
        if not self.checking:
            self.heard.add(child)
            self.identities[child] = None
            self._decide(better=True)
        elif child in self.heard:
            self._probe_others(child)
        self.ask(child)

    def went(self, child: int) -> None:
        """Handle a child going down."""
        self._afr.suspects.went(child)
        self._milestones.away.add(child)
        self._forget(child)
        self.heard.add(child)
        self._decide(better=False)
        for other in sorted(self.identities.keys() - self._asked.keys()):
            self.ask(other)  # another client may have started to resync it, so that it must not serve alone
        if self.checking and not self._listening and any(node.remote for node in children_first(self._afr)):
            self._listening = True
            self._afr.tasks.start_daemon(self._listen_for_successors())

    async def _listen_for_successors(self) -> None:
        """Probe the online children periodically while one is offline.

        The operator may replace the offline child through another client, and the children that know this may
        themselves be offline by the time the old disk returns.
        """
        while True:
            await self._afr.seams.clock.sleep(SUCCESSOR_SECONDS)
            if all(child.state is State.UP for child in self._afr.children):
                break
            for child in sorted(self.identities.keys() - self._asked.keys()):
                self.ask(child)
        self._listening = False

    def changed(self, child: int) -> None:
        """Probe a child again after a change below it, which may have made it unclean or trusted again."""
        if child in self.identities and child not in self._asked:
            self.ask(child)

    def close(self) -> None:
        """Stop probing, because the graph is shutting down."""
        self._closed = True

    def explain(self) -> None:
        """Update the reason why this afr is not up."""
        if self._afr.state is not State.UP:
            self._afr.down_reason = self.why_down()
        self._afr.graph.node_changed()

    # --- probing -----------------------------------------------------------------------------------------------------

    def _probe_others(self, child: int) -> None:
        """Probe the other children again before admitting one that has returned.

        While it was offline, the operator may have accepted another disk in its place through another client, so their
        earlier replies do not count. If the old disk were admitted, later changes would go to it instead of the new
        one.
        """
        others = sorted(self.identities)
        for other in others:
            self.ask(other)
        if waits := self._asked.keys() & set(others):
            self._unconfirmed[child] = waits

    def _confirm(self, other: int) -> bool:
        """Stop waiting for a child that has replied or gone down. Return whether that confirms a returning child."""
        for waits in self._unconfirmed.values():
            waits.discard(other)
        ready = [child for child, waits in self._unconfirmed.items() if not waits]
        for child in ready:
            del self._unconfirmed[child]
        return bool(ready)

    @property
    def _confirmed(self) -> Mapping[int, Identity | None]:
        """The identities of the children that are not awaiting confirmation."""
        if not self._unconfirmed:
            return self.identities
        return {child: identity for child, identity in self.identities.items() if child not in self._unconfirmed}

    def ask(self, child: int) -> None:
        """Probe the child's root and decide admission again. A fenced child is probed only when its fence ends."""
        if not self._closed and child not in self._afr.laggards.fenced:
            self._go_on(self._look_up_root(child))

    def _look_up_root(self, child: int) -> Conversation:
        question = self._asked[child] = object()
        keys = self._afr.copies.keys
        identity_size = ID_BYTES * (len(self._afr.children) + 1)
        asked: dict[str, Any] = {self.key: identity_size, keys.copies: 1, keys.filling: 1, COUNT_KEY: COUNT_VALUE}
        asked |= {keys.replaced: ID_BYTES * PREDECESSORS_MAX, **self._milestones.asked, "list-xattr": 1}
        if child in self._afr.choice.shared:
            asked[VOLUME_ID_KEY] = ID_BYTES
        call = Call(pid=INTERNAL_PID, xdata=asked)
        moment = self._milestones.moment
        xdata: Xdata | None = None
        trouble = Rejection(Reject.UNREADABLE)
        try:
            reply: LookedUp = yield self._afr.children[child].lookup(call, ROOT_LOC)
            xdata = dict(reply.xdata or {})
        except Exception as error:
            trouble = self._fault(child, Reject.UNREADABLE, error)
        if self._asked.get(child) is not question:
            return  # the child went down or was probed again meanwhile
        del self._asked[child]
        if xdata is None:
            self.heard.add(child)
            if self.checking:
                self._exclude(child, trouble)
            self._afr.graph.node_changed()  # the code that opens the volume waits for this reply
        elif self._learn_member_order(child, xdata):
            for each in (child, *self.identities):
                self.ask(each)
        elif not self._must_reprobe(child, xdata, moment):
            self._learn(child, xdata)

    def _learn_member_order(self, child: int, xdata: Xdata) -> bool:
        """Learn from a root which replicas the spec renames, reorders or omits.

        Return True if this is new. All children must then be probed again, because the order of the UUIDs in earlier
        replies was unknown and there are more keys to request.
        """
        afr = self._afr
        self._copies_on_root[child] = xdata.get(afr.copies.keys.copies)
        self._detect_removed()
        if not self.checking or afr.state is State.UP or self._places.order:
            return False
        keys = known_keys(self._keys_of_spec, self._copies_on_root.values())
        if renamed := keys != afr.copies.keys.pending and not afr.pending_names:
            self._use_pending_keys(keys)
        self._places = Places.of(afr.copies.keys.pending, self._copies_on_root[child])
        if self._places.order:
            self._use_pending_keys((*afr.copies.keys.pending, *self._places.others))
        return renamed or bool(self._places.order)

    def _use_pending_keys(self, pending: tuple[str, ...]) -> None:
        copies = self._afr.copies
        copies.keys = Keys.of(self._afr.name, pending, copies.keys.dirty, copies.keys.arbiters)

    def _detect_removed(self) -> None:
        """Detect replicas that were removed through another client, which no root lists any more.

        Such a replica no longer needs to be blamed if the spec omits it, and nobody waits for the changes that only it
        had.
        """
        copies = self._afr.copies
        lists = [unpacked(self._copies_on_root.get(child)) for child in self.admitted]
        if lists and all(lists):
            listed = {key for each in lists for key in each}
            gone = frozenset(copy for copy, key in enumerate(copies.keys.pending) if key not in listed)
            copies.forgotten = gone.difference(range(len(copies.children)))
            for copy in gone:
                self._afr.behind.given_up(copy)

    def _must_reprobe(self, child: int, xdata: Xdata, moment: int) -> bool:
        """Record the child's generation numbers. Return True if the reply may be out of date and was discarded.

        The child is then probed again. Other children may be probed again in either case.
        """
        again = self._milestones.learn(child, self._identity(child, xdata), xdata, moment)
        # A child that is down is probed when it comes up. A failed lookup now would reject it as if it were up.
        for other in sorted(again & {child, *self.identities, *self._asked}):
            self.ask(other)
        return child in again

    def _identity(self, child: int, xdata: Xdata) -> Identity | None:
        """Return the identity on a root, in spec order."""
        return self._member_order_on(child).seen(Identity.read(xdata.get(self.key)))

    def _learn(self, child: int, xdata: Xdata) -> None:
        """Record a child's reply, and decide admission again if anything changed."""
        self.heard.add(child)
        self.blaming[child] = bool(xdata.get(COUNT_KEY))
        self._learn_mirrors_above(child, xdata)
        if isinstance(volume_id := xdata.get(VOLUME_ID_KEY), bytes) and len(volume_id) == ID_BYTES:
            self._volume_ids[child] = volume_id
        news = self._afr.suspects.learn(child, bool(xdata.get(SUSPECT_KEY)))
        news = self._confirm(child) or news
        if self.checking:
            news = self.filling.learn(child, xdata) or news
            predecessors = read_predecessors(xdata.get(self._afr.copies.keys.replaced))
            news = predecessors != self.predecessors.get(child, ()) or news
            self.predecessors[child] = predecessors
            news = self._learn_identity(child, self._identity(child, xdata)) or news
            news = (child in self._milestones.rolled_back) != (child in self._admission.rolled_back) or news
        if news or (self.settled and self._identity_write_due):
            self._decide(better=True)
        elif self.settled:
            self._afr.graph.node_changed()

    def _learn_mirrors_above(self, child: int, xdata: Xdata) -> None:
        """Detect a mirror above from the identities of other mirrors on the roots.

        A mirror above gives this whole afr one UUID, whereas an earlier mirror of the same bricks gave each its own.
        """
        afr = self._afr
        parsed = [(parse_key(key, xdata), value) for key, value in xdata.items() if isinstance(value, bytes)]
        self._other_ids[child] = {id for key, id in parsed if key and key[1] is Field.IDENTITY and key[0] != afr.name}
        on_roots = [ids for ids in self._other_ids.values() if ids]  # a new brick has none yet
        afr.is_inner = bool(afr.mirrors_above or (on_roots and set.intersection(*on_roots)))

    @property
    def _identity_write_due(self) -> bool:
        """Whether an identity is due to be written.

        Writes start only when no probe is in flight, so the last reply must trigger them even if it brings nothing new.
        """
        return self._admission.write is not None or self._lost_identity() is not None

    def _learn_identity(self, child: int, identity: Identity | None) -> bool:
        """Record a child's identity. Return whether anything changed."""
        news = child not in self.identities or self.identities[child] != identity
        self.identities[child] = identity
        self._troubles.pop(child, None)
        written = self._written.pop(child, None)
        if written not in (None, identity) and not news:
            self._stop_checking(child, "it accepts the value and does not store it")
            return True
        if news and identity not in (None, written):
            self._probe_blank_children(child)
        if news:
            self._go_on(self._register_replicas(child, identity))
        return news

    def _register_replicas(self, child: int, identity: Identity | None) -> Conversation:
        """Register the replicas that this client knows with the child's server."""
        for question in questions(self._afr, child, identity):
            try:
                yield self._afr.children[child].getxattr(Call(pid=INTERNAL_PID), ROOT_LOC, question)
            except Exception as error:  # an older server refuses, which is harmless
                self._fault(child, Reject.UNREADABLE, error)

    def _probe_blank_children(self, child: int) -> None:
        """Probe blank children again, because `child` has an identity written by another client.

        That client may have initialized the others too, after they replied.
        """
        for other in [each for each, identity in self.identities.items() if identity is None]:
            if other != child and other not in self._asked:
                del self.identities[other]
                self.ask(other)

    # --- admission ---------------------------------------------------------------------------------------------------

    def _decide(self, better: bool) -> None:
        """Decide which children are admitted, and at first use write the next identity.

        `better` means that a child connected or reported new state, so operations that failed may now succeed.
        """
        afr = self._afr
        if self._waits_for_others():
            self.explain()
            return
        if not self.checking:
            self._admission = Admission(frozenset(self.identities))
        else:
            names = [child.name for child in afr.children]
            if not self._new_ids and not any(self.identities.values()):
                self._new_ids = tuple(afr.seams.new_gfid() for _ in names)
            if self._new_ids:  # a GlusterFS volume uses its own id, which it may have only just reported
                self._new_ids = tuple(self._volume_ids.get(child, own) for child, own in enumerate(self._new_ids))
            # Never initialize again in this client: if all disks are unmounted, the empty mount points are not a new
            # mirror.
            new_ids = () if self._milestones.seen_uuid else self._new_ids
            serving: Collection[int] = afr.copies.up if afr.state is State.UP else ()
            unfilled = frozenset(self.filling.marks)
            rolled_back = self._milestones.rolled_back
            identities = self._confirmed
            retired = replaced_before(identities, self.predecessors, self._witnesses)
            # A replaced disk is dropped even if it is serving, since no other client would see what is written there.
            serving = [child for child in serving if child not in retired]
            older = replaced(identities, self._milestones.notes) | retired
            for child in identities:  # it may no longer share any UUID with the children that are present
                if self._milestones.is_given_up(child, identities) and not was_forgotten(child, identities):
                    older.setdefault(child, Reject.SUPERSEDED)
            if not serving:  # otherwise the serving children already exclude it
                older |= dict.fromkeys(self._of_another_mirror(identities), Reject.OTHER_MIRROR)
            together = self.filling.mutually_outdated
            self._admission = admit(names, identities, serving, new_ids, rolled_back, unfilled, older, together)
            for child in self._admission.admitted:
                if (identity := identities.get(child)) is not None:
                    self._ids_used.update(identity.everyone)
                    self._witnesses[identity.own] = self.predecessors.get(child, ())
        admission = self._admission
        if admission.write is None or afr.copies.up - admission.admitted:
            self._set_online(admission.admitted, better)
        if self._not_serving and not self._watching:
            self._watching = True
            self._afr.tasks.start_daemon(self._watch())
        if admission.write is not None and self.settled:
            self.began_new = True
            self._go_on(self._write_identity(*admission.write))
        elif self.settled and (lost := self._lost_identity()) is not None:
            self._go_on(self._write_identity(*lost, CREATE))

    def _of_another_mirror(self, identities: Mapping[int, Identity | None]) -> list[int]:
        """Return the children that share no UUID with the replicas this client has used.

        All servers may have restarted without their disks, and a command may have initialized a new mirror there. This
        client would then find all its files gone.
        """
        used = self._ids_used - {NO_ID}
        return [
            child
            for child, identity in identities.items()
            if used and identity and used.isdisjoint((*identity.everyone, *self.predecessors.get(child, ())))
        ]

    def _lost_identity(self) -> tuple[int, Identity] | None:
        """Return a GlusterFS child that has lost its identity, together with the identity to restore.

        A GlusterFS volume loses its root xattrs when it moves to other bricks. Its UUID here is the id that glusterd
        gave it, so the other replicas still recognize it.
        """
        for child, volume_id in self._volume_ids.items():
            if self.checking and child in self.identities and self.identities[child] is None:
                for other in filter(None, map(self.identities.get, sorted(self.admitted))):
                    if other.at(child) == volume_id:
                        return child, Identity(volume_id, other.everyone)
        return None

    def _waits_for_others(self) -> bool:
        """Return whether admission at startup must still wait for more children to reply.

        Without this wait the fastest child would win, even a disk of another mirror or a removed replica. A silent
        child is waited for at most `STARTUP_WAIT_SECONDS`.
        """
        if not self._awaits_first_replies or not self.checking:
            return False
        count = len(self._afr.children)
        if len(self.heard) == count or 2 * len(agreeing(self.identities)) > count:  # the rest cannot outvote them
            self._awaits_first_replies = False
            return False
        if not self._timed and any(node.remote for node in children_first(self._afr)):
            self._timed = True
            self._afr.tasks.start_daemon(self._end_startup_wait())
        return True

    async def _end_startup_wait(self) -> None:
        await self._afr.seams.clock.sleep(STARTUP_WAIT_SECONDS)
        if self._awaits_first_replies:
            self._awaits_first_replies = False
            self._decide(better=True)

    def _write_identity(self, child: int, identity: Identity, flags: int) -> Conversation:
        """Write an identity to a child's root and sync it. A child that lost it in a power cut would be rejected."""
        write = self._writing = object()
        node, call, root = self._afr.children[child], Call(pid=INTERNAL_PID), Fd(ROOT_GFID, is_dir=True)
        keys = self._afr.copies.keys
        copies = encode_members(self._places.sorted(keys.pending))
        values = {self.key: self._places.stored(identity).packed, keys.copies: copies}
        if wanted := self._afr.wanted_copies.noted(keys.pending):
            values[keys.wanted] = wanted
        failure: Exception | None = None
        try:
            yield node.setxattr(call, ROOT_LOC, values, flags)
            yield node.opendir(call, ROOT_LOC, root)
            try:
                yield node.fsyncdir(call, root)
            except OSError as error:
                if error.errno not in NEVER_SYNCED:
                    raise
            finally:
                node.release(root)
        except Exception as error:
            failure = error
        if self._writing is write:
            self._writing = None
            self._after_write(child, identity, failure)

    def _after_write(self, child: int, identity: Identity, error: Exception | None) -> None:
        """Read the identity back after a write. If another client wrote first (EEXIST), its value wins."""
        fault = None if error is None else self._fault(child, Reject.UNWRITABLE, error)
        code = with_errno(error).errno if isinstance(error, OSError) else None
        if child not in self.identities:
            self._decide(better=False)
        elif fault is None or code == errno.EEXIST:
            self._written[child] = identity
            self.ask(child)
        elif code in REFUSALS:
            self._stop_checking(child, fault.error)
            self._decide(better=True)
        else:
            self._exclude(child, fault)
            self._afr.graph.node_changed()

    def _stop_checking(self, child: int, reason: str) -> None:
        """Admit all children unchecked, because one cannot store its identity."""
        name = self._afr.children[child].name
        log.warning(
            "%s: %s refuses %s (%s), so no child is checked: an empty or wrong disk would be taken for a copy",
            *(self._afr.name, name, self.key, reason),
        )
        self._unchecked = True

    def _exclude(self, child: int, trouble: Rejection) -> None:
        """Exclude a child that is up but failing, until it replies properly."""
        self._forget(child)
        self._troubles[child] = trouble
        self._decide(better=False)

    @property
    def admitted(self) -> frozenset[int]:
        """The children that are up and are members of this afr.

        An admitted child still does not serve while it is fenced, or is outdated relative to an offline replica.
        """
        return self._admission.admitted

    def is_forgotten(self, child: int) -> bool:
        """Return whether a child is down and has been removed from the online replicas' member lists."""
        return self._afr.children[child].state is State.DOWN and self.is_unlisted(child)

    def is_unlisted(self, child: int) -> bool:
        """Return whether no other replica lists this one. A disk or empty mount point may still be in its place."""
        return is_on_no_list(child, {other: each for other, each in self.identities.items() if other != child})

    @property
    def kept_out(self) -> set[int]:
        """The rejected children: up, but not admitted until the operator accepts them."""
        return set(self._admission.reasons)

    @property
    def unfilled(self) -> frozenset[int]:
        """The children that are rejected only because they are incomplete and no complete replica is present."""
        return self._admission.unfilled

    @property
    def _not_serving(self) -> set[int]:
        """The children that are up but not serving, for any reason other than a fence."""
        held_back = self.admitted - self._afr.copies.up - self._afr.laggards.fenced
        return self.kept_out | self._troubles.keys() | held_back

    async def _watch(self) -> None:
        """Probe all children periodically while one is up but not serving.

        Its fault may have cleared. Or another client may have accepted it, or removed the replica it is waiting for,
        which changes the UUID lists on every child.
        """
        while self._not_serving:
            await self._afr.seams.clock.sleep(RETRY_SECONDS)
            for child in sorted((self.identities.keys() | self._troubles.keys()) - self._asked.keys()):
                self.ask(child)
            if self._afr.behind.told:  # the client that reported it as outdated may have exited
                self._decide(better=True)
        self._watching = False

    def _forget(self, child: int) -> None:
        self.identities.pop(child, None)
        self._asked.pop(child, None)
        self._troubles.pop(child, None)
        self._written.pop(child, None)
        self._unconfirmed.pop(child, None)
        self._confirm(child)

    def new_id(self, child: int) -> bytes:
        """Return a new UUID for a child. A GlusterFS volume gets its volume id, unless that was used here before."""
        used = {each for ids in self.predecessors.values() for each in ids}
        used.update(each for identity in filter(None, self.identities.values()) for each in identity.everyone)
        volume_id = self._volume_ids.get(child)
        return self._afr.seams.new_gfid() if volume_id is None or volume_id in used else volume_id

    # --- member lists ------------------------------------------------------------------------------------------------

    def _member_order_on(self, child: int) -> Places:
        """Return the replicas' positions in the lists on this child's root.

        They differ from those on other roots if the child was removed, or was offline when another replica was. Another
        client may also have just removed a replica, which moves the later ones up.
        """
        own = self._copies_on_root.get(child)
        return Places.of(self._afr.copies.keys.pending, own) if own else self._places

    def members(self, child: int) -> list[int]:
        """Return the members according to a child's root, in the order of its lists."""
        identity = self.identities.get(child)
        in_order = self._member_order_on(child).sorted(range(len(self._afr.copies.keys.pending)))
        return [copy for copy in in_order if identity is not None and identity.at(copy) != NO_ID]

    def generation_keys_on(self, child: int) -> tuple[str, ...]:
        """Return the key of each replica's generation number on this child's root."""
        order = self._member_order_on(child).order or range(len(self._afr.copies.keys.pending))
        every = generation_keys(self._afr.name, len(order))
        return tuple(every[place] for place in order)

    async def read_member_lists(self) -> None:
        """Reread the member lists on the roots. Call before a write that depends on their order."""
        copies, key = self._afr.copies, self._afr.copies.keys.copies
        call = Call(pid=INTERNAL_PID, xdata={key: 1})
        for outcome in await fan_out(copies.children_up(), Translator.lookup, call, ROOT_LOC):
            if outcome.value is not None:
                self._copies_on_root[copies.index[outcome.child]] = (outcome.value.xdata or {}).get(key)
        self._detect_removed()

    async def write_member_lists(self) -> None:
        """Write all members' pending keys to every root, so that a client whose spec omits a replica learns of it."""
        afr = self._afr
        if self._places.others or len(afr.copies.up) < len(afr.children):
            return
        for child in sorted(afr.copies.up):
            value = encode_members(self._member_order_on(child).sorted(afr.copies.keys.pending))
            if self._copies_on_root.get(child) != value:
                with suppress(OSError):
                    await afr.children[child].setxattr(
                        Call(pid=INTERNAL_PID), ROOT_LOC, {afr.copies.keys.copies: value}
                    )
                    self._copies_on_root[child] = value

    # --- conversations -----------------------------------------------------------------------------------------------

    def _fault(self, child: int, reason: Reject, error: Exception) -> Rejection:
        """Describe a child's exception. A bug is logged with its traceback, since there is no caller to raise it to."""
        if isinstance(error, OSError):
            return Rejection(reason, error=str(with_errno(error).strerror))
        said = describe_fault(error)
        if self._logged_bugs.get(child) != said:
            self._logged_bugs[child] = said
            log.error("%s: %s", self._afr.name, said, exc_info=error)
        return Rejection(Reject.BUG, error=said)

    def _go_on(self, conversation: Conversation, answer: ReplyFuture[Any] | None = None) -> None:
        """Start a conversation, or resume it with the reply it was waiting for.

        It runs synchronously for as long as the child replies immediately. A graph of such children is therefore up as
        soon as it is opened, without starting a task.
        """
        try:
            awaited = next(conversation) if answer is None else _hand_over(answer, conversation)
            while type(awaited) is ReadyReply:
                awaited = conversation.send(awaited.value)
        except StopIteration:
            return
        future = self._afr.tasks.coming(awaited)
        future.when_settled(partial(self._go_on, conversation, future))


def _hand_over(answer: ReplyFuture[Any], conversation: Conversation) -> Awaitable[Any]:
    """Resume a conversation with a settled reply, and return the next awaitable."""
    try:
        reply = answer.result()
    except Exception as error:
        return conversation.throw(error)
    return conversation.send(reply)
