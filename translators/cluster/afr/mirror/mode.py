"""The mode of a mirror: whether it follows the strict protocol or the blame rules, and what follows from that.

A mirror without `strict-writes` uses the strongest rules that its spec and its bricks allow. The options stay as they
were written, so a derived value is never saved in a spec or compared between processes. All other modules read
`MirrorMode` instead. The numbered rules are those of `docs/design/modes.md`. This module does no I/O.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto

from attrs import evolve, frozen

from volgraph.graph import State, Translator, Xdata, children_first
from volgraph.graph.graph import sites_of, written_children
from volgraph.graph.linking.placement import Outlined
from volgraph.graph.status import SPEC, Code, Impact, Problem, Remedy
from volgraph.graph.translator import implementation_of
from volgraph.translators.storage.base import VOLUME_ID_KEY
from volgraph.translators.storage.changelog import COUNT_KEY
from volgraph.translators.storage.strict.mode import BrickKind, Mode, ModeMarker, ModeUser, kind_of, obstacle_in

from .options import AfrOptions
from .quorum import Quorum, quorum_of
from .superblock import decode, identities

LAGGARD_SECONDS = 2.0
"""The default `laggard-timeout` of a strict mirror over servers."""
GLUSTERFS_KEYS = ("trusted.glusterfs.dht", VOLUME_ID_KEY)
"""The xattrs by which the root of a brick shows that GlusterFS has used it."""
CONVERT = ("volgraph", "convert", SPEC)


class Choice(Enum):
    """What the spec says about the strict protocol."""

    CHOSEN = auto()
    """`strict-writes on`. Bricks that cannot follow it are refused."""
    REFUSED = auto()
    """`strict-writes off`: GlusterFS's form of the blame rules."""
    DERIVED = auto()
    """No option. The mirror is strict unless it has an `Obstacle`."""


class Reason(Enum):
    """Why a mirror cannot be strict."""

    GLUSTERD = auto()
    """`afr-pending-xattr` is set, as in the volumes that GlusterFS manages."""
    OPTION = auto()
    """Another option conflicts."""
    POOL = auto()
    LAYER = auto()
    """A replica has a translator that keeps state of its own, or is no brick."""
    INNER_MIRROR = auto()
    """A site cannot be flattened."""
    EXPORTED_SITE = auto()
    STORED = auto()
    """The bricks were used under the blame rules."""
    FILES = auto()
    """New bricks have files, which only the blame rules merge."""
    GLUSTERFS = auto()
    """Like `STORED` or `FILES`, and GlusterFS may still use the bricks."""
    FOREIGN = auto()
    """A server is GlusterFS's, or exports something other than a brick."""


@frozen
class Obstacle:
    reason: Reason
    subject: str = ""
    """The key of the option, or the name of the node."""


@frozen
class MirrorMode:
    """The rules that a mirror follows. It is replaced as a whole, and `is_strict` is final once it has been up."""

    choice: Choice
    obstacle: Obstacle | None
    """Set only if the choice is `DERIVED`."""
    is_strict: bool
    is_guarded: bool
    """Rule M6: whether the blame rules apply, and stale copies do not count towards the quorum of a change."""
    strict_reads: bool
    laggard_timeout: float
    quorum: Quorum
    has_tiebreaker: bool = False
    """Whether it is a strict pair, of which one replica may be allowed to serve alone."""
    needs_both: bool = False
    """Rule P9: whether it is a pair that does not fail over, although its spec has no `quorum-type`."""

    @property
    def may_fall_back(self) -> bool:
        """Whether the bricks may still select the blame rules, unless the mirror has been up."""
        return self.is_strict and self.choice is Choice.DERIVED


def choice_of(afr: AfrOptions) -> Choice:
    if afr.strict_writes is None:
        return Choice.DERIVED
    return Choice.CHOSEN if afr.strict_writes else Choice.REFUSED


