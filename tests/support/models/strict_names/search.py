"""Exhaustive and random searches.

A scenario is a tree (see `World.start`) and steps, separated by `;`. A step has calls that may overlap, joined by `&`.
A call has alternatives, joined by `|`. Each may be a series of one client, joined by `,`.
`@ab` fixes the replicas that it reaches; the default is every majority.
`!crash` permits a fault in any of its rounds. A step has at most one fault, or a sequence such as `!cut+crash`.
`+old` is one of the `Call.traits`, and `/change:a` a `Call.last_round`. The call `power` is a power loss.
`replace` empties disks, which is valid only while all copies are current.
With five replicas, `a` and `c` each stand for two, so that majorities and minorities remain so.
"""

import random
from typing import NamedTuple

from .checker import Call, Run, World, majorities, sequential
from .disk import ROOT, Op, is_dir

AUDIT = Op("audit")
FIELDS = {"write": ("at", "value"), "make": ("at", "name", "value"), "link": ("at", "value", "to", "new_name")}
LETTERS = {3: {"a": (0,), "b": (1,), "c": (2,)}, 5: {"a": (0, 1), "b": (2,), "c": (3, 4)}}


class Script:
    """Replay some choices, then take the first option of each. Add the other options to `todo`."""

    def __init__(self, prefix, todo):
        self.prefix, self.todo, self.made, self.injected = prefix, todo, [], []

    def pick(self, options):
        if len(self.made) < len(self.prefix):
            self.made.append(self.prefix[len(self.made)])
        else:
            self.todo.extend([*self.made, other] for other in range(1, len(options)))
            self.made.append(0)
        return options[self.made[-1]]

    def order(self, requests):
        return requests

    def fault(self, faults, possible, weight=1):
        """Return one of the faults that the call permits next and that are `possible` here, or None."""
        if not faults or len(self.injected) >= len(sequence := faults[0].split("+")):
            return None
        permitted = [sequence[len(self.injected)], *faults[1:]]
        if fault := self.pick([None, *(each for each in permitted if each in possible)]):
            self.injected.append(fault)
        return fault


def parse_op(text):
    kind, *words = filter(str.isalnum, text.split())
    return Op(kind, **dict(zip(FIELDS.get(kind, Op._fields[1:]), words, strict=False)))


def parse_call(text, replicas=3):
    """Return all calls that a text permits."""

    def named(letters):
        return tuple(replica for letter in letters for replica in LETTERS[replicas][letter])

    calls = []
    for alternative in text.split("|"):
        (op, *later), words = map(parse_op, alternative.split(",")), alternative.split()
        faults = tuple(word[1:] for word in words if word[0] == "!")
        traits = tuple(word[1:] for word in words if word[0] == "+")
        fixed = [named(word[1:]) for word in words if word[0] == "@"]
        last, reached = next((word[1:] for word in words if word[0] == "/"), ":").split(":")
        ups = fixed or ([()] if op.kind == "power" else majorities(replicas))
        calls += [Call(op, up, faults, traits, (last, named(reached)), tuple(later)) for up in ups]
    return calls


def successors(world, step, without):
    """Run a step once for every sequence of choices."""
    calls, todo = [parse_call(text, len(world.bricks)) for text in step.split("&")], [[]]
    while todo:
        script = Script(todo.pop(), todo)
        yield Run(world, script, without).step([script.pick(options) for options in calls])


def exhaust(scenario, without="", replicas=3, readers=False):
    """Explore a scenario, and audit each state from every majority. Return the number of states between steps."""
    entries, *steps = scenario.split(";")
    seen, audited = set(), set()

    def visit(world, depth):
        for after in successors(world, steps[depth], without):
            if (key := (depth, after.key(is_symmetric="@" not in "".join(steps[depth + 1 :])))) in seen:
                continue
            seen.add(key)
            if (key := after.without_readers().key(is_symmetric=True)) not in audited:
                audited.add(key)
                list(successors(after.without_readers(), "audit", without))
            if depth + 1 < len(steps):
                visit(after, depth + 1)

    world = World.start(entries, replicas, "power" in scenario)
    visit(world.with_readers(without) if readers else world, 0)
    return len(audited)


# --- random histories -------------------------------------------------------------------------------------------------

TREES = ("RxA RyB Axf Bxg", "RxA RyB AxC BxE Cxf", "RxA Ryf", "RxS SxB BxT TxE", "RxA RyS Axf Sxf")
TRAITS = ((), (), ("back",), ("back",), ("old",))
STEPS = 12
READ_STEPS = 5
"""The number of steps that one read without a lock may span."""


class Profile(NamedTuple):
    replicas: int
    clients: int
    faults: tuple[str, ...]
    reuses_gfids: bool = False
    readers: bool = False
    has_series: bool = False

    @property
    def can_replay(self):
        return (self.replicas, self.clients, self.reuses_gfids, self.readers) == (3, 1, False, False)


