"""What follows from the options of afr and its children: the mode, the flattening of a tree, problems and warnings."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property

import attrs

from volgraph.graph import Translator, children_first
from volgraph.graph.admin import Remote, find
from volgraph.graph.graph import sites_of, written_children
from volgraph.graph.healing import RULE_FORMS
from volgraph.graph.linking.registry import USE_GLUSTERFS
from volgraph.graph.options import options_of
from volgraph.graph.status import Problem, one_line
from volgraph.graph.status.problems import ExplainsRules
from volgraph.translators.common.cluster import pattern_warning
from volgraph.translators.storage.strict.mode import ModeUser, obstacle_in

from .changelog import is_ambiguous_name
from .mode import (
    Choice,
    MirrorMode,
    Obstacle,
    Reason,
    choice_of,
    is_cluster,
    is_downgrade,
    may_be_flattened,
    mode_of,
    obstacle_of,
    option_conflicts,
    weakness,
)
from .options import AfrOptions, ReplicaCounts, loses_journal, no_journal_warning
from .policy import Policy
from .quorum import risks_of

SERVER_EACH = "give each replica its own server, or a different volume of this server"
ONE_MIRROR = "list all leaves in one strict mirror"
IMPLIED = frozenset(("strict-writes", "strict-reads", "replicate", "quorum-type", "quorum-count"))
"""The options of a flattened site that every strict mirror fulfils."""


def _nearest_mirrors(node: Translator) -> list[AfrSettings]:
    """Return the mirrors at or below a node that have no other between it and them."""
    if isinstance(node, AfrSettings) and len(node.children) > 1:
        return [node]
    return [mirror for child in node.below for mirror in _nearest_mirrors(child)]


def _leaves_of(child: Translator) -> Iterator[Translator]:
    """Rule M8: yield the replicas that a child contributes to a strict mirror, at any depth."""
    todo, seen = [child], set[Translator]()
    while todo:
        node = todo.pop()
        if isinstance(node, AfrSettings) and node not in seen and may_be_flattened(node):
            seen.add(node)
            todo += reversed(node.children)
        else:
            yield node


@attrs.define(eq=False, repr=False, slots=False)  # see `AfrOptions`
class AfrSettings(AfrOptions, ModeUser, ExplainsRules):
    """The options of `Afr`, and the `mode` that follows from them."""

    _is_stacked: bool = attrs.field(init=False, default=False)
    """Whether the mirror is known to be a site, or to have a cluster as a replica."""
    _is_flattened: bool = attrs.field(init=False, default=False)
    """Whether it is a site that the mirror above has replaced with its leaves, at least until a fallback."""
    mode: MirrorMode = attrs.field(init=False, default=attrs.Factory(lambda afr: afr._propose(), takes_self=True))
    """It comes last, because it depends on all options."""

    # --- the mode ----------------------------------------------------------------------------------------------------

    def _propose(self) -> MirrorMode:
        """Return the strongest mode that the spec allows. If that is strict, replace the sites with their leaves."""
        written = self.children
        leaves = tuple(leaf for child in written for leaf in _leaves_of(child))
        if len(set(leaves)) < len(leaves):  # the check of the graph names the sites that share one
            leaves = written
        obstacle = obstacle_of(self, leaves)
        if leaves != written and obstacle is None and choice_of(self) is not Choice.REFUSED:
            self.children, self._sites = leaves, written
            for site in sites_of(self):
                if isinstance(site, AfrSettings):
                    site._is_flattened = True
        if len(written) > 1:
            for node in [node for child in written for node in children_first(child)] + sites_of(self):
                if isinstance(node, AfrSettings):
                    node._note_stacked()
        self._is_stacked = any(map(is_cluster, written))
        return mode_of(self, obstacle, self._is_stacked)

    def _note_stacked(self) -> None:
        if not self._is_stacked:
            self._is_stacked = True
            self.mode = mode_of(self, self.mode.obstacle, is_stacked=True)

    def _use_blame_rules(self, obstacle: Obstacle) -> None:
        """Give up the strict protocol, and run the sites as mirrors. This mirror must not have been up."""
        self.children, self._sites = written_children(self), ()
        vars(self).pop("wanted_copies", None)
        self.mode = mode_of(self, obstacle, self._is_stacked)

    def keep_sites(self, exports: Collection[Translator]) -> None:
        if site := next((site for site in sites_of(self) if site in exports), None):
            self._use_blame_rules(Obstacle(Reason.EXPORTED_SITE, site.name))
            for child in self.children:
                if isinstance(child, AfrSettings):
                    child.keep_sites(exports)

    @property
    def is_strict(self) -> bool:
        """Whether the mirror follows the strict protocol. Until it has been up, its bricks may still change that."""
        return self.mode.is_strict

    def can_follow(self, is_strict: bool) -> bool:
        return is_strict == self.is_strict or self.mode.may_fall_back

    def weaker_rules(self) -> Problem | None:
        return None if self.is_strict else weakness(self.name, self.mode.obstacle, self.mode.needs_both)

    def downgrade(self) -> Problem | None:
        """Return `weaker_rules` if the spec does not ask for them, unless the mirror above reports the whole tree."""
        is_reported = any(isinstance(each, AfrSettings) and is_downgrade(each.mode) for each in self.parents)
        is_reported |= self._is_flattened
        return self.weaker_rules() if is_downgrade(self.mode) and not is_reported else None

    @property
    def preferred_name(self) -> str:
        """The replica that `read-subvolume` names. A flattened site stands for its first leaf."""
        named = [site for site in sites_of(self) if site.name == self.read_subvolume]
        return next(_leaves_of(named[0])).name if named else self.read_subvolume

    # --- validation --------------------------------------------------------------------------------------------------

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        """Return (option, problem, hint) for each option that does not fit the children."""
        found: list[tuple[str | None, str, str]] = []
        count, names = len(self.children), [child.name for child in written_children(self)]
        if self.quorum_type == "fixed" and self.quorum_count > count:
            found.append(
                ("quorum-count", f"a quorum of {self.quorum_count} needs more than {count} children", f"1 to {count}")
            )
        if self.pending_names and len(self.pending_names) != count:
            found.append(("afr-pending-xattr", f"needs {count} names, one per child", f"write {','.join(names)}"))
        if self.read_subvolume and self.read_subvolume not in names:
            found.append(("read-subvolume", f"'{self.read_subvolume}' is not a child", f"one of {', '.join(names)}"))
        try:
            Policy.parse(self.favorite_child_policy, names)
        except OSError:
            found.append(
                (
                    "favorite-child-policy",
                    f"'{self.favorite_child_policy}' does not choose a version",
                    f"write {RULE_FORMS}",
                )
            )
        found += self._arbiter_problems()
        found += [
            (None, f"{one} and {other} are the same replica: {export}", SERVER_EACH)
            for one, other, export in self._twins()
        ]
        if self.thin_arbiter:
            found.append(("thin-arbiter", f"'{self.thin_arbiter}' is a thin arbiter: not supported", USE_GLUSTERFS))
        if self.is_strict:
            found += self._strict_problems()
        return found

    def _strict_problems(self) -> Iterator[tuple[str | None, str, str]]:
        """Yield what `strict-writes on` cannot work with: children and other options."""
        leaves = [leaf for child in self.children for leaf in _leaves_of(child)]
        # A spec that is valid otherwise may still have sites, if one is exported or `afr-pending-xattr` names them.
        is_flat_otherwise = not any(map(obstacle_in, leaves)) and not any(option_conflicts(self, len(leaves)))
        for node in filter(None, map(obstacle_in, self.children if is_flat_otherwise else leaves)):
            problem = f"strict-writes needs the terms that bricks store, and '{node.name}' is a {node.type_name}"
            hint = f"use local or served bricks, and put other translators above {self.name}"
            yield "strict-writes", problem, ONE_MIRROR if isinstance(node, AfrSettings) else hint
        for key, reason in option_conflicts(self, len(leaves)):
            yield key, f"conflicts with strict-writes, which {reason}", f"remove option {key}"

    def _arbiter_problems(self) -> Iterator[tuple[str | None, str, str]]:
        """Yield the problems with the arbiter options, `arbiter-count` and `replicate`."""
        count = len(written_children(self))
        foreign = bool(self.pending_names) or not self.known_children
        if self.arbiter_count and count < 3:
            yield "arbiter-count", f"an arbiter needs at least 3 children, and there are {count}", "write 0"
        elif self.arbiter_count and not foreign:
            yield (
                "arbiter-count",
                f"'{self.children[-1].name}' can be an arbiter only in a GlusterFS volume: if the children were"
                " reordered, empty files would be read",
                f"set replicate to *:{count - 1} instead",
            )
        try:
            wanted = ReplicaCounts.parse(self.replicate, count)
        except ValueError as error:
            yield "replicate", str(error), f"write *.pdf:{count},*:{max(1, count - 1)}, or leave it out"
            return
        if wanted.everywhere:
            return
        if self.arbiter_count:
            yield "replicate", "the last child is already an arbiter and holds no data", f"*:{count}"
        elif foreign:
            yield (
                "replicate",
                "GlusterFS's healer manages this volume and would copy all data to every replica",
                f"*:{count}",
            )

    @cached_property
    def wanted_copies(self) -> ReplicaCounts:
        return ReplicaCounts((), len(self.children)) if self._sites else self.written_copies

    def _twins(self) -> Iterator[tuple[str, str, str]]:
        """Yield the pairs of clients below different children that connect to the same volume of one server."""
        seen: dict[tuple[str, str], tuple[Translator, Translator]] = {}
        for child in self.children:
            for node in children_first(child):
                if (export := node.served_volume) is not None:
                    other, client = seen.setdefault(export, (child, node))
                    if other is not child and client is not node:
                        server, volume = export
                        yield client.name, node.name, f"both reach {volume} of {server}"

    def warnings(self) -> Sequence[str]:
        if len(self.children) == 1:
            return ["nothing is mirrored, because it has only one replica: add a second volume to its subvolumes"]
        # All processes on a host see the same local disks, so only remote replicas can be partitioned.
        found = risks_of(self.mode.quorum) if any(node.remote for node in children_first(self)) else []
        found += [*self._site_warnings(), *self._site_options()] if self.is_strict else self._nesting_warnings()
        if (downgrade := self.downgrade()) is not None:
            found.append(one_line(downgrade.message.replace(self.name, "it", 1), downgrade.remedies))
        found += [no_journal_warning(child.name) for child in self.children if loses_journal(child)]
        for name in self.pending_names or [child.name for child in self.children]:
            if is_ambiguous_name(name):
                found.append(f"the replica name '{name}' ends like a key of afr: choose another name for a new mirror")
        with suppress(ValueError):  # `problems` reports an invalid option
            found += filter(None, (pattern_warning(pattern) for pattern, _ in self.wanted_copies.rules))
            if self.wanted_copies.of(b"") == 1:  # the empty name matches only `*`
                found.append("option replicate gives most files only one copy, so they are lost if its disk fails")
        return found

    def _site_warnings(self) -> Iterator[str]:
        """Yield a warning for each server without which a strict mirror has no majority."""
        sites, count = defaultdict[str, list[str]](list), len(self.children)
        for child in self.children:
            if (remote := find(child, Remote)) is not None:
                sites[remote.server.lower()].append(child.name)
        for server, names in sites.items():
            if len(names) > 1 and count - len(names) < self.mode.quorum.count:
                yield (
                    f"the loss of one site would end the majority: {len(names)} of {count} replicas"
                    f" ({', '.join(names)}) are reached through {server}; keep fewer than half of them at each site"
                )

    def _site_options(self) -> Iterator[str]:
        """Yield a warning for each option of a flattened site that asks for something else than this mirror does."""
        for site in sites_of(self):
            for declared in options_of(type(site)):
                value = getattr(site, declared.field)
                is_implied = declared.key in IMPLIED and value is not False
                if not is_implied and value not in (declared.default, getattr(self, declared.field)):
                    yield (
                        f"option '{declared.key}' of its site {site.name} has no effect on new or converted bricks,"
                        " which form one strict mirror"
                    )

    def _nesting_warnings(self) -> Iterator[str]:
        below = [mirror for child in self.children for mirror in _nearest_mirrors(child)]
        names = ", ".join(mirror.name for mirror in below if mirror.is_strict)
        if names and not self.mode.is_guarded:
            yield (
                f"it lacks the guarantees of the strict mirrors below it ({names}), and can read stale data or lose"
                f" writes; in a new volume, {ONE_MIRROR}"
            )