def mode_of(afr: AfrOptions, obstacle: Obstacle | None, is_stacked: bool) -> MirrorMode:
    """Rule M2: derive the options that were left out. `is_stacked`: the mirror is a site, or a replica is a cluster."""
    choice, count = choice_of(afr), len(afr.children)
    obstacle = obstacle if choice is Choice.DERIVED else None
    if choice is not Choice.REFUSED and obstacle is None:
        over_servers = any(node.remote for node in children_first(afr))
        timeout = LAGGARD_SECONDS if over_servers else 0.0
        return MirrorMode(
            choice,
            obstacle,
            is_strict=True,
            is_guarded=False,
            strict_reads=True,
            laggard_timeout=timeout if afr.laggard_timeout is None else afr.laggard_timeout,
            quorum=Quorum(count, _majority_of(count)),
            has_tiebreaker=count == 2 and afr.quorum_type != "fixed",
        )
    return _blame_mode(afr, obstacle, is_stacked)


def _blame_mode(afr: AfrOptions, obstacle: Obstacle | None, is_stacked: bool) -> MirrorMode:
    """Rule P9: a flat pair under the blame rules needs both replicas, unless its spec sets a quorum."""
    choice, count = choice_of(afr), len(afr.children)
    may_guard = choice is Choice.DERIVED and afr.known_children and count > 1
    is_plain_pair = count == 2 and not afr.quorum_type
    needs_both = is_plain_pair and not is_stacked
    # Rule M7: nothing above a site can see that its only online replica is stale.
    kind = afr.quorum_type or ("auto" if may_guard or count > 2 else "none")
    quorum = Quorum(count, count) if needs_both else quorum_of(kind, afr.quorum_count, count)
    quorum = evolve(quorum, was_none=is_plain_pair and quorum.overlaps)
    # A pair that needs both has every acknowledged change on each, and the guard would stop it for one suspect copy.
    is_guarded = may_guard and quorum.overlaps and not needs_both
    return MirrorMode(
        choice,
        obstacle,
        is_strict=False,
        is_guarded=is_guarded,
        strict_reads=is_guarded if afr.strict_reads is None else afr.strict_reads,
        laggard_timeout=afr.laggard_timeout or 0.0,
        quorum=quorum,
        needs_both=needs_both,
    )


def _majority_of(count: int) -> int:
    return count // 2 + 1


def is_cluster(replica: Translator) -> bool:
    """Return whether a replica is a mirror or a pool, in this spec or behind a server that has described it."""
    while len(replica.below) == 1 and not replica.has_other_users:
        (replica,) = replica.below
    if (client := implementation_of(replica, Outlined)) is not None:
        return client.served_outline is not None and client.served_outline.is_cluster
    return len(replica.below) > 1 and not replica.has_other_users


# --- what the spec allows ---------------------------------------------------------------------------------------------


def option_conflicts(afr: AfrOptions, replicas: int) -> Iterator[tuple[str, str]]:
    """Yield the key of each option that a strict mirror of this many replicas cannot honour, with the reason."""
    has_arbiters = False
    with suppress(ValueError):  # an invalid option is reported separately
        has_arbiters = not afr.written_copies.everywhere
    majorities = _majority_of(replicas), _majority_of(len(written_children(afr)))
    has_other_count = afr.quorum_type == "fixed" and afr.quorum_count not in majorities
    lets_first_decide = afr.quorum_type == "auto" and replicas == 2
    for key, is_set, reason in (
        ("quorum-type", afr.quorum_type == "none", "always uses a majority"),
        ("quorum-type", lets_first_decide, "lets either replica of a pair serve alone"),
        ("quorum-count", has_other_count, "always uses a majority"),
        ("replicate", has_arbiters, "needs the data on every replica that votes"),
        ("arbiter-count", afr.arbiter_count, "needs the data on every replica that votes"),
        ("optimistic-change-log", afr.optimistic_change_log, "needs a dirty flag before every change"),
        ("favorite-child-policy", afr.favorite_child_policy, "has no split-brain to resolve"),
        ("ensure-durability", not afr.ensure_durability, "must sync a copy before it counts as current"),
        ("known-children", not afr.known_children, "must recognize a replaced disk"),
        ("afr-dirty-xattr", afr.dirty_key, "has a fixed dirty key"),
    ):
        if is_set:
            yield key, reason


