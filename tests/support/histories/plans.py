"""Plans as data: a seed determines a list of operations, faults and heals."""

import random
from copy import deepcopy
from itertools import count
from posixpath import dirname, join

import attrs

from tests.support.histories.model import DEFINITE_ERRORS, ON_HANDLES, Op, State
from volgraph.testing import Tree


@attrs.frozen
class Kill:
    """SIGKILL a server `after` seconds from now, while the next steps run."""

    server: str
    after: float = 0.0


@attrs.frozen
class Freeze:
    """SIGSTOP a server `after` seconds from now, and SIGCONT it `seconds` later, while the next steps run."""

    server: str
    seconds: float
    after: float = 0.0


@attrs.frozen
class Restart:
    """End the fault of a server. With `wait`, the next step runs only when the node above has reconnected."""

    server: str
    wait: bool = True


@attrs.frozen
class Pause:
    seconds: float


@attrs.frozen
class Heal:
    """End all faults, heal the volume, and compare it and every brick with the model.

    With the name of an inner node: end the faults below that node and heal only its subtree.
    """

    subtree: str = ""


type Step = Op | Kill | Freeze | Restart | Pause | Heal

NAMES = "abc"
DEPTH_MAX = 3
HANDLES = ("h0", "h1", "log")
SIZES = (5, 12, 12, 40, 40, 5000)
WEIGHTS = {
    "create": 3,
    "write": 4,
    "overwrite": 3,
    "append": 3,
    "truncate": 2,
    "mkdir": 4,
    "rmdir": 2,
    "rename": 8,
    "link": 3,
    "symlink": 1,
    "unlink": 5,
    "read": 4,
    "stat": 2,
    "listdir": 2,
    "open": 2,
    "pwrite": 4,
    "pread": 2,
    "ftruncate": 1,
    "fsync": 1,
    "close": 1,
}


def siblings(tree: Tree, server: str) -> set[str]:
    """The names of all children of the mirror that `server` is a child of, including `server`."""
    families = ({child.name for child in node.children} for node in tree.nodes())
    return next(family for family in families if server in family)


def draw_plan(seed: int, tree: Tree, rounds: int, ops: int = 8) -> list[Step]:
    """Draw `rounds` rounds, each of which has one or more faults and ends with a heal of the volume.

    Up to `ops` operations run before the faults, during them, and between a restart and the heal. An inner mirror may
    be healed in mid-round and have another fault, while the faults elsewhere last.
    """
    rng = random.Random(f"{seed}/plan")
    workload = Workload(rng)

    def fault(server: str) -> list[Step]:
        in_mid_write = rng.random() < 0.4
        after = 0.0 if in_mid_write else round(rng.uniform(0, 0.05), 4)
        step = rng.choice((Kill(server, after), Freeze(server, round(rng.uniform(0.5, 5), 2), after)))
        return [*(workload.write_across(step) if in_mid_write else [step]), *workload.draw(rng.randint(2, ops))]

    def restart(server: str) -> list[Step]:
        return [Restart(server, wait=rng.random() < 0.75), *workload.draw(rng.randint(0, ops))]

    plan = workload.draw(2 * ops)
    for _ in range(rounds):
        victims: list[str] = []
        plan += workload.draw(rng.randint(1, ops))
        for server in rng.choices(sorted(tree.servers()), k=rng.randint(1, 4)):
            earlier = siblings(tree, server).intersection(victims)
            if earlier:
                if (above := tree.server_above(server)) is None or above in victims:
                    continue
                plan += [*restart(earlier.pop()), Heal(above)]
                victims = [each for each in victims if each not in tree.servers()[above].servers()]
            victims.append(server)
            plan += fault(server)
        for server in rng.sample(victims, len(victims)):
            plan += restart(server)
        plan.append(Heal())
    return plan


