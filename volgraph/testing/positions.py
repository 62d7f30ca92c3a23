"""The stacks in which the kit places a translator: in a mirror, behind a server, and above and below other types."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any, NamedTuple

import attrs

from volgraph.graph import Capability, Translator, all_capabilities, children_first, misplaced_nodes
from volgraph.graph.extras import install_hint
from volgraph.graph.graph import sites_of, written_children
from volgraph.restart import rebuilt
from volgraph.translators import Afr, Cipher, Follow, Memory, Trash, Unify

from ._common import Brick, made_by, stack_of
from .simulation.cluster import to_brick
from .sweeps.injection import FaultInjector

REPLICAS = ("a", "b")
STRICT_REPLICAS = (*REPLICAS, "c")


@attrs.define(eq=False)
class Link(FaultInjector):
    """The connection to a brick. It is below the translator, which therefore has to pass outages on."""

    replica: str = attrs.field(default="", kw_only=True)


@attrs.frozen
class Subject:
    """The translator under test, or only a brick if there is no `factory`."""

    factory: Callable[[Any], Translator] | None
    brick: Brick
    children: int | None = None
    """For a cluster: the length of the list that `factory` takes."""
    allowed_errors: frozenset[int] = frozenset()
    key_file: str = ""
    """For the stacks with a cipher."""
    own_paths: frozenset[str] = frozenset()
    """The entries that the translator keeps in the root."""

    def over(self, below: Brick) -> Translator:
        """Build the translator, with a call of `below` for each child."""
        __tracebackhide__ = True
        return self.with_first(below, stack_of(None, below))

    def with_first(self, below: Brick, first: Translator) -> Translator:
        """Like `over`, with a given first child."""
        __tracebackhide__ = True
        if self.factory is None or self.children is None:
            return stack_of(self.factory, lambda: first)
        others = [rebuilt(below(), f"-{number}") for number in range(2, self.children + 1)]
        return made_by(self.factory, [first, *others])

    def alone(self) -> Translator:
        return self.over(self.brick)

    def link(self, replica: str = "") -> Translator:
        return Link("test-link", [stack_of(None, self.brick)], replica=replica)


class Layout(NamedTuple):
    """The stack of each client, and of each server by its host name."""

    clients: Sequence[Translator]
    servers: Mapping[str, Translator] = {}

    @property
    def links(self) -> list[Link]:
        tops = (*self.clients, *self.servers.values())
        return [node for top in tops for node in children_first(top) if isinstance(node, Link)]

    def restarted(self, replaced: Mapping[Translator, Translator]) -> Layout:
        again = partial(rebuilt, replaced=replaced)
        return Layout([*map(again, self.clients)], {host: again(top) for host, top in self.servers.items()})


# --- building each stack ----------------------------------------------------------------------------------------------


def _mirror_of(replicas: Sequence[Translator]) -> Translator:
    """Return a pair under the blame rules, which serves from either replica, or a strict mirror of more.

    The choice is explicit, so that the translator under test cannot change the rules of its position.
    """
    if len(replicas) > len(REPLICAS):
        return Afr("test-mirror", replicas, strict_writes=True)
    return Afr("test-mirror", replicas, strict_writes=False, quorum_type="none")


def _mirror(subject: Subject, names: Sequence[str], translated: Sequence[str] = ()) -> Translator:
    """Return a mirror with the translator on the replicas in `translated`."""

    def replica(name: str) -> Translator:
        link = partial(subject.link, name)
        return rebuilt(subject.over(link) if name in translated else link(), f"-{name}")

    return _mirror_of([*map(replica, names)])


def _leg(names: Sequence[str], subject: Subject) -> Translator:
    """A translator that refuses changes goes on all replicas. On one, each refusal would leave that replica stale."""
    return _mirror(subject, names, names if subject.allowed_errors else ["b"])


def _served_replicas(names: Sequence[str], subject: Subject) -> Layout:
    servers = {top.name: top for top in map(rebuilt, written_children(_mirror(subject, names, names)))}
    return Layout([_mirror_of([*map(to_brick, servers)])], servers)


def _two_clients(subject: Subject) -> Layout:
    """Each client has its own instance of the translator. They share the bricks, through servers."""
    servers: dict[str, Translator] = {}

    def served() -> Translator:
        brick = rebuilt(subject.brick(), f"-served{len(servers)}")
        servers[brick.name] = brick
        return to_brick(brick.name)

    first = subject.over(served)
    return Layout([first, rebuilt(first)], servers)


def _pool(below: Brick) -> Translator:
    disks = [rebuilt(below(), f"-{disk}") for disk in "xy"]
    return Unify("test-pool", disks, namespace=Memory("test-namespace"))


def _cipher(subject: Subject, below: Brick) -> Translator:
    return Cipher("test-cipher", [below()], key_file=subject.key_file)


def _trash(below: Brick) -> Translator:
    return Trash("test-trash", [below()])


def _follower(below: Brick) -> Translator:
    return Follow("test-follower", [below()], target=Memory("test-target"))


# --- the positions ----------------------------------------------------------------------------------------------------


class Position(NamedTuple):
    description: str
    stack: Callable[[Subject], Translator]
    """Builds the stack in one process."""
    distributed: Callable[[Subject], Layout] | None = None
    """Builds the same stack with servers in it, if that is the one to test."""

    def layout(self, subject: Subject) -> Layout:
        __tracebackhide__ = True
        return self.distributed(subject) if self.distributed else Layout([self.stack(subject)])


def _in_mirror(suffix: str, mirror: str, names: Sequence[str]) -> dict[str, Position]:
    return {
        f"leg{suffix}": Position(f"as replica b of {mirror}", partial(_leg, names)),
        f"above{suffix}": Position(f"above {mirror}", lambda s: s.over(lambda: _mirror(s, names))),
        f"served{suffix}": Position(
            f"in the servers of {mirror}", lambda s: _mirror(s, names, names), partial(_served_replicas, names)
        ),
    }


STRICT = "-strict"
"""The suffix of a position's counterpart in a strict mirror."""
POSITIONS = {
    "two-clients": Position("in use by two clients, which take turns", Subject.alone, _two_clients),
    **_in_mirror("", "a mirror of a and b", REPLICAS),
    **_in_mirror(STRICT, "a strict mirror of a, b and c", STRICT_REPLICAS),
    "above-itself": Position("above itself", lambda s: s.over(lambda: rebuilt(s.alone(), "-lower"))),
    "above-pool": Position("above a pool", lambda s: s.over(lambda: _pool(s.brick))),
    "below-pool": Position("on each disk of a pool", lambda s: _pool(s.alone)),
    "above-cipher": Position("above a cipher", lambda s: s.over(lambda: _cipher(s, s.brick))),
    "below-cipher": Position("below a cipher", lambda s: _cipher(s, s.alone)),
    "above-trash": Position("above a trash", lambda s: s.over(lambda: _trash(s.brick))),
    "below-trash": Position("below a trash", lambda s: _trash(s.alone)),
    "above-follower": Position("above a follower", lambda s: s.over(lambda: _follower(s.link))),
    "below-follower": Position("below a follower", lambda s: _follower(lambda: s.over(s.link))),
}
AS_REPLICA = ("leg", "served", "leg-strict", "served-strict")
IN_MIRROR = (*AS_REPLICA, "above", "above-strict")
WITH_TRASH = ("above-trash", "below-trash")
WITH_FOLLOWER = ("above-follower", "below-follower")
WITH_CIPHER = ("above-cipher", "below-cipher")


def obstacles(subject: Subject, position: str) -> Iterator[str]:
    """Yield the reasons why a position cannot be tested. Apart from a missing package, these are declarations."""
    if position in WITH_CIPHER and find_spec("cryptography") is None:
        yield f"a cipher needs the package cryptography; {install_hint('cryptography')}"
        return
    top = POSITIONS[position].stack(subject)
    yield from (problem.message for problem in misplaced_nodes(top))
    if position in AS_REPLICA and sites_of(top):
        yield "a strict mirror flattens the mirror under test, which therefore would not run"
    offered = all_capabilities(children_first(top))
    for node in offered:
        needs = node.needs | {Capability.JOURNAL} if node is top and position in AS_REPLICA else node.needs
        for child in node.children:
            if lacking := sorted(each.name for each in needs - offered[child]):
                yield f"{node.name} needs {', '.join(lacking)}, which {child.name} lacks"
