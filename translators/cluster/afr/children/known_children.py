"""An afr knows its children: it takes no empty mount point, replaced disk or brick of another volume for a copy.

Each child that comes up is asked for the ids on its root (see `identities`), and for its milestones (see `milestones`).
If every child has answered and none has an id, this is the first use, and each child gets its id. That happens only
once.

Afterwards a child is kept out until a person accepts it, if

- it has no id,
- its id does not fit those of the others,
- it is an older state of itself.

A child that is not complete yet (see `filling`) is kept out while no complete one takes part.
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
from volgraph.graph.faults import fault_in_words
from volgraph.graph.keys import SUSPECT_KEY
from volgraph.translators.cluster.synced_root import INTERNAL_PID, NEVER_SYNCED, REFUSALS
from volgraph.translators.storage.heal_index import COUNT_KEY, COUNT_VALUE

from ..changelog import Field, Keys, milestone_keys, parse_key
from ..replica_set import ReplicaSet
from .filling import Filling
from .identities import (
    ANOTHER_MIRROR,
    CREATE,
    ID_BYTES,
    NO_ID,
    REPLACED,
    Admission,
    Identity,
    admit,
    agreeing,
    is_on_no_list,
    was_forgotten,
)
from .left_out import Places, known_keys, packed, unpacked
from .milestones import Milestones
from .new_copies import questions
from .next_step import BUG, next_step
from .predecessors import KEPT_MAX, replaced_before
from .predecessors import read as read_predecessors
from .rivals import replaced

log = logging.getLogger("volgraph.afr")

HEARING_SECONDS = 2.0
"""How long a child that is silent at the start keeps the others from taking part."""
RETRY_SECONDS = 3.0
"""How often children are asked again that are up and do not take part."""
SUCCESSOR_SECONDS = 10.0
"""How often the children are asked whether one that is away was replaced."""
QUIET_SECONDS = 10.0
"""How long `quiet` waits for a child that does not answer."""
VOLUME_ID_KEY = "trusted.glusterfs.volume-id"
"""On the root of each brick of a GlusterFS volume."""

Conversation: TypeAlias = Generator[Awaitable[Any], Any, None]
"""Fops that are sent to one child, each after the answer to the one before. The generator yields what a fop returned,
and gets the reply back, or the error as an exception."""


class KnownChildren:
    """Asks each child that comes up for its identity, and decides which children take part."""

    def __init__(
        self, afr: ReplicaSet, milestones: Milestones, take_part: Callable[[Collection[int], bool], None]
    ) -> None:
        self._afr = afr
        self.milestones = self._milestones = milestones
        milestones.known = self
        self.filling = Filling(afr)
        self._take_part = take_part
        self.identities: dict[int, Identity | None] = {}
        """The identity on the root of each child that has answered; None: the root has none."""
        self.predecessors: dict[int, tuple[bytes, ...]] = {}
        """By child that has answered, the ids of disks that were replaced."""
        self.blaming: dict[int, bool] = {}
        """By child that has answered: is anything on record there that is to be healed?"""
        self.heard: set[int] = set()
        """The children that have ever answered or gone down."""
        self._asked: dict[int, object] = {}
        """The children whose answer is awaited. The value tells the latest question from earlier ones."""
        self._writing: object | None = None
        """A token for the write of an identity that is under way, or None."""
        self._written: dict[int, Identity] = {}
        """The identity that was written to a child, until the child is asked for it again."""
        self._unconfirmed: dict[int, set[int]] = {}
        """By child that came back, the others that have yet to say whether it still belongs to them."""
        self._closed = False
        self._hears = True
        """No child takes part yet, as others have not been heard."""
        self._timed = False
        self._troubles: dict[int, str] = {}
        """Why a child that is up could not be asked, or could not be given its id."""
        self._admission = Admission(frozenset())
        self._new_ids: tuple[bytes, ...] = ()
        """The ids that this client proposes at first use."""
        self._ids_used: set[bytes] = set()
        """Those on the lists of the children that have taken part."""
        self._witnesses: dict[bytes, tuple[bytes, ...]] = {}
        """The `predecessors` of each child that has taken part, by its id. One of them may come while it is away."""
        self._volume_ids: dict[int, bytes] = {}
        """By child that is a GlusterFS volume, the id that glusterd has given it."""
        self._places = Places()
        """Where the copies stood in the lists on the roots when this program started."""
        self._keys_of_spec = afr.copies.keys.pending
        self._copies_on_root: dict[int, object] = {}
        """The list of all copies' keys, as it stands on each child's root."""
        self._other_ids: dict[int, set[bytes]] = {}
        """By child, the identities of other mirrors on its root."""
        self._unchecked = False
        """A child cannot store its identity, so no child is checked."""
        self.began_new = False
        """No child had an id, so this client has begun a new mirror."""
        self._watching = self._listening = False
        self._bugs_told: dict[int, str] = {}
        """By child, its last bug in the log. A child that is kept out is asked again and again."""

    @property
    def key(self) -> str:
        return self._afr.copies.keys.identity

    @property
    def checking(self) -> bool:
        return self._afr.known_children and not self._unchecked

    @property
    def settled(self) -> bool:
        """No answer is awaited, and no identity is being written."""
        return not self._asked and self._writing is None

    async def quiet(self) -> None:
        """Wait until this is `settled`, but no longer than `QUIET_SECONDS`: a child may hang."""
        with anyio.move_on_after(QUIET_SECONDS):
            while not self.settled:
                await self._afr.graph.next_change()

    @property
    def reasons(self) -> dict[str, str]:
        """By the child's name, why a child that is up does not take part."""
        reasons = {**self._admission.reasons, **self._troubles}
        return {self._afr.children[child].name: reasons[child] for child in sorted(reasons)}

    @property
    def advice(self) -> dict[str, str]:
        """The same, with what a person does about it. A child that was accepted, and is not complete, has its own
        advice."""
        accepted = {self._afr.children[child].name for child in self.unfilled}
        can_be_filled = bool(self._admission.admitted) or any(map(self.filling.is_behind, self.unfilled))
        nodes = {child.name: child for child in self._afr.children}
        older = {self._afr.children[child].name for child in self._milestones.gone_back}
        newer = {each for child in self._milestones.gone_back for each in self._milestones.witnesses(child)}
        if newer and newer <= self.kept_out and not can_be_filled:  # the disks that had the newer state are gone
            back = f"bring the disk of {' or '.join(map(self._afr.copies.name_of, sorted(newer)))} back"
            steps = {name: back if name in older else next_step(nodes[name], why) for name, why in self.reasons.items()}
            return {name: f"{why} ({steps[name]})" for name, why in self.reasons.items()}
        return {
            name: why if name in accepted else f"{why} ({next_step(nodes[name], why, can_be_filled)})"
            for name, why in self.reasons.items()
        }

    def why_down(self) -> str:
        """Why this afr is not up, for people."""
        names = [child.name for child in self._afr.children]
        answered = self.identities.keys() | self._troubles.keys()
        down = [name for child, name in enumerate(names) if child not in answered and child in self.heard]
        silent = [name for child, name in enumerate(names) if child not in answered and child not in self.heard]
        words = [f"{', '.join(down)} down"] if down else []
        words += [f"no word yet from {', '.join(silent)}"] if silent else []
        words += [f"{name} is kept out: {reason}" for name, reason in self.advice.items()]
        words += self._afr.behind.reasons(self.identities.keys())
        new = bool(self.identities) and not any(self.identities.values()) and not self._milestones.know_a_copy
        first_use = new and (self._admission.first_use or (self._hears and self.checking))
        # The mirror may be an old one all the same, with all its disks away but new ones.
        what = "no copy here is known yet, and a new mirror needs every child" if first_use else "below quorum"
        return f"{what}: {'; '.join(words)}"

    # --- events ------------------------------------------------------------------------------------------------------

    def came(self, child: int) -> None:
        """A child is up. It takes part after it has told its identity; at once if children are not checked."""
        if child in self.identities or child in self._asked:
            return
        if not self.checking:
            self.heard.add(child)
            self.identities[child] = None
            self._decide(better=True)
        elif child in self.heard:
            self._ask_others_about(child)
        self.ask(child)

    def went(self, child: int) -> None:
        """A child is down."""
        self._afr.suspects.went(child)
        self._milestones.away.add(child)
        self._forget(child)
        self.heard.add(child)
        self._decide(better=False)
        for other in sorted(self.identities.keys() - self._asked.keys()):
            self.ask(other)  # another client may have begun to fill it: then it may not go on alone
        if self.checking and not self._listening and any(node.remote for node in children_first(self._afr)):
            self._listening = True
            self._afr.tasks.start_daemon(self._listen_for_successors())

    async def _listen_for_successors(self) -> None:
        """While a child is away, a person may replace it through another client. Ask the others from time to time: they
        may be away themselves when the old one comes back."""
        while True:
            await self._afr.seams.clock.sleep(SUCCESSOR_SECONDS)
            if all(child.state is State.UP for child in self._afr.children):
                break
            for child in sorted(self.identities.keys() - self._asked.keys()):
                self.ask(child)
        self._listening = False

    def changed(self, child: int) -> None:
        """Something below a child came or went. The child may have become suspect, or be trusted again."""
        if child in self.identities and child not in self._asked:
            self.ask(child)

    def close(self) -> None:
        """The graph is about to stop: ask nothing more."""
        self._closed = True

    def explain(self) -> None:
        """Update the reason why this afr is not up."""
        if self._afr.state is not State.UP:
            self._afr.down_reason = self.why_down()
        self._afr.graph.node_changed()

    # --- asking a child ----------------------------------------------------------------------------------------------

    def _ask_others_about(self, child: int) -> None:
        """A child has come back. While it was away, a person may have accepted another disk in its place, through
        another client: what the others told before does not count. If the old disk took part, later changes would go to
        it, and not to the new one."""
        others = sorted(self.identities)
        for other in others:
            self.ask(other)
        if waits := self._asked.keys() & set(others):
            self._unconfirmed[child] = waits

    def _confirm(self, other: int) -> bool:
        """A child has told its ids again, or has gone: nobody waits for it any more. True if it was the last one that
        another child waited for."""
        for waits in self._unconfirmed.values():
            waits.discard(other)
        ready = [child for child, waits in self._unconfirmed.items() if not waits]
        for child in ready:
            del self._unconfirmed[child]
        return bool(ready)

    @property
    def _confirmed(self) -> Mapping[int, Identity | None]:
        """The identities of the children that may take part, if these are right."""
        if not self._unconfirmed:
            return self.identities
        return {child: identity for child, identity in self.identities.items() if child not in self._unconfirmed}

    def ask(self, child: int) -> None:
        """Look up the child's root, and decide again which children take part. Nothing is sent to a fenced child: it is
        asked when its fence ends."""
        if not self._closed and child not in self._afr.laggards.fenced:
            self._go_on(self._look_up_root(child))

    def _look_up_root(self, child: int) -> Conversation:
        question = self._asked[child] = object()
        keys = self._afr.copies.keys
        identity_size = ID_BYTES * (len(self._afr.children) + 1)
        asked: dict[str, Any] = {self.key: identity_size, keys.copies: 1, keys.filling: 1, COUNT_KEY: COUNT_VALUE}
        asked |= {keys.replaced: ID_BYTES * KEPT_MAX, **self._milestones.asked, "list-xattr": 1}
        if child in self._afr.choice.shared:
            asked[VOLUME_ID_KEY] = ID_BYTES
        call = Call(pid=INTERNAL_PID, xdata=asked)
        moment = self._milestones.moment
        xdata: Xdata | None = None
        trouble = ""
        try:
            reply: LookedUp = yield self._afr.children[child].lookup(call, ROOT_LOC)
            xdata = dict(reply.xdata or {})
        except Exception as error:
            trouble = f"its root cannot be looked up: {self._failure(child, error).strerror}"
        if self._asked.get(child) is not question:
            return  # the child went down meanwhile, or was asked again
        del self._asked[child]
        if xdata is None:
            self.heard.add(child)
            if self.checking:
                self._keep_out(child, trouble)
            self._afr.graph.node_changed()  # the program that opens the volume waits for this answer
        elif self._learn_places(child, xdata):
            for each in (child, *self.identities):
                self.ask(each)
        elif not self._must_ask_again(child, xdata, moment):
            self._learn(child, xdata)

    def _learn_places(self, child: int, xdata: Xdata) -> bool:
        """Learn from a root which copies the spec renames, reorders or leaves out (see `left_out`).

        True if that is news. Then all children must be asked again: the order of the ids in earlier answers was not
        known, and there are more keys to ask for.
        """
        afr = self._afr
        self._copies_on_root[child] = xdata.get(afr.copies.keys.copies)
        self._learn_who_was_forgotten()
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

    def _learn_who_was_forgotten(self) -> None:
        """No root lists a copy any more that a person has taken out through another program. One that the spec leaves
        out need not be blamed then. And nobody waits for what the copy alone had."""
        copies = self._afr.copies
        lists = [unpacked(self._copies_on_root.get(child)) for child in self.admitted]
        if lists and all(lists):
            listed = {key for each in lists for key in each}
            gone = frozenset(copy for copy, key in enumerate(copies.keys.pending) if key not in listed)
            copies.forgotten = gone.difference(range(len(copies.children)))
            for copy in gone:
                self._afr.behind.given_up(copy)

    def _must_ask_again(self, child: int, xdata: Xdata, moment: int) -> bool:
        """Learn the child's milestones. True if its answer does not count, as it may be out of date: then the child is
        asked again. Other children may be asked again, too."""
        again = self._milestones.learn(child, self._identity(child, xdata), xdata, moment)
        # One that is down is asked when it comes: a lookup that fails would keep it out, as if it were up.
        for other in sorted(again & {child, *self.identities, *self._asked}):
            self.ask(other)
        return child in again

    def _identity(self, child: int, xdata: Xdata) -> Identity | None:
        """The ids on a root, in the order of the spec."""
        return self._places_on(child).seen(Identity.read(xdata.get(self.key)))

    def _learn(self, child: int, xdata: Xdata) -> None:
        """Take over a child's answer, and decide again if it says anything new."""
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
            news = (child in self._milestones.gone_back) != (child in self._admission.gone_back) or news
        if news or (self.settled and self._owes_identity):
            self._decide(better=True)
        elif self.settled:
            self._afr.graph.node_changed()

    def _learn_mirrors_above(self, child: int, xdata: Xdata) -> None:
        """A mirror above has one id for this whole afr. An earlier mirror of the same bricks had one for each."""
        afr = self._afr
        parsed = [(parse_key(key, xdata), value) for key, value in xdata.items() if isinstance(value, bytes)]
        self._other_ids[child] = {id for key, id in parsed if key and key[1] is Field.IDENTITY and key[0] != afr.name}
        on_roots = [ids for ids in self._other_ids.values() if ids]  # a new brick has none yet
        afr.is_inner = bool(afr.mirrors_above or (on_roots and set.intersection(*on_roots)))

    @property
    def _owes_identity(self) -> bool:
        """An identity is written only while no answer is awaited. So the last answer starts that, also if it says
        nothing new."""
        return self._admission.write is not None or self._lost_identity() is not None

    def _learn_identity(self, child: int, identity: Identity | None) -> bool:
        """Take over a child's identity. True if it is news."""
        news = child not in self.identities or self.identities[child] != identity
        self.identities[child] = identity
        self._troubles.pop(child, None)
        written = self._written.pop(child, None)
        if written not in (None, identity) and not news:
            self._stop_checking(child, "it accepts the value and does not store it")
            return True
        if news and identity not in (None, written):
            self._ask_children_without_identity(child)
        if news:
            self._go_on(self._tell_new_copies(child, identity))
        return news

    def _tell_new_copies(self, child: int, identity: Identity | None) -> Conversation:
        """Tell the server of a child which new copies this program knows (see `new_copies`)."""
        for question in questions(self._afr, child, identity):
            try:
                yield self._afr.children[child].getxattr(Call(pid=INTERNAL_PID), ROOT_LOC, question)
            except Exception as error:  # an older server refuses, which does no harm
                self._failure(child, error)

    def _ask_children_without_identity(self, child: int) -> None:
        """`child` has an identity that another client wrote. That client may have written to the others, too, after
        they answered."""
        for other in [each for each, identity in self.identities.items() if identity is None]:
            if other != child and other not in self._asked:
                del self.identities[other]
                self.ask(other)

    # --- deciding ----------------------------------------------------------------------------------------------------

    def _decide(self, better: bool) -> None:
        """Decide which children take part, and at first use write the next identity. `better`: a child came or told
        something new, so more may be possible than before."""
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
            if self._new_ids:  # a GlusterFS volume has its own, which it may have told only now
                self._new_ids = tuple(self._volume_ids.get(child, own) for child, own in enumerate(self._new_ids))
            # Not again while this client runs: if all disks are unmounted, the empty mount points are no new mirror.
            new_ids = () if self._milestones.know_a_copy else self._new_ids
            serving: Collection[int] = afr.copies.up if afr.state is State.UP else ()
            unfilled = {child: mark.why for child, mark in self.filling.marks.items()}
            gone_back = self._milestones.gone_back
            identities = self._confirmed
            retired = replaced_before(identities, self.predecessors, self._witnesses)
            # Also if it takes part already: no other program would see what this one writes there.
            serving = [child for child in serving if child not in retired]
            older = replaced(identities, self._milestones.notes) | retired
            for child in identities:  # it may share no id any more with those that are here
                if self._milestones.is_given_up(child, identities) and not was_forgotten(child, identities):
                    older.setdefault(child, REPLACED)
            if not serving:  # else the others keep it out
                older |= dict.fromkeys(self._of_another_mirror(identities), ANOTHER_MIRROR)
            together = self.filling.behind_each_other
            self._admission = admit(names, identities, serving, new_ids, gone_back, unfilled, older, together)
            for child in self._admission.admitted:
                if (identity := identities.get(child)) is not None:
                    self._ids_used.update(identity.everyone)
                    self._witnesses[identity.own] = self.predecessors.get(child, ())
        admission = self._admission
        if admission.write is None or afr.copies.up - admission.admitted:
            self._take_part(admission.admitted, better)
        if self._not_taking_part and not self._watching:
            self._watching = True
            self._afr.tasks.start_daemon(self._watch())
        if admission.write is not None and self.settled:
            self.began_new = True
            self._go_on(self._write_identity(*admission.write))
        elif self.settled and (lost := self._lost_identity()) is not None:
            self._go_on(self._write_identity(*lost, CREATE))

    def _of_another_mirror(self, identities: Mapping[int, Identity | None]) -> list[int]:
        """The children that share no id with the copies that this program has used. All servers may be back without
        their disks, and a command may have begun a new mirror there: the program would find all its files gone."""
        used = self._ids_used - {NO_ID}
        return [
            child
            for child, identity in identities.items()
            if used and identity and used.isdisjoint((*identity.everyone, *self.predecessors.get(child, ())))
        ]

    def _lost_identity(self) -> tuple[int, Identity] | None:
        """A GlusterFS volume loses the attributes of its root when it moves to other bricks. Its id here is the one
        that glusterd has given it. So the other copies still know it, and it gets its identity back."""
        for child, volume_id in self._volume_ids.items():
            if self.checking and child in self.identities and self.identities[child] is None:
                for other in filter(None, map(self.identities.get, sorted(self.admitted))):
                    if other.at(child) == volume_id:
                        return child, Identity(volume_id, other.everyone)
        return None

    def _waits_for_others(self) -> bool:
        """At the start every child is heard before any takes part. Otherwise the fastest would win: the disk of another
        mirror, or a copy that was forgotten. A child that stays silent is waited for no longer than
        `HEARING_SECONDS`."""
        if not self._hears or not self.checking:
            return False
        count = len(self._afr.children)
        if len(self.heard) == count or 2 * len(agreeing(self.identities)) > count:  # the others cannot outvote these
            self._hears = False
            return False
        if not self._timed and any(node.remote for node in children_first(self._afr)):
            self._timed = True
            self._afr.tasks.start_daemon(self._end_hearing())
        return True

    async def _end_hearing(self) -> None:
        await self._afr.seams.clock.sleep(HEARING_SECONDS)
        if self._hears:
            self._hears = False
            self._decide(better=True)

    def _write_identity(self, child: int, identity: Identity, flags: int) -> Conversation:
        """Write an identity on a child's root, and sync it: a child that lost its identity with its power would be kept
        out."""
        write = self._writing = object()
        node, call, root = self._afr.children[child], Call(pid=INTERNAL_PID), Fd(ROOT_GFID, is_dir=True)
        keys = self._afr.copies.keys
        copies = packed(self._places.sorted(keys.pending))
        values = {self.key: self._places.stored(identity).packed, keys.copies: copies}
        if wanted := self._afr.wanted_copies.noted(keys.pending):
            values[keys.wanted] = wanted
        failure: OSError | None = None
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
            failure = self._failure(child, error)
        if self._writing is write:
            self._writing = None
            self._after_write(child, identity, failure)

    def _after_write(self, child: int, identity: Identity, error: OSError | None) -> None:
        """Ask the child for its identity again: another client may have written one first (EEXIST), and then that one
        counts."""
        if child not in self.identities:
            self._decide(better=False)
        elif error is None or error.errno == errno.EEXIST:
            self._written[child] = identity
            self.ask(child)
        elif error.errno in REFUSALS:
            self._stop_checking(child, str(error.strerror))
            self._decide(better=True)
        else:
            self._keep_out(child, f"its id cannot be written: {error.strerror}")
            self._afr.graph.node_changed()

    def _stop_checking(self, child: int, reason: str) -> None:
        """A child cannot store its identity: use all children without a check."""
        name = self._afr.children[child].name
        log.warning(
            "%s: %s refuses %s (%s), so no child is checked: an empty or wrong disk would be taken for a copy",
            *(self._afr.name, name, self.key, reason),
        )
        self._unchecked = True

    def _keep_out(self, child: int, trouble: str) -> None:
        """A child that is up does not answer as it should: do without it until it does."""
        self._forget(child)
        self._troubles[child] = trouble
        self._decide(better=False)

    @property
    def admitted(self) -> frozenset[int]:
        """The children that belong to this afr and are up. One of them does not take part if it owes an answer, or
        misses what another copy alone has (see `behind`)."""
        return self._admission.admitted

    def is_forgotten(self, child: int) -> bool:
        """Whether a copy that is away is on no list of those that are here: a person has taken it out."""
        return self._afr.children[child].state is State.DOWN and self.is_unlisted(child)

    def is_unlisted(self, child: int) -> bool:
        """Whether no other copy lists this one. A disk or an empty mount point may still stand in its place."""
        return is_on_no_list(child, {other: each for other, each in self.identities.items() if other != child})

    @property
    def kept_out(self) -> set[int]:
        """The children that are up, and do not take part until a person accepts them."""
        return set(self._admission.reasons)

    @property
    def unfilled(self) -> frozenset[int]:
        """The children that are kept out only because they are not complete, and no complete one is there."""
        return self._admission.unfilled

    @property
    def _not_taking_part(self) -> set[int]:
        """The children that are up and do not take part, for any reason but that they owe an answer."""
        held_back = self.admitted - self._afr.copies.up - self._afr.laggards.fenced
        return self.kept_out | self._troubles.keys() | held_back

    async def _watch(self) -> None:
        """Ask all children again while one does not take part: its trouble may have ended, or another client may have
        accepted it, or forgotten the copy that it waits for. Then the ids have changed on every child."""
        while self._not_taking_part:
            await self._afr.seams.clock.sleep(RETRY_SECONDS)
            for child in sorted((self.identities.keys() | self._troubles.keys()) - self._asked.keys()):
                self.ask(child)
            if self._afr.behind.told:  # the program that has said so may have ended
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
        """A GlusterFS volume gets its own id, unless that was in use here before."""
        used = {each for ids in self.predecessors.values() for each in ids}
        used.update(each for identity in filter(None, self.identities.values()) for each in identity.everyone)
        volume_id = self._volume_ids.get(child)
        return self._afr.seams.new_gfid() if volume_id is None or volume_id in used else volume_id

    # --- which copies there are --------------------------------------------------------------------------------------

    def _places_on(self, child: int) -> Places:
        """Where the copies stand in the lists on this child's root. They differ from those of other roots if the child
        was forgotten, or was away when another copy was. And another program may have forgotten a copy just now: then
        those behind it have moved up."""
        own = self._copies_on_root.get(child)
        return Places.of(self._afr.copies.keys.pending, own) if own else self._places

    def members(self, child: int) -> list[int]:
        """The copies that belong to this afr according to a child's root, in the order of its lists."""
        identity = self.identities.get(child)
        in_order = self._places_on(child).sorted(range(len(self._afr.copies.keys.pending)))
        return [copy for copy in in_order if identity is not None and identity.at(copy) != NO_ID]

    def milestones_on(self, child: int) -> tuple[str, ...]:
        """By copy, the key under which its milestone stands on this child's root."""
        order = self._places_on(child).order or range(len(self._afr.copies.keys.pending))
        every = milestone_keys(self._afr.name, len(order))
        return tuple(every[place] for place in order)

    async def read_lists(self) -> None:
        """Read the lists of copies on the roots again, before something is written by them."""
        copies, key = self._afr.copies, self._afr.copies.keys.copies
        call = Call(pid=INTERNAL_PID, xdata={key: 1})
        for outcome in await fan_out(copies.children_up(), Translator.lookup, call, ROOT_LOC):
            if outcome.value is not None:
                self._copies_on_root[copies.index[outcome.child]] = (outcome.value.xdata or {}).get(key)
        self._learn_who_was_forgotten()

    async def tell_copies(self) -> None:
        """Write the keys of all copies on every root. A client whose spec leaves a copy out reads there that this copy
        exists."""
        afr = self._afr
        if self._places.others or len(afr.copies.up) < len(afr.children):
            return
        for child in sorted(afr.copies.up):
            value = packed(self._places_on(child).sorted(afr.copies.keys.pending))
            if self._copies_on_root.get(child) != value:
                with suppress(OSError):
                    await afr.children[child].setxattr(
                        Call(pid=INTERNAL_PID), ROOT_LOC, {afr.copies.keys.copies: value}
                    )
                    self._copies_on_root[child] = value

    # --- conversations -----------------------------------------------------------------------------------------------

    def _failure(self, child: int, error: Exception) -> OSError:
        """What a child has raised, as an error with a reason for people. A bug is logged with its traceback, as no
        caller is there to get it."""
        if isinstance(error, OSError):
            return with_errno(error)
        said = fault_in_words(error)
        if self._bugs_told.get(child) != said:
            self._bugs_told[child] = said
            log.error("%s: %s", self._afr.name, said, exc_info=error)
        return OSError(errno.EIO, BUG + said.replace(",", ""))  # commas part the reasons of several children

    def _go_on(self, conversation: Conversation, answer: ReplyFuture[Any] | None = None) -> None:
        """Start a conversation, or continue it with the answer that it waited for.

        It runs in this call as long as the child answers at once. So a graph of such children is up as soon as it is
        open, and no task is started.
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
    """Continue a conversation with a settled answer. Returns the next thing that it waits for."""
    try:
        reply = answer.result()
    except Exception as error:
        return conversation.throw(error)
    return conversation.send(reply)