class Workload:
    """Draws operations that mostly succeed, on so few names that they often reuse one."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._state = State()
        self._tags = count(1)
        self._recent = ["/a"]

    def draw(self, number: int) -> list[Step]:
        steps: list[Step] = []
        while len(steps) < number:
            if self._rng.random() < 0.02:  # long enough for a delayed post-op
                steps.append(Pause(round(self._rng.uniform(0.1, 2.5), 2)))
            (name,) = self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
            op = next(filter(self._is_useful, (self._draw_op(name) for _ in range(5))), None)
            if op is not None:
                steps.append(self._record(op))
        return steps

    def write_across(self, fault: Step) -> list[Step]:
        """Write to an open file just before and after a fault. The second write needs no new lock, so it is in flight
        to the faulty server. The file is often removed or replaced next."""
        paths = (self._draw_path() for _ in range(20))
        path = next((each for each in paths if self._is_useful(Op("append", each), refusals=0)), None)
        if path is None:
            return [fault]
        handle = self._rng.choice(("writer", "appender", "appender"))
        first, second = (attrs.evolve(self._draw_op("pwrite"), path=handle) for _ in range(2))
        steps = [Op("append", path), Op("open", path, handle), first, fault, second, Op("close", handle)]
        if self._rng.random() < 0.5:
            steps.append(self._rng.choice((Op("unlink", path), attrs.evolve(self._draw_op("write"), path=path))))
        return [self._record(step) if isinstance(step, Op) else step for step in steps]

    def _record(self, op: Op) -> Op:
        self._state.apply(op)
        self._recent += [path for path in (op.path, op.other) if path.startswith("/") and path != "/"]
        return op

    def _is_useful(self, op: Op, refusals: float = 0.05) -> bool:
        """Whether `op` succeeds. One that the file system refuses counts with the probability `refusals`."""
        if not is_applicable(op, self._state):
            return False
        result = deepcopy(self._state).apply(op)
        return not isinstance(result, str) or (result in DEFINITE_ERRORS and self._rng.random() < refusals)

    def _draw_op(self, name: str) -> Op:
        rng = self._rng
        op = Op(name, rng.choice(HANDLES) if name in ON_HANDLES else self._draw_path())
        if name in ("create", "write", "overwrite", "append", "pwrite"):
            op = attrs.evolve(op, size=rng.choice(SIZES), tag=next(self._tags))
        if name in ("overwrite", "pwrite", "truncate", "ftruncate"):
            op = attrs.evolve(op, offset=rng.choice((0, rng.randrange(50))))
        while name in ("rename", "link") and op.other in ("", op.path):
            op = attrs.evolve(op, other=self._draw_path())
        if name == "symlink":
            op = attrs.evolve(op, other=f"missing/{next(self._tags)}")
        if name == "open":
            op = attrs.evolve(op, other=rng.choice(HANDLES))
        if name == "listdir" and rng.random() < 0.3:
            op = attrs.evolve(op, path="/")
        return op

    def _draw_path(self) -> str:
        if self._rng.random() < 0.4:
            return self._rng.choice(self._recent[-4:])
        directories = [path for path, inode in self._state.paths.items() if inode.kind == "directory"]
        parent = self._rng.choice([path for path in directories if path.count("/") < DEPTH_MAX])
        return join(parent, self._rng.choice(NAMES))


def is_applicable(op: Op, state: State) -> bool:
    """Whether `op` has one defined result. Others are skipped, so that any part of a plan is a valid plan."""
    if op.name in ON_HANDLES:
        return op.path in state.handles
    if op.name == "open":
        return op.other not in state.handles
    if op.name in ("rename", "link"):  # POSIX does not say which error wins if several apply
        parents = [state.paths.get(dirname(path)) for path in (op.path, op.other)]
        source = state.paths.get(op.path)
        if not all(parent is not None and parent.kind == "directory" for parent in parents):
            return False
        if op.name == "link":
            return source is None or source.kind != "directory"
        return not op.path.startswith(op.other + "/")
    return True
