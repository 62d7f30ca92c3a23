"""The situations of a rehearsal. To add one, write a generator of cases and list it in `SITUATIONS`.

A situation that yields no case for a deployment gets no row.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise, permutations
from typing import NamedTuple, Self

from ..simulation.scene import DESTROYED, Line
from .deployment import Deployment, Unit

DURING_PUT = 0.001, 0.012, 0.025
"""Delays after which a put is still running: the first on local disks, and all on servers."""
AFTER_PUT = 0.5
MARGIN_SECONDS = 3.0
"""What a step lasts beyond a reconnect. Eager locks end in that time."""


class Case:
    """A scene that is built step by step. It starts with files that one client has written and the other has open.

    Local disks have one owner, so with those the `other` client is the first one. The case counts as writable if some
    client's last put of each of the last step's keys succeeds.
    """

    def __init__(self, deployment: Deployment, title: str, heals: bool = True) -> None:
        self.title = title
        self.heals = heals
        """False if the background heal does not reach the files in time, as behind a long backlog."""
        self.other = "one" if deployment.local_disks else "two"
        self.lines: list[Line] = []
        self.last_step = 0.0
        """The time of the last step that has puts."""
        self._now = 0.0
        self._step_seconds = deployment.reconnect_seconds + MARGIN_SECONDS
        self._keys = deployment.files
        self.put().then().get(self.other).then()

    def then(self, seconds: float | None = None) -> Self:
        """Begin the next step, by default once clients have noticed the last one."""
        self._now = round(self._now + (self._step_seconds if seconds is None else seconds), 3)
        return self

    def put(self, client: str = "one", keys: Sequence[str] = ()) -> Self:
        self.last_step = self._now
        return self._add((client, "put", key) for key in keys or self._keys)

    def get(self, client: str) -> Self:
        return self._add((client, "get", key) for key in self._keys)

    def probe(self, client: str = "one") -> Self:
        """Overwrite the files, and create another."""
        return self.put(client, [*self._keys, "y"])

    def disks(self, does: str, *units: Unit) -> Self:
        return self._add((disk, does, "") for unit in units for disk in unit.disks)

    def links(self, client: str, does: str, *units: Unit) -> Self:
        return self._add((client, does, disk) for unit in units for disk in unit.disks)

    def restart_clients(self) -> Self:
        return self._add((client, "dies", "") for client in sorted({"one", self.other}))

    def _add(self, events: Iterable[tuple[str, str, str]]) -> Self:
        self.lines += [Line(self._now, *event) for event in events]
        return self


def _pairs(deployment: Deployment) -> list[tuple[Unit, ...]]:
    """Return the ordered pairs of units that share a mirror, lowest mirror first. Without any, return neighbours."""
    pairs = dict.fromkeys(pair for units in deployment.mirrors for pair in permutations(units, 2))
    return list(pairs or pairwise(deployment.units))


def healthy(deployment: Deployment) -> Iterator[Case]:
    case = Case(deployment, "nothing fails")
    yield case.probe().then().get(case.other)


def fails(deployment: Deployment) -> Iterator[Case]:
    for unit in deployment.units:
        case = Case(deployment, f"{unit.name} fails")
        case.put().then(DURING_PUT[0]).disks("dies", unit).then().probe().then().get(case.other)
        yield case.then().disks("back", unit).then().get(case.other)


def silent(deployment: Deployment) -> Iterator[Case]:
    for unit in deployment.units:
        if not unit.is_local:
            case = Case(deployment, f"{unit.name} falls silent")
            for client in sorted({"one", case.other}):
                case.links(client, "silent", unit)
            yield case.put().then().probe().then().get(case.other)


def lost(deployment: Deployment) -> Iterator[Case]:
    for unit in deployment.units:
        case = Case(deployment, f"{unit.name} is lost")
        yield case.put(keys="z").then(AFTER_PUT).disks(DESTROYED, unit).then().probe()


def lost_unhealed(deployment: Deployment) -> Iterator[Case]:
    """The last step creates a file, because an overwrite would hide the loss."""
    for units in deployment.mirrors:
        for start in range(len(units) if len(units) > 2 else 0):
            first, second, third = [*units, *units][start : start + 3]
            case = Case(deployment, f"{first.name} and {second.name} fail in turn, then {third.name} is lost", False)
            case.disks("dies", first).then().put().then().disks("dies", second).disks("back", first).then().put()
            yield case.then().disks(DESTROYED, third).disks("back", second).then().put(keys="y")
    for first, second in _pairs(deployment) if deployment.mirrors else ():
        case = Case(deployment, f"{first.name} misses a write, then {second.name} is lost")
        case.disks("dies", first).then().put().then().disks(DESTROYED, second).disks("back", first)
        yield case.then().put(keys="y")


def in_turn(deployment: Deployment) -> Iterator[Case]:
    """The clients restart too, because a running one remembers which replica is stale."""
    for first, second in _pairs(deployment):
        case = Case(deployment, f"{first.name} fails, and returns when {second.name} fails")
        case.disks("dies", first).then().put().then().restart_clients().disks("dies", second).disks("back", first)
        yield case.then().get(case.other).probe(case.other)


def boot_order(deployment: Deployment) -> Iterator[Case]:
    """The last step has both servers, so waiting for the second does not count as a refusal."""
    pairs = [units for units in deployment.mirrors if len(units) == 2 and not any(unit.is_local for unit in units)]
    for first, second in dict.fromkeys(order for units in pairs for order in permutations(units)):
        case = Case(deployment, f"{first.name} stops before {second.name}, and starts before it")
        case.disks("dies", first).then().put().then().restart_clients().disks("dies", second).then()
        case.disks("back", first).then().get(case.other).put(case.other).then()
        yield case.disks("back", second).then().get(case.other).probe(case.other)


def partition(deployment: Deployment) -> Iterator[Case]:
    units = deployment.units
    if deployment.local_disks:
        return
    for side in dict.fromkeys([*((unit,) for unit in units), tuple(units[: (len(units) + 1) // 2])]):
        names, rest = ", ".join(unit.name for unit in side), [unit for unit in units if unit not in side]
        case = Case(deployment, f"one client loses {names}")
        yield case.links("one", "loses", *side).then().put().then().get("two").then().put("two")
        case = Case(deployment, f"one client reaches only {names}, and the other only the rest")
        case.links("one", "loses", *rest).links("two", "loses", *side).then().put().then().get("two").put("two")
        yield case.then().get("one").put().put("two")
        if rest and side[0] is units[0]:  # the other client must wait for the writer's locks
            case = Case(deployment, f"during a write, the links fall silent between {names} and the rest")
            case.put().then(DURING_PUT[1]).links("one", "silent", *rest).links("two", "silent", *side).put("two")
            yield case.then().put().put("two")


def restart(deployment: Deployment) -> Iterator[Case]:
    """The last writes begin while no server runs."""
    if deployment.mirrors and not deployment.local_disks:
        case = Case(deployment, "all servers restart together")
        case.disks("dies", *deployment.units).then(AFTER_PUT).probe().then(AFTER_PUT)
        yield case.disks("back", *deployment.units).then().get(case.other)


def power(deployment: Deployment) -> Iterator[Case]:
    """Local disks lose power only together with their client."""
    for delay in (AFTER_PUT, *DURING_PUT):
        case = Case(deployment, f"everything loses power {delay:g} s after a write begins").put(keys="z").then()
        case.put(keys="z").then(delay).disks("power", *deployment.units).restart_clients()
        yield case.then(AFTER_PUT).disks("back", *deployment.units).then().get(case.other).probe(case.other)
    for unit in deployment.units:
        if not unit.is_local:
            case = Case(deployment, f"{unit.name} loses power during a write").put(keys="z").then()
            case.put(keys="z").then(DURING_PUT[1]).disks("power", unit)
            yield case.then().disks("back", unit).then().get(case.other).probe(case.other)


class Situation(NamedTuple):
    title: str
    cases: Callable[[Deployment], Iterator[Case]]


SITUATIONS = {
    "healthy": Situation("nothing fails", healthy),
    "fails": Situation("one fails", fails),
    "silent": Situation("one falls silent", silent),
    "lost": Situation("one is lost for good", lost),
    "unhealed": Situation("one is lost before a heal", lost_unhealed),
    "in-turn": Situation("two fail in turn", in_turn),
    "boot-order": Situation("the stale one is first", boot_order),
    "partition": Situation("clients are partitioned", partition),
    "restart": Situation("all servers restart", restart),
    "power": Situation("power is lost", power),
}