def obstacle_of(afr: AfrOptions, replicas: Sequence[Translator]) -> Obstacle | None:
    """Rule M1: return the first thing in the spec that keeps a mirror of these replicas from being strict."""
    if afr.pending_names:
        return Obstacle(Reason.GLUSTERD)
    for node in filter(None, map(obstacle_in, replicas)):
        if isinstance(node, ModeUser):
            return Obstacle(Reason.INNER_MIRROR, node.name)
        return Obstacle(Reason.POOL if len(node.below) > 1 else Reason.LAYER, node.name)
    return next((Obstacle(Reason.OPTION, key) for key, _ in option_conflicts(afr, len(replicas))), None)


def may_be_flattened(site: AfrOptions) -> bool:
    """Rule M8: return whether an inner mirror asks for nothing that a strict mirror of all leaves lacks."""
    is_built_in = type(site).__module__.startswith("volgraph.")  # a subclass may change any fop
    if not is_built_in or not site.children or site.pending_names or choice_of(site) is Choice.REFUSED:
        return False
    conflicts = {key for key, _ in option_conflicts(site, len(site.children))}
    return not (conflicts - {"quorum-type"} if site.quorum_type == "auto" else conflicts)  # all leaves need a majority


# --- what the bricks allow --------------------------------------------------------------------------------------------


def obstacle_on(afr: AfrOptions, roots: Mapping[int, Xdata]) -> Obstacle | None:
    """Rules M4 and M9: return why the bricks overrule the spec, given the xattrs of the roots that have replied.

    One odd disk must not decide. A further root can withdraw the verdict, so wait for those that are about to reply.
    """
    markers = {child: ModeMarker.read(root) for child, root in roots.items()}
    of_sites = {child for child, root in roots.items() if _belongs_to_site(afr, root, markers[child])}
    marked = {child for child, marker in markers.items() if marker is not None} - of_sites
    foreign = {child for child in roots.keys() - marked if _is_foreign(afr.children[child])}
    # A new strict mirror stores its markers before its identities.
    used = {child for child in roots.keys() - marked if identities(roots[child]) or roots[child].get(COUNT_KEY)}
    against = foreign | used | of_sites
    count = len(afr.children)
    if marked:
        is_overruled = 2 * len(against) > count and not any(_is_successor(afr, roots[each], roots) for each in marked)
    else:  # rule M9: a stored tree has a quorum with fewer than half of its leaves
        is_overruled = 2 * len(against) >= count or bool(of_sites) or (bool(against) and len(roots) == count)
    if not is_overruled:
        return None
    if foreign:
        return Obstacle(Reason.FOREIGN, afr.children[min(foreign)].name)
    return shared_with_glusterfs(afr, roots) or Obstacle(Reason.STORED)


def shared_with_glusterfs(afr: Translator, roots: Mapping[int, Xdata]) -> Obstacle | None:
    """Return an obstacle if a root has signs of GlusterFS, whose clients would ignore the strict protocol."""
    shared = [child for child, root in roots.items() if any(key in root for key in GLUSTERFS_KEYS)]
    return Obstacle(Reason.GLUSTERFS, afr.children[min(shared)].name) if shared else None


def _is_successor(afr: AfrOptions, marked: Xdata, roots: Mapping[int, Xdata]) -> bool:
    """Return whether a strict root shows that the unmarked ones are backups from before their conversion."""
    marker = ModeMarker.read(marked)
    assert marker is not None
    own = decode(marker.mirror, marked)
    if marker.mode is not Mode.STRICT or own.identity is None:
        return False
    plain = [root for root in roots.values() if ModeMarker.read(root) is None]
    sites = {site.name for site in sites_of(afr)}
    in_sites = {identity.own for root in plain for name, identity in identities(root).items() if name in sites}
    if not in_sites.isdisjoint(own.identity.everyone):  # rule M10: only their conversion lists these UUIDs
        return True
    unmarked = [decode(marker.mirror, root) for root in plain]
    peers = [each for each in unmarked if each.identity is not None and each.identity.own in own.identity.everyone]
    return bool(peers) and all(sum(each.generations.values()) < sum(own.generations.values()) for each in peers)


