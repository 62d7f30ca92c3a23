"""A model of adding and removing replicas in a strict mirror, with one object. It calls `rules` and `resizing`.

A step is one request of a command at one root, one probe, or one whole operation on the object. A command may stop
after any step, and be repeated. One *resident* client keeps what it has read from each root until it probes that again,
for any time, as a suspended one does. Any number of other clients connect, with any spec, for one operation. Each
operation uses any majority, so every replica may be offline at any time, and a removed one may return.

Run `python -m tests.support.models.strict_resizing` with the names of scenarios, with `clauses`, or with `walk NUMBER`.
"""

import math
import random
import sys
from functools import cache
from itertools import combinations, permutations
from typing import NamedTuple

import attrs

from tests.support.models.quorums import majority_of
from tests.support.models.strict_object import LOST_CHANGE, REPLICAS, STALE_READ, names_of, put
from tests.support.models.strict_object_search import Result, exhaust
from volgraph.translators.cluster.afr.mirror.resizing import Standing, is_outside, is_unfinished
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Copy, Receipt, Record

ABSENT, JOINING, MEMBER, LEAVING = Standing
WRONG_OUTCOME = "a receipt confirms the outcome of another copy"
UNFINISHABLE = "no command can finish an interrupted one"


class Disk(NamedTuple):
    copy: Copy
    is_fresh: bool = False  # it has the last acknowledged change
    has_applied: bool = False  # it has the interrupted change


BLANK = Disk(Copy(rules.PLACEHOLDER, dirty=True, replaced=True))


class Command(NamedTuple):
    replica: int
    others: tuple[int, ...]
    locked: frozenset[int]
    steps: tuple[tuple[str, int], ...]


class State(NamedTuple):
    roots: tuple[tuple[Standing, ...], ...]  # empty on a blank disk
    disks: tuple[Disk, ...]
    views: tuple[tuple[Standing, ...] | None, ...]  # the roots as the resident has read them, while it is connected
    commands: tuple[Command | None, ...]
    is_born: bool = False
    operations: int = 0  # counted only if they are limited
    applied_on: int | None = None  # the resident awaits a receipt; its change has succeeded on this replica only
    error: str = ""


def replicas_in(names):
    return tuple(map(REPLICAS.index, names))


def subsets(items, smallest):
    return [each for size in range(smallest, len(items) + 1) for each in combinations(items, size)]


