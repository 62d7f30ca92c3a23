"""A model of rules M3 to M5: two clients of any release race to open two or three bricks. It calls `mode.obstacle_on`.

A step is one request to one root. A client decides on replies that may be out of date, and may lose the first-use lock
or be killed between any two steps. Both protocols are taken as given. To search the rules and each wrong version:

    python -m tests.support.models.first_use
"""

from functools import cache
from itertools import permutations, product
from typing import NamedTuple

import attrs

from tests.support.models.strict_object_search import Result, exhaust
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.mirror.mode import obstacle_on
from volgraph.translators.cluster.afr.mirror.superblock import IDENTITY, Identity
from volgraph.translators.storage.strict.mode import Mode, ModeMarker

WRONG_RULES = "a write follows other rules than its brick"
NEEDLESS_FALLBACK = "a client takes the blame rules on blank or strict bricks"
STAYS_DOWN = "one odd disk keeps a client from the rules of the majority"

WRONG_VERSIONS = {
    "identity-first": "M3: a new mirror stores its identities before its markers",
    "one-root": "M4: one used root without a marker is enough to fall back",
    "marker-veto": "M4: one marker prevents the fallback",
    "unlocked-files": "M4: files count although the roots were not read again under the lock",
    "keeps-sessions": "M5: a client that falls back keeps the sessions of a strict one",
}

NAME = "mirror"
MIRRORS = {replicas: Afr(NAME, [Memory(name) for name in "abc"[:replicas]]) for replicas in (2, 3)}


class Root(NamedTuple):
    used: bool = False
    """It has an identity."""
    marked: bool = False
    files: bool = False

    @property
    def xattrs(self):
        identity = {IDENTITY.key(NAME): Identity(b"u" * 16, ()).encode()} if self.used else {}
        return identity | (ModeMarker(Mode.STRICT, NAME).xattrs if self.marked else {})


BLANK, STORED, STRICT = Root(), Root(used=True, files=True), Root(used=True, marked=True, files=True)
STARTS = {
    "blank": (BLANK,) * 3,
    "files on one": (Root(files=True), BLANK, BLANK),
    "stored, empty": (Root(used=True),) * 3,
    "stored": (STORED,) * 3,
    "stored strict": (STRICT,) * 3,
}
"""The roots of three bricks. A pair has the first two."""
KINDS = "plain", "on", "off"
"""What a client's spec has for `strict-writes`. An earlier release without the option is like `off`."""
SCENARIOS = [*product(STARTS, KINDS)]
"""The bricks, and the kind of the second client. The first is plain."""


class Client(NamedTuple):
    kind: str
    is_strict: bool
    has_strict_sessions: bool
    """A server ends any other session when its brick is marked."""
    seen: tuple[Root | None, ...]
    """The last reply of each root. As in the monitor, it outlives the connection."""
    was_up: bool = False

    @classmethod
    def started(cls, kind, replicas):
        return cls(kind, is_strict=kind != "off", has_strict_sessions=kind != "off", seen=(None,) * replicas)

    @property
    def may_fall_back(self):
        return self.kind == "plain" and self.is_strict and not self.was_up


class State(NamedTuple):
    roots: tuple[Root, ...]
    clients: tuple[Client, ...]
    turn: int | None = None
    """The client that has the first-use lock."""
    error: str = ""

    def with_client(self, who, client, has_turn=False):
        turn = who if has_turn else None if self.turn == who else self.turn
        return State(self.roots, replaced(self.clients, who, client), turn)

    def with_root(self, at, **changes):
        return self._replace(roots=replaced(self.roots, at, self.roots[at]._replace(**changes)))


def replaced(items, at, value):
    return (*items[:at], value, *items[at + 1 :])


@cache
def falls_back(seen, wrong):
    """Rule M4: return whether these replies overrule the spec."""
    roots = {at: root for at, root in enumerate(seen) if root is not None}
    if wrong == "one-root":
        return any(root.used and not root.marked for root in roots.values())
    if wrong == "marker-veto" and any(root.marked for root in roots.values()):
        return False
    return obstacle_on(MIRRORS[len(seen)], {at: root.xattrs for at, root in roots.items()}) is not None