def _is_foreign(replica: Translator) -> bool:
    return replica.state is State.UP and kind_of(replica) is BrickKind.OTHER


def _belongs_to_site(afr: AfrOptions, root: Xdata, marker: ModeMarker | None) -> bool:
    """Return whether a site has run as a mirror on this leaf, and no conversion to one mirror has marked it since."""
    sites = {site.name for site in sites_of(afr)}
    if not sites:
        return False
    if marker is None:
        return not sites.isdisjoint(identities(root))
    is_of_renamed_site = marker.mirror != afr.name and afr.name in identities(root)
    return marker.mirror in sites or is_of_renamed_site


# --- reporting weaker rules -------------------------------------------------------------------------------------------


def is_downgrade(mode: MirrorMode) -> bool:
    """Return whether a mirror has weaker rules than a new one would have, although its spec does not ask for them."""
    return mode.obstacle is not None and mode.obstacle.reason is not Reason.GLUSTERD


def weakness(name: str, obstacle: Obstacle | None, needs_both: bool = False) -> Problem:
    """Return why a mirror is not strict, with the remedy. Without an obstacle, its spec has `strict-writes off`."""
    because, *remedies = _explanation(obstacle)
    fact = f"{name} follows the blame rules instead of the strict protocol, because {because}"
    if needs_both:
        fact += ", so it needs both replicas"
    return Problem(Code.WEAKER_RULES, name, fact, (*remedies,), Impact.NOTICE)


def ways_to_fail_over(mode: MirrorMode) -> Sequence[Remedy]:
    """Rule P9: return the remedies for a pair that `needs_both` replicas, the safe one first."""
    price = "at the risk of stale reads and split-brain"
    if mode.obstacle is not None and mode.obstacle.reason is Reason.GLUSTERD:
        first = "to let the first brick serve alone, set quorum-type auto (in GlusterFS, cluster.quorum-type)"
        return Remedy(first), Remedy(f"to let either serve alone, {price}, set it to none")
    _, *remedies = _explanation(mode.obstacle)
    strict = [Remedy(f"once both are online, {each.purpose}", CONVERT) if each.argv else each for each in remedies]
    return *strict, Remedy(f"or, to let either replica serve alone {price}, add `option quorum-type none` to {SPEC}")


def _explanation(obstacle: Obstacle | None) -> tuple[str, *tuple[Remedy, ...]]:
    def convert(first: str) -> Remedy:
        return Remedy(f"to make it strict, {first}stop all clients; then", CONVERT)

    if obstacle is None:
        return "it has option strict-writes off", convert("remove that option, and ")
    subject = obstacle.subject
    match obstacle.reason:
        case Reason.GLUSTERD:
            return "it has option afr-pending-xattr, as a volume of GlusterFS does", Remedy("copy it to a new volume")
        case Reason.OPTION:
            return f"it has option {subject}", convert("remove that option, and ")
        case Reason.POOL:
            return f"its replica {subject} is a pool", Remedy("in a new volume, put the pool above the mirrors")
        case Reason.LAYER:
            return f"{subject} is not a brick", Remedy("in a new volume, use bricks, and put other translators above")
        case Reason.INNER_MIRROR:
            simplify = f"leave no option on {subject} and no translator between the mirrors, and "
            return f"{subject} runs as a mirror of its own", convert(simplify)
        case Reason.EXPORTED_SITE:
            return f"its site {subject} is also exported", convert("remove that export, and ")
        case Reason.STORED:
            return "its bricks were stored under them", convert("")
        case Reason.FILES:
            return "its bricks already had files", convert("")
        case Reason.GLUSTERFS:
            insist = "only if GlusterFS will never use the bricks again, add `option strict-writes on`, and "
            return f"GlusterFS has used the brick of {subject}", convert(insist)
        case Reason.FOREIGN:
            serve = "serve each leaf as a volgraph brick, list the leaves in this spec, and "
            return f"the server of {subject} exports no volgraph brick", convert(serve)