class RandomChoices(random.Random):
    pick = random.Random.choice
    rate = 0.0

    def order(self, requests):
        return self.sample(requests, len(requests))

    def fault(self, faults, possible, weight=1):
        faults = [each for each in faults if each in possible]
        return self.choice(faults) if faults and self.random() < self.rate * weight else None


def random_op(choices, tree, serial, profile):
    visible = tree.visible()
    gfids = sorted(tree if choices.random() < 0.15 else visible)
    directories, gfid = list(filter(is_dir, gfids)), choices.pick(gfids)
    new = choices.pick(directories), choices.pick("xyz")
    at, name = choices.pick([(at, name) for at in directories for name, _ in tree[at].entries] or [new])
    child, removed = tree[at].child(name), sorted(filter(is_dir, tree.keys() - visible.keys()))
    weights = {
        Op("rename", at, name, *new): 7,
        Op("link", at, "", *new, child): 3 * child.islower(),
        Op("link", ROOT, "", *new, gfid): 3 * gfid.islower(),
        Op("remove", at, name): 4,
        Op("make", *new, value=f"{choices.pick('DUff')}{serial}"): 3,
        Op("make", *new, value=choices.pick(removed or [""])): 6 * bool(removed and profile.reuses_gfids),
        Op("write", gfid, value=serial): 6 * gfid.islower(),
        Op("fsync", gfid): 2 * ("power" in profile.faults),
        Op("read", gfid): 2,
        Op("list", gfid): 2 * profile.readers,
        Op("heal", gfid): 1,
        Op("sweep"): 4,
    }
    return choices.choices(list(weights), list(weights.values()))[0]


def random_series(choices, disk, serial, profile):
    """Return up to four operations. Most are moves, often between the directories of the last one."""
    ops, pair = [], None
    for number in range(choices.randint(2, 4)):
        tree, op = disk.tree, random_op(choices, disk.tree, f"{serial}{number}", profile)
        directories = sorted(filter(is_dir, tree.visible()))
        if pair is None or choices.random() < 0.3:
            pair = (
                choices.pick([each for each in directories if tree[each].entries] or [ROOT]),
                choices.pick(directories),
            )
        if tree[pair[0]].entries and choices.random() < 0.7:
            op = Op("rename", pair[0], choices.pick(tree[pair[0]].entries)[0], pair[1], choices.pick("xyz"))
        if op.kind not in ("sweep", "heal") and not op.at.islower():
            ops.append(op)
            *_, (_, disk) = sequential(disk, op)
    return ops or [Op("read", ROOT)]


def random_calls(choices, possible, step, profile):
    """Return the calls of one step, and choose its fault rate."""
    choices.rate, ups = choices.pick((0, 0.03, 0.1)) * profile.clients, majorities(profile.replicas)
    serials = [f"{step}{client}" for client in range(choices.randint(1, profile.clients))]
    ops = [random_op(choices, choices.pick(possible).tree, serial, profile) for serial in serials]
    in_use = {gfid for disk in possible for gfid in disk.tree.visible()}
    ops = [op for op in ops if op.kind != "make" or op.value not in in_use]
    # No client knows the gfid of a file while its creation is undecided.
    ops = [op for op in ops if not op.at.islower() or all(op.at in disk.tree for disk in possible)]
    calls = [Call(op, choices.pick([*ups, ups[-1], ups[-1]]), profile.faults, choices.pick(TRAITS)) for op in ops]
    if calls and profile.has_series:
        first, *later = random_series(choices, choices.pick(possible), f"{step}s", profile)
        calls[0] = calls[0]._replace(op=first, later=tuple(later))
    if not calls or len(possible) > 30:  # an audit rules out most of the states
        return [Call(AUDIT, choices.pick(ups))]
    return [Call(Op("power"), ())] if "power" in profile.faults and choices.random() < 0.15 else calls


def read_in_turn(world, choices, without):
    """Once each majority has read a directory, none may begin another term to read it again."""
    op = Op("list", choices.pick(sorted(filter(is_dir, world.possible[0].tree))))
    for traits in (), ("passive",):
        for up in majorities(len(world.bricks)):
            world = Run(world, choices, without).step([Call(op, up, traits=traits)])


def run_random(profile, seed, without=""):
    """Run random operations on random majorities, and audit the result. Return the history."""
    choices, ups = RandomChoices(seed), majorities(profile.replicas)
    world = World.start(choices.pick(TREES), profile.replicas, "power" in profile.faults)
    world, epochs = world.with_readers(without) if profile.readers else world, [0] * READ_STEPS
    for step in range(STEPS):
        world = Run(world, choices, without).step(random_calls(choices, world.possible, step, profile))
        if profile.readers:
            epochs.append(world.epoch)
            world = world.without_reads_before(epochs[-READ_STEPS])
    if profile.readers and not world.readers.at_risk:
        read_in_turn(world.without_readers(), choices, without)
    for up in (choices.pick(ups), ups[-1]):
        world = Run(world, choices, without).step([Call(AUDIT, up)])
    return world.history