@attrs.frozen(cache_hash=True)
class ResizeModel:
    members: str
    specs: tuple[str, ...]
    """Those of all other clients, and of the operators."""
    add: str = ""
    remove: str = ""
    resident: str = ""
    """Its spec, if there is one."""
    operators: int = 1
    interruptions: bool = True
    """Otherwise a command reaches all other members, and stops only if it has lost a lock."""
    receipts: bool = False
    """One change of the resident is interrupted. It then reads the roots for each operation, like the others."""
    operations: float = math.inf
    """The limit for those on the object, including its creation."""
    without: str = ""

    def births(self):
        everyone = range(max(map(max, map(replicas_in, self.specs))) + 1)
        root = tuple(MEMBER if REPLICAS[at] in self.members else ABSENT for at in everyone)
        roots = tuple(root if each is MEMBER else () for each in root)
        disks = tuple(Disk(Copy()) if each else BLANK for each in roots)
        yield "begins", State(roots, disks, (None,) * len(roots), (None,) * self.operators)

    def canonical(self, state):
        """Keep only the order of the terms."""
        terms = sorted({0, *(disk.copy.record.term for disk in state.disks)})
        if terms[-1] == len(terms) - 1:
            return state
        return state._replace(disks=tuple(_with_term(each, terms.index(each.copy.record.term)) for each in state.disks))

    renamed = canonical

    def steps(self, state, any_order=False):
        counted = state._replace(operations=state.operations + (self.operations < math.inf))
        for who, spec, roots in self.clients(state) if state.operations < self.operations else ():
            for group in self.majorities(spec, roots):
                for label, after in self.operate(counted, spec, group, who == "R"):
                    yield f"{who} {label} on {names_of(group)}", after
        for at in replicas_in(self.resident) if not self.receipts else ():
            for label, view in ("probes", state.roots[at]), ("disconnects from", None):
                yield f"R {label} {REPLICAS[at]}", state._replace(views=put(state.views, at, view))
        for at, disk in enumerate(state.disks):
            if state.roots[at] and disk.copy.replaced and not (state.is_born and disk.copy.record.partial):
                filled = disk._replace(copy=disk.copy._replace(replaced=False))
                yield f"{REPLICAS[at]} is filled", state._replace(disks=put(state.disks, at, filled))
        for who in range(self.operators):
            for label, after in self.command_steps(state, who):
                yield f"{'PQ'[who]} {label}", after

    def violation(self, state):
        for _, spec, roots in self.clients(state) if state.is_born else ():
            for group in self.majorities(spec, roots):
                if found := _violation(state.disks, len(spec), group):
                    return found
        if not any(state.commands) and (left := self.unfinished(state, range(len(state.roots)))):
            may_begin = (command.replica for _, command in self.commands(state))
            return state.error or ("" if left.intersection(may_begin) else UNFINISHABLE)
        return state.error

    # --- clients ------------------------------------------------------------------------------------------------------

    def clients(self, state):
        yield from ((spec, replicas_in(spec), state.roots) for spec in self.specs)
        if self.resident:
            yield "R", replicas_in(self.resident), state.roots if self.receipts else state.views

    def serves(self, spec, root):
        listed = {at for at, each in enumerate(root) if each is not ABSENT}
        return len(listed.difference(spec)) <= (self.without == "spec-lists-members")

    @cache  # noqa: B019
    def majorities(self, spec, roots):
        """Return the groups that a client may admit, if it reaches no other replica."""
        usable = [at for at in spec if roots[at] and self.serves(spec, roots[at])]
        groups = subsets(usable, len(spec) // 2 + 1)
        return [group for group in groups if all(roots[one][other] is MEMBER for one in group for other in group)]

    def operate(self, state, spec, group, is_resident):
        replicas = len(spec)
        if not state.is_born:
            for holders in {0, len(group) % replicas}:
                born = [
                    Disk(Copy(Record(holders=holders)), True) if at in group else BLANK for at in range(len(REPLICAS))
                ]
                disks = tuple(_keeping_marker(*pair) for pair in zip(born, state.disks, strict=False))
                yield "creates", state._replace(disks=disks, is_born=True)
            return
        for disks in _recoveries(state.disks, replicas, group):
            yield "heals", state._replace(disks=disks)
        if (committed := _committed(state.disks, replicas, group)) is None:
            return
        written = tuple(disk._replace(is_fresh=at in group) for at, disk in enumerate(committed))
        yield "writes", state._replace(disks=written)
        if is_resident and state.applied_on is not None:
            yield "confirms", self.confirm(state._replace(disks=committed), spec, group)
        elif is_resident and self.receipts and not any(disk.copy.receipt or disk.has_applied for disk in committed):
            for first, second in permutations(group, 2):
                disks = _interrupted(committed, spec, group, first, second)
                yield f"fails after {REPLICAS[first]}", state._replace(disks=disks, applied_on=first)

    def confirm(self, state, spec, group):
        """Only the client that has left a receipt interprets its position, and does so by its own spec."""
        disk = state.disks[group[0]]
        if self.without == "receipt-position":
            spec = [at for at, each in enumerate(state.roots[group[0]]) if each is not ABSENT]
        receipt = rules.valid_receipt(disk.copy)
        origin = dict(enumerate(spec)).get(receipt.origin) if receipt else None
        is_wrong = origin is not None and (origin == state.applied_on) != disk.has_applied
        return state._replace(error=WRONG_OUTCOME * is_wrong)

    # --- commands -----------------------------------------------------------------------------------------------------

    def unfinished(self, state, roots):
        """A removed disk keeps its old lists, which do not count."""
        known = [state.roots[at] for at in roots if state.roots[at]]
        known = [state.roots[at] for at in roots if state.roots[at] and not self.is_retired(state, at, known)]
        return {at for at in range(len(state.roots)) if is_unfinished(root[at] for root in known)}

    def is_retired(self, state, at, roots):
        return any(root[at] is not MEMBER for root in roots)

    def commands(self, state):
        for name in self.specs:
            spec = replicas_in(name)
            for others in self.majorities(spec, state.roots):
                for replica in set(spec).difference(others):
                    if steps := self.plan(state, spec, others, replica):
                        verb = "accepts" if steps[-1][0] == "admit" else "forgets"
                        command = Command(replica, others, frozenset(others), steps)
                        yield f"{verb} {REPLICAS[replica]} with {name} on {names_of(others)}", command

    def plan(self, state, spec, others, replica):
        def standings(at):
            return {state.roots[other][at] for other in others}

        members = {at for at in spec if not is_outside(standings(at))} - {replica}
        changing = self.unfinished(state, others)
        if REPLICAS[replica] in self.add and not state.roots[replica]:
            is_filled = standings(replica) != {ABSENT} or not any(state.disks[at].copy.replaced for at in others)
            if changing <= {replica} and is_filled and members.issubset(others):
                joining = [("join", at) for at in others if state.roots[at][replica] is ABSENT]
                return *joining, *self.wait(others, "add"), *(("admit", at) for at in (*others, replica))
        may_remove = changing.isdisjoint(members) or replica in changing
        if REPLICAS[replica] in self.remove and standings(replica) != {ABSENT} and may_remove and len(others) >= 3:
            checking = [*self.wait(others, "remove"), ("check", replica)] if self.without != "current" else []
            retiring = [("retire", at) for at in others if self.without != "retire-first"]
            if members.issubset(others):
                return *checking, *retiring, *self.wait(others, "remove"), *(("delist", at) for at in others)
            return (*checking, *retiring) if self.interruptions else ()
        return ()

    def wait(self, others, direction):
        return [("wait", at) for at in others if self.resident and self.without != f"{direction}-waits"]

    def command_steps(self, state, who):
        """A command that begins takes its locks from the other, whose links to those roots have broken."""
        if (command := state.commands[who]) is None:
            for label, command in self.commands(state):
                lost = () if self.without == "locks" else command.others
                commands = [each and each._replace(locked=each.locked.difference(lost)) for each in state.commands]
                yield label, state._replace(commands=put(tuple(commands), who, command))
            return
        (step, at), *rest = command.steps
        has_lock = at not in command.others or at in command.locked
        if self.interruptions or not has_lock:
            yield "stops", state._replace(commands=put(state.commands, who, None))
        if has_lock and (after := self.execute(state, command, step, at)) is not None:
            remaining = command._replace(steps=tuple(rest)) if rest else None
            yield f"{step} {REPLICAS[at]}", after._replace(commands=put(state.commands, who, remaining))

    def execute(self, state, command, step, at):
        """Return the next state, or None while the step cannot succeed."""
        if step == "wait":
            return state if state.views[at] in (None, state.roots[at]) else None
        if step == "check":
            copies = {other: state.disks[other].copy for other in command.others}
            is_current = not state.is_born or len(rules.current(copies)) == len(copies)
            return state if is_current and not any(each.replaced for each in copies.values()) else None
        root = state.roots[command.others[0] if step == "admit" else at]
        retired = LEAVING if root[command.replica] in (MEMBER, LEAVING) else ABSENT
        new = {"join": JOINING, "admit": MEMBER, "retire": retired, "delist": ABSENT}[step]
        return state._replace(roots=put(state.roots, at, put(root, command.replica, new)))


# --- the object -------------------------------------------------------------------------------------------------------


def _with_term(disk, term):
    copy = disk.copy
    receipt = rules.valid_receipt(copy)
    record = copy.record._replace(ballot=term, term=term)
    return disk._replace(copy=copy._replace(record=record, receipt=receipt and receipt._replace(term=term)))


def _keeping_marker(new, old):
    return new._replace(copy=new.copy._replace(replaced=old.copy.replaced))


def _copies(disks, group):
    return {at: disks[at].copy for at in group}


def _in_new_term(disks, group, source):
    term = rules.next_term(_copies(disks, group))
    copy = Copy(Record(term, term, len(group)), receipt=rules.renewed_receipt(disks[source].copy, term))
    stamped = disks[source]._replace(copy=copy)
    return tuple(_keeping_marker(stamped, disk) if at in group else disk for at, disk in enumerate(disks))


@cache
def _recoveries(disks, replicas, group):
    copies = _copies(disks, group)
    if not rules.has_quorum(copies, majority_of(replicas)) or len(rules.current(copies)) == len(group):
        return []
    return list({_in_new_term(disks, group, source): None for source in sorted(rules.sources(copies))})


@cache
def _committed(disks, replicas, group):
    """Apply rule 3. Return None unless the whole group is current."""
    if len(rules.current(_copies(disks, group))) < len(group):
        return None
    lacks_holder = rules.lacks_holder(disks[group[0]].copy.record, len(group), replicas)
    return _in_new_term(disks, group, group[0]) if lacks_holder else disks


def _interrupted(disks, spec, group, first, second):
    """A change has succeeded on the first survivor, and failed on the second."""
    for at in group:
        copy = disks[at].copy
        receipt = Receipt(b"", spec.index(at), copy.record.term) if at in (first, second) else None
        disks = put(disks, at, Disk(copy._replace(dirty=True, receipt=receipt), disks[at].is_fresh, at == first))
    return disks


@cache
def _violation(disks, replicas, group):
    copies, quorum = _copies(disks, group), majority_of(replicas)
    if not all(disks[at].is_fresh for at in rules.readable(copies, quorum, is_dir=False)):
        return STALE_READ
    is_lost = rules.has_quorum(copies, quorum) and not all(disks[at].is_fresh for at in rules.sources(copies))
    return LOST_CHANGE * is_lost


# --- searches ---------------------------------------------------------------------------------------------------------

FIVE_TO_THREE = ResizeModel("abcde", ("abcde", "bcde", "acde", "cde"), remove="ab")
THREE_TO_FIVE = ResizeModel("abc", ("abc", "abcd", "abce", "abcde"), add="de")
SCENARIOS = {
    "add": ResizeModel("abc", ("abc", "abcd"), add="d", resident="abc"),
    "add-or-abandon": ResizeModel("abc", ("abc", "abcd"), add="d", remove="d", operators=2),
    "add-two": attrs.evolve(THREE_TO_FIVE, operations=3),
    "two-additions": attrs.evolve(THREE_TO_FIVE, operators=2, operations=2),
    "remove": ResizeModel("abcd", ("abcd", "bcd"), remove="a", resident="abcd"),
    "remove-two": attrs.evolve(FIVE_TO_THREE, interruptions=False, operations=3),
    "interrupted-removals": attrs.evolve(FIVE_TO_THREE, operations=2),
    "receipts": ResizeModel("abcd", ("abcd", "bcd"), remove="a", resident="abcd", receipts=True, operations=4),
}
CLAUSES = {
    "spec-lists-members": "add-or-abandon",
    "add-waits": "add",
    "remove-waits": "remove",
    "retire-first": "remove",
    "current": "remove-two",
    "locks": "two-additions",
    "receipt-position": "receipts",
}
"""Each clause, with a scenario that needs it."""
SPECS = ("abc", "abcd", "abce", "abcde", "bcde", "acde", "cde", "bcd", "ade")
WALK_STEPS = 300


def counterexample(clause):
    return exhaust(attrs.evolve(SCENARIOS[CLAUSES[clause]], without=clause))


def walk(walks, seed, without=""):
    """Grow to five and shrink again at random, with two operators, any resident, and no limit on operations."""
    rng, visited, removals = random.Random(seed), 0, 0
    for _ in range(walks):
        members, resident = rng.choice(["abc", "abcde"]), rng.choice(SPECS[:4])
        model = ResizeModel(members, SPECS, "de", "abd", resident, operators=2, without=without)
        ((_, state),), schedule = model.births(), []
        for _ in range(WALK_STEPS):
            steps = list(model.steps(state))
            kinds = [_kind_of(label) for label, _ in steps]
            label, state = rng.choices(steps, [WEIGHTS.get(kind, 1) / kinds.count(kind) for kind in kinds])[0]
            state, visited = model.canonical(state), visited + 1
            schedule.append(label)
            if violation := model.violation(state):
                return Result(visited, violation, (f"{members}, R has {resident}", *schedule))
        removals += any(step.endswith(("delist c", "delist e")) for step in schedule)
    assert removals, "no walk has finished a removal"
    return Result(visited)


WEIGHTS = {"stops": 0.1, "accepts": 0.2, "forgets": 0.2, "disconnects": 0.5, "creates": 0.05, "probes": 2, "wait": 3}


def _kind_of(label):
    return label.split()[1]


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["walk", walks]:
            print(walk(int(walks), seed=1))
        case names:
            for name in CLAUSES if names == ["clauses"] else names or SCENARIOS:
                print(f"{name}: {counterexample(name) if name in CLAUSES else exhaust(SCENARIOS[name])}", flush=True)