@attrs.frozen
class FirstUseModel:
    start: str
    other: str
    wrong: str = ""
    replicas: int = 3

    def births(self):
        clients = tuple(Client.started(kind, self.replicas) for kind in ("plain", self.other))
        return [(self.start, State(STARTS[self.start][: self.replicas], clients))]

    def canonical(self, state):
        return state

    renamed = canonical

    def violation(self, state):
        if state.error or self.other == "off" or all(client.is_strict for client in state.clients):
            return state.error
        return NEEDLESS_FALLBACK if STARTS[self.start][0] in (BLANK, STRICT) else ""

    def steps(self, state, any_order=False):
        for who, client in enumerate(state.clients):
            for label, after in (*self.reads(state, who), *self.first_use(state, who), *self.writes(state, who)):
                yield f"{'xy'[who]} {label}", after
            yield f"{'xy'[who]} is killed", state.with_client(who, Client.started(client.kind, self.replicas))
            if state.turn == who:
                yield f"{'xy'[who]} loses the lock", state._replace(turn=None)

    def fallen_back(self, state, who):
        """Rule M5: start again under the blame rules, with new sessions."""
        client = state.clients[who]._replace(is_strict=False)
        if self.wrong != "keeps-sessions":
            client = client._replace(has_strict_sessions=False, seen=(None,) * self.replicas)
        return state.with_client(who, client)

    def reads(self, state, who):
        client = state.clients[who]
        for at, root in enumerate(state.roots):
            if client.seen[at] == root:
                continue
            seen = replaced(client.seen, at, root)
            after = state.with_client(who, client._replace(seen=seen), has_turn=state.turn == who)
            if client.may_fall_back and falls_back(seen, self.wrong):
                yield f"reads {'abc'[at]} and falls back", self.fallen_back(after, who)
            else:
                yield f"reads {'abc'[at]}", after

    def first_use(self, state, who):
        """Rules M3 and M4: take the lock, read all roots again, and then fall back or initialize one."""
        client, roots = state.clients[who], state.roots
        if state.turn not in (None, who) or None in client.seen or client.was_up:
            return
        is_fresh, has_files = client.seen == roots, any(root.files for root in roots)
        if client.may_fall_back and has_files and not any(root.marked for root in client.seen):
            if is_fresh or self.wrong == "unlocked-files":
                yield "finds files and falls back", self.fallen_back(state, who)
            return
        if not is_fresh:
            return
        unmarked = [at for at, root in enumerate(roots) if not root.marked]
        unused = [at for at, root in enumerate(roots) if not root.used]
        if client.is_strict and unmarked and not (self.wrong == "identity-first" and unused):
            if has_files:
                return
            label, after = f"marks {'abc'[unmarked[0]]}", state.with_root(unmarked[0], marked=True)
        elif unused and (client.is_strict or len(unmarked) == self.replicas):
            label, after = f"identifies {'abc'[unused[0]]}", state.with_root(unused[0], used=True)
        else:
            return
        yield label, after.with_client(who, client._replace(seen=after.roots), has_turn=True)

    def writes(self, state, who):
        client = state.clients[who]
        admitted = [at for at, root in enumerate(client.seen) if root and root.used and root.marked == client.is_strict]
        needed = 1 if self.replicas == 2 else 2  # a grant or `quorum-type none` lets one replica of a pair serve alone
        for at in admitted if len(admitted) >= needed else ():
            is_marked = state.roots[at].marked
            if client.has_strict_sessions or not is_marked:
                after = state.with_root(at, files=True).with_client(who, client._replace(was_up=True))
                yield f"writes {'abc'[at]}", after._replace(error="" if is_marked == client.is_strict else WRONG_RULES)


def try_odd_disks(wrong=""):
    """Replace one disk of a stored mirror of three by one of any kind, and let the roots reply in every order."""
    cases = [(stored, odd) for stored in (STORED, STRICT) for odd in (BLANK, STORED, STRICT)]
    for stored, odd in cases:
        for order in permutations((odd, stored, stored)):
            replies = (order[:count] + (None,) * (len(order) - count) for count in range(len(order) + 1))
            if any(falls_back(seen, wrong) for seen in replies) == stored.marked:
                return Result(len(cases), STAYS_DOWN, tuple(map(str, order)))
    return Result(len(cases))


def search(wrong="", replicas=3):
    """Return the first violation among the odd disks and all scenarios, or else the total number of states."""
    result, states = try_odd_disks(wrong), 0
    for start, other in SCENARIOS:
        if result.violation:
            break
        result = exhaust(FirstUseModel(start, other, wrong, replicas))
        states += result.states
    return result._replace(states=states)


if __name__ == "__main__":
    print(f"the rules: {search()}")
    print(f"the rules, on a pair: {search(replicas=2)}")
    for name in WRONG_VERSIONS:
        print(f"{name}: {search(name)}")
