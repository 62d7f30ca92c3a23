"""The placement rule: a node is misplaced if a node above it breaks its assumptions or reserves one of its names.

`needs` and `loses` of `Translator` concern the nodes below, and a graph that violates them is refused. A misplaced node
is only reported, because its volume may already hold files that no other order of the nodes can read.

The rule works on an `Outline`, which is plain data, so it also covers the nodes behind servers.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from enum import StrEnum

import attrs
from attrs import frozen

from ..admin import Healable
from ..graph import children_first
from ..plugins.class_checks import warn_of_ignored_hook
from ..status import SPEC, Code, Problem, Remedy
from ..status.text import prose_list
from ..translator import Translator, implementation_of

# --- declarations -----------------------------------------------------------------------------------------------------


class Assumption(StrEnum):
    """What a node may assume of all nodes above it."""

    WHOLE_VOLUME = "whole-volume"
    """The node sees every file, and is the only one that stores it. Every cluster breaks this."""
    NO_MIRROR = "no-mirror"
    """The node is not part of a replica. Every mirror breaks this."""
    WHOLE_FILES = "whole-files"
    """A file can be copied: it is complete without its gfid, its `trusted.` xattrs and other files."""
    PLAINTEXT = "plaintext"
    """File contents are not encrypted."""


_NEEDS = {
    Assumption.WHOLE_VOLUME: "must see the whole volume",
    Assumption.NO_MIRROR: "cannot be part of a replica",
    Assumption.WHOLE_FILES: "must see whole files",
    Assumption.PLAINTEXT: "must see unencrypted contents",
}


def _assumptions(given: Iterable[Assumption]) -> frozenset[Assumption]:
    return frozenset(map(Assumption, _names(given)))


def _names(given: Iterable[str]) -> frozenset[str]:
    return frozenset([given] if isinstance(given, str) else given)


@attrs.frozen(kw_only=True)
class Placement:
    """Where a node works, and what works below it. The default is a node that fits anywhere."""

    assumes: frozenset[Assumption] = attrs.field(default=frozenset(), converter=_assumptions)
    """What the node needs of all nodes above it."""
    breaks: frozenset[Assumption] = attrs.field(default=frozenset(), converter=_assumptions)
    """What no longer holds for the nodes below it."""
    reserves: frozenset[str] = attrs.field(default=frozenset(), converter=_names)
    """The fixed paths and xattr names that it keeps for itself. They are compared as text."""
    movable: bool = False
    """True if the volume's files are stored alike wherever the node is, so that editing the spec can move it."""
    transforms: bool = False
    """True if the node stores contents or names in a form that only it can read. A reload then keeps it in place.

    This is implied for a `BlockTransform`, and for a node that breaks `PLAINTEXT` or `WHOLE_FILES`.
    """


class Placed(ABC):
    """A node that does not work everywhere, or below which not everything works."""

    @abstractmethod
    def placement(self) -> Placement:
        """Return the node's declarations. They may depend on its options and children. This needs no start."""


def placement_of(node: Translator) -> Placement:
    """Return what a node declares, with what it breaks by being a cluster or a mirror."""
    placed = implementation_of(node, Placed)
    if placed is None and isinstance(meant := getattr(type(node), "placement", None), Placement | property):
        warn_of_ignored_hook(type(node), "placement", meant, "make it a method and inherit from Placed")
    declared = Placement() if placed is None else placed.placement()
    if len(node.below) < 2 or node.listens:
        return declared
    breaks = {*declared.breaks, Assumption.WHOLE_VOLUME}
    if getattr(implementation_of(node, Healable) or node, "is_mirror", len(node.children) > 1):
        breaks.add(Assumption.NO_MIRROR)
    return attrs.evolve(declared, breaks=breaks)


# --- the rule ---------------------------------------------------------------------------------------------------------


@frozen(eq=False)
class Outline:
    """The declarations of a node and of everything below it."""

    name: str
    placement: Placement
    below: tuple[Outline, ...] = ()
    behind: Outline | None = None
    """For a client: the served volume, if the server has described it."""

    @property
    def is_cluster(self) -> bool:
        """Whether the stack leads to several volumes, as a mirror or a pool does."""
        outline: Outline | None = self
        while outline is not None and len(outline.below) < 2:
            outline = outline.below[0] if outline.below else outline.behind
        return outline is not None


class Outlined(ABC):
    """A client whose server describes the volume that it serves."""

    @property
    @abstractmethod
    def served_outline(self) -> Outline | None:
        """The outline that the server sent when the node attached, if any."""


def outline_of(top: Translator) -> Outline:
    """Return the outline of a stack, without I/O. It omits the nodes that glusterd chooses."""
    made = dict[Translator, Outline]()
    for node in children_first(top):
        below = () if node.has_other_users else tuple(made[child] for child in node.below)
        remote = implementation_of(node, Outlined)
        made[node] = Outline(node.name, placement_of(node), below, None if remote is None else remote.served_outline)
    return made[top]


def misplaced_nodes(top: Translator) -> list[Problem]:
    """Return a problem for each misplaced node of a stack, including those behind the servers that it is attached to.

    The stack need not be open. The remedy of each problem gives the order that works.
    """
    return misplacements(outline_of(top))


@frozen
class _Position:
    """A node, and what the rule needs to know of one path from the top to it."""

    node: Outline
    constraints: tuple[Outline, ...] = ()
    """The nodes above that break or reserve something, from the top down."""
    is_member: bool = False
    """Its parent is a cluster, which knows it by its name."""
    client: str = ""
    """The nearest client above it."""

    @property
    def title(self) -> str:
        return f"{self.node.name} (at the server of {self.client})" if self.client else self.node.name


def misplacements(top: Outline) -> list[Problem]:
    """Apply the placement rule to an outline."""
    problems = (check(position) for position in _positions(top) for check in (_broken_assumptions, _clashing_names))
    return list(dict.fromkeys(filter(None, problems)))


def fits_anywhere(top: Outline) -> bool:
    """Return whether no node of an outline assumes or reserves anything."""
    return not any(each.node.placement.assumes or each.node.placement.reserves for each in _positions(top))


def _positions(top: Outline) -> Iterator[_Position]:
    """Yield each node, top down. One with several parents is repeated only for a path with a new constraint."""
    positions, seen = [_Position(top)], dict[Outline, set[Outline]]()
    for position in positions:  # the list grows during iteration
        node, constraints = position.node, position.constraints
        if node in seen and seen[node].issuperset(constraints):
            continue
        seen.setdefault(node, set()).update(constraints)
        yield position
        if node.placement.breaks or node.placement.reserves:
            constraints += (node,)
        positions += [_Position(child, constraints, len(node.below) > 1, position.client) for child in node.below]
        if node.behind is not None:
            positions.append(_Position(node.behind, constraints, client=node.name))


def _broken_assumptions(position: _Position) -> Problem | None:
    name, placement = position.node.name, position.node.placement
    breakers = [each for each in position.constraints if each.placement.breaks & placement.assumes]
    if not breakers:
        return None
    broken = {assumption for each in breakers for assumption in each.placement.breaks & placement.assumes}
    needs = prose_list(_NEEDS[each] for each in Assumption if each in broken)
    above = prose_list(each.name for each in breakers)
    remedy = _move(position, breakers[0], above) if placement.movable else _new_volume(f"{name} above {above}")
    return Problem(Code.MISPLACED, name, f"{position.title} {needs}, but is below {above}", (remedy,))


def _clashing_names(position: _Position) -> Problem | None:
    name = position.node.name
    for above in position.constraints:
        if names := above.placement.reserves & position.node.placement.reserves:
            message = f"{position.title} is below {above.name}, and both reserve {', '.join(sorted(names))}"
            return Problem(Code.MISPLACED, name, message, (_new_volume(f"only one of {above.name} and {name}"),))
    return None


def _move(position: _Position, topmost: Outline, above: str) -> Remedy:
    name = position.node.name
    steps = f"move {name} above {above}"
    if position.is_member:
        steps += f" under a new name, and rename the volume in its place to {name}"
    passed = position.constraints[position.constraints.index(topmost) :]
    if any(Assumption.PLAINTEXT in each.placement.breaks for each in passed):
        steps += "; it then sees unencrypted contents, so first give it a key if it stores them"
    return Remedy(steps)


def _new_volume(layout: str) -> Remedy:
    purpose = f"create a new volume on empty bricks with {layout}, which is stored differently; to copy the files there"
    return Remedy(purpose, ("volgraph", "cp", "-r", f"{SPEC}:/.", "NEW_SPEC:/"))
