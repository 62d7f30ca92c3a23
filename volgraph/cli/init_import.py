"""Import of an existing volume: reconstructing its spec from the labels on its bricks.

A brick's root has one `Label` for each cluster above it. Nothing here writes to a brick. Which replica is current is
left to the clusters, which decide as they would have with the lost spec.
"""

import errno
import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import count

import attrs
from attrs import define, field

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Graph, Loc, Translator, Xdata, host
from volgraph.graph.admin import STATE_DIRECTORY
from volgraph.graph.errors import ABSENT, DAMAGED, UNUSABLE
from volgraph.graph.helpers import NO_FILES, entries_of
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.translators import Posix
from volgraph.translators.cluster.afr import blamed_replicas, mirror_labels
from volgraph.translators.common.cluster import NAMESPACE_ID, Label
from volgraph.translators.common.disk_list import pool_labels
from volgraph.translators.storage.changelog import AFR_PREFIX, ARBITER_MARKER

from ..admin.dry_run import as_dry_run
from ..opening import graph_of, started
from .init_specs import IDLE, NAMESPACE_SUFFIX, Member, Specs

log = get_logger()

# --- reading bricks ---------------------------------------------------------------------------------------------------

CIPHER_FILE, CIPHER_KEY = b".volgraph-cipher", "trusted.volgraph-cipher"
SHARD_DIRECTORY, SHARD_KEY = b".shard", "trusted.glusterfs.shard.block-size"
TRASH_DIRECTORY = b".trashcan"
OFFSITE_KEY = "trusted.volgraph.follow.id"
GLUSTERFS_KEYS = ("trusted.glusterfs.dht", "trusted.glusterfs.volume-id")
SAMPLED_MAX = 200
"""How many objects in the root, and how many below it, are examined for traces of shards and arbiters."""
ALL_XATTRS = Call(xdata={"list-xattr": 1})


@define(eq=False)
class Brick:
    """What a member shows of the volume that used it."""

    member: Member
    xattrs: Mapping[str, bytes]
    """Those of the root."""
    labels: Mapping[str, Label]
    """By the name of the cluster."""
    names: Collection[bytes] = ()
    """The entries of the root."""
    directories: set[Gfid] = field(factory=set)
    """Those among the sampled objects."""
    shard_bytes: int = 0
    has_arbiters: bool = False
    blamed: Collection[str] = ()
    """The replicas that it blames. This is read only if its label has no names, as with the first release."""

    @property
    def cipher(self) -> bytes:
        """A value that the bricks below one cipher share, or b"" for plain text."""
        return self.xattrs.get(CIPHER_KEY) or (CIPHER_FILE if CIPHER_FILE in self.names else b"")

    def common_clusters(self, other: Brick) -> set[str]:
        return {name for name in self.labels.keys() & other.labels if self.labels[name].is_related(other.labels[name])}


def labels_in(xattrs: Mapping[str, bytes]) -> dict[str, Label]:
    return {**mirror_labels(xattrs), **pool_labels(xattrs)}


NO_LABELS = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.EPERM, errno.EOPNOTSUPP, errno.ENODATA)
"""The errors for a directory that has no xattrs, or that the checks of a new member will refuse."""
BAD_OBJECT = (*ABSENT, errno.ENODATA, errno.EIO, errno.EROFS, *DAMAGED, *filter(None, UNUSABLE))
"""The errors that concern one object, so that others are sampled instead. EROFS: it needs a repair, as on a clone."""


async def read_bricks(members: Sequence[Member], wait: float) -> list[Brick]:
    """Return the members on this machine that are bricks."""
    bricks = []
    for member in (each for each in members if each.is_here):
        if os.path.isdir(os.path.join(member.directory, STATE_DIRECTORY)):
            graph = as_dry_run(graph_of(Posix(member.name, directory=member.directory)))
            async with started(graph, wait, brief=True) as running:
                bricks.append(await _read_brick(member, running.top))
            continue
        with ignoring(log, *NO_LABELS):  # a pool knows its disk by the xattrs alone
            xattrs = {key: os.getxattr(member.directory, key) for key in os.listxattr(member.directory)}
            if pool_labels(xattrs):
                bricks.append(Brick(member, xattrs, labels_in(xattrs), os.listdir(host.fsencode(member.directory))))
    return bricks


async def peek_root(name: str, directory: str) -> Xdata:
    """Return the xattrs of a brick's root. Only a sidecar needs a dry run, which raises EBUSY if it is in use."""
    if not os.path.isdir(os.path.join(directory, STATE_DIRECTORY)):
        return {}
    with best_effort(log):  # the file system may have no xattrs
        xattrs = {key: os.getxattr(directory, key) for key in os.listxattr(directory)}
        if mirror_labels(xattrs):
            return xattrs
    async with as_dry_run(Graph(Posix(name, directory=directory))) as graph:
        return (await graph.top.lookup(ALL_XATTRS, ROOT_LOC)).xdata or {}


async def _read_brick(member: Member, node: Translator) -> Brick:
    xattrs = (await node.lookup(ALL_XATTRS, ROOT_LOC)).xdata or {}
    top_level = await _entries(node, ROOT_GFID)
    brick = Brick(member, xattrs, labels_in(xattrs), {loc.name for loc in top_level})
    if any("" in label.names for label in brick.labels.values()):
        brick.blamed = await blamed_replicas(node, Call())
    top_level = top_level[:SAMPLED_MAX]
    below = list[Loc]()
    for _ in range(len(top_level) + SAMPLED_MAX):
        if not (top_level or below):
            break
        loc = (top_level or below).pop()
        with ignoring(log, *BAD_OBJECT):  # a damaged object must not prevent the import
            reply = await node.lookup(ALL_XATTRS, loc)
            found = reply.xdata or {}
            brick.shard_bytes = brick.shard_bytes or int.from_bytes(found.get(SHARD_KEY, b""), "big")
            brick.has_arbiters |= any(key.startswith(AFR_PREFIX) and found[key] == ARBITER_MARKER for key in found)
            if reply.iatt.is_dir:
                brick.directories.add(reply.iatt.gfid)
                below += await _entries(node, reply.iatt.gfid)
    return brick


async def _entries(node: Translator, gfid: Gfid) -> list[Loc]:
    """Return the entries of a directory, subdirectories first, in the same order on every brick."""
    entries = sorted(await entries_of(node, Call(), gfid), key=lambda each: (each.kind != DIRECTORY, each.name))
    return [Loc(parent=gfid, name=each.name) for each in entries if each.name not in NO_FILES]


def _namespace_places(bricks: Sequence[Brick], specs: Specs) -> list[Member]:
    """Return where `init` creates a namespace: beside the spec, under any name, or beside the members."""
    beside = os.path.dirname(specs.namespace.directory)
    has_namespace = any(label.own == NAMESPACE_ID for brick in bricks for label in brick.labels.values())
    names = [] if has_namespace else [name for name in sorted(os.listdir(beside)) if name.endswith(NAMESPACE_SUFFIX)]
    places = [attrs.evolve(specs.namespace, directory=os.path.join(beside, name)) for name in names]
    found = {each.directory: each for each in (*places, *(brick.member.namespace for brick in bricks))}
    given = {brick.member.directory for brick in bricks}
    return [member for directory, member in found.items() if directory not in given]


async def with_namespace(bricks: Sequence[Brick], specs: Specs, wait: float) -> Sequence[Brick]:
    """Add the bricks of a pool's namespace that are not among the `bricks`, if they are where `init` created them."""
    ids = {label.own for brick in bricks for label in brick.labels.values() if label.is_pool} - {NAMESPACE_ID}
    candidates = list[Brick]()
    for member in _namespace_places(bricks, specs) if ids else ():
        try:
            candidates += await read_bricks([member], wait)
        except OSError as error:
            if error.errno not in (errno.EBUSY, errno.EACCES):  # it is another pool's, as these disks could be read
                raise
    return [*bricks, *(each for each in candidates if any(ids & {*label.ids} for label in each.labels.values()))]


# --- composing the spec -----------------------------------------------------------------------------------------------

PLACEHOLDER = "/FILL-IN"
ONE_VOLUME = Remedy("name only the members of one volume")


def _listed(bricks: Sequence[Brick]) -> str:
    return ", ".join(str(brick.member) for brick in bricks)


class Import:
    """Adds the volume of some bricks to `specs`. Raises EINVAL unless all are current members of one volume."""

    def __init__(self, specs: Specs, bricks: Sequence[Brick], others: Sequence[Member], merge: bool) -> None:
        self.gaps = dict[str, list[Remedy]]()
        """The reasons why the operator must complete the spec."""
        self.missing = list[str]()
        """The recorded children that no member matches."""
        self.others = list(others)
        """The members without labels, except for those that replace a missing one."""
        self.strict_mirrors, self.blame_mirrors = list[str](), list[str]()
        """The names of the mirrors, by the mode that their bricks store."""
        self.is_pool = self.needs_namespace = False
        self._specs, self._bricks, self._merge = specs, bricks, merge
        if not any(brick.labels for brick in bricks):  # the first release did not label the disks of a pool
            for brick in bricks:
                brick.labels = {"pool": Label(host.fsencode(brick.member.directory), is_pool=True)}
            self.gaps["the bricks record no layout"] = [Remedy("list only the pool's disks, not its former namespace")]
        self._clusters = set[str]()
        self._names = {name for brick in bricks for name in brick.labels}
        self.top = self._with_shards(self._subtree(bricks, "", {}, b""))
        if any(key in brick.xattrs for brick in bricks for key in GLUSTERFS_KEYS):
            self.gaps["the members are part of a distributed or GlusterFS volume"] = [
                Remedy("add its other subvolumes and its cluster/distribute, or fetch its spec from GlusterFS")
            ]

    @property
    def has_mirror(self) -> bool:
        return bool(self.strict_mirrors or self.blame_mirrors)

    @property
    def has_trash(self) -> bool:
        return any(TRASH_DIRECTORY in brick.names for brick in self._bricks)

    @property
    def has_offsite(self) -> bool:
        return any(OFFSITE_KEY in brick.xattrs for brick in self._bricks)

    def unknown_options(self) -> Iterator[str]:
        """Yield what the lost spec may have had that no brick records."""
        if self.has_mirror:
            yield from ("quorum-type", "favorite-child-policy", "read options")
        if self.is_pool:
            yield from ("the scheduler", "placement patterns")
        yield from ("reserves", "timeouts", "caches", "servers")

    def _unique(self, name: str) -> str:
        """Reserve a name. Bricks on different servers may have had the same; a cluster recognizes a renamed child."""
        numbers = count(2)
        unique = name
        while unique in self._names:
            unique = f"{name}-{next(numbers)}"
        self._names.add(unique)
        return unique

    def _subtree(self, bricks: Sequence[Brick], name: str, above: Mapping[str, Label], cipher: bytes) -> str:
        """Add the node that consists of `bricks`, and return its name.

        `name` is what its parent has recorded for it. `above` and `cipher` are what the nodes above account for.
        """
        if (record := bricks[0].cipher) not in (b"", cipher) and all(brick.cipher == record for brick in bricks):
            name = self._unique(name or "cipher")
            child = self._subtree(bricks, f"{name}-brick", above, record)
            self.gaps["the files are encrypted"] = [Remedy("fill in each key-file, or use passphrase-file instead")]
            return self._specs.main.add("", name, "features/cipher", {"key-file": f"{PLACEHOLDER}/key"}, child)
        if cluster := _outermost(bricks, above):
            return self._cluster(cluster, bricks, above, cipher)
        if len(bricks) > 1:
            raise refusal(errno.EINVAL, f"{_listed(bricks)} are clones of one member", Remedy("name the one used last"))
        return self._leaf(bricks[0].member, name or bricks[0].member.name)

    def _cluster(self, name: str, bricks: Sequence[Brick], above: Mapping[str, Label], cipher: bytes) -> str:
        label, groups = _children(name, bricks)
        if name in self._clusters:
            self.gaps[f"several servers had a cluster named {name}"] = [Remedy("give each a server spec of its own")]
        self._clusters.add(name)
        self.is_pool |= label.is_pool
        if not label.is_pool:
            is_strict = any(each.is_strict for each in _labels_of(name, bricks).values())
            (self.strict_mirrors if is_strict else self.blame_mirrors).append(name)
        settled = {**above, **dict.fromkeys(_former_names(name, bricks), label), name: label}
        recorded = [*zip(label.ids, label.names, strict=True)] or [(id, "") for id in groups]
        children = [
            self._subtree(groups[id], child, settled, cipher) if id in groups else self._missing(child, name)
            for id, child in recorded
        ]
        if not label.is_pool:
            is_inner = any(not each.is_pool for each in above.values())
            asked = self._specs.site_options if is_inner else self._specs.top_options(len(children))
            options = {**asked, **self._mirror_options(name, label, bricks)}
            return self._specs.main.add("", name, "cluster/afr", options, *children)
        if NAMESPACE_ID in groups:
            namespace = self._subtree(groups[NAMESPACE_ID], "namespace", settled, cipher)
        else:
            self._require_one_pool(bricks)
            self.needs_namespace, namespace = True, self._new_namespace(next(iter(groups.values())))
        return self._specs.main.add("", name, "cluster/unify", {"namespace": namespace}, *children)

    def _new_namespace(self, first_disk: Sequence[Brick]) -> str:
        """Add a namespace in place of a lost one. It is mirrored like the pool's first disk, if that is local."""
        if len(first_disk) == 1 or any(brick.member.host for brick in first_disk):
            self._specs.namespaces = [self._specs.namespace]
            return self._leaf(self._specs.namespace, "namespace")
        self._specs.namespaces = [brick.member.namespace for brick in first_disk]
        replicas = [self._leaf(member, member.name) for member in self._specs.namespaces]
        options = self._specs.top_options(len(replicas))
        return self._specs.main.add("", self._unique("namespace"), "cluster/afr", options, *replicas)

    def _mirror_options(self, name: str, label: Label, bricks: Sequence[Brick]) -> dict[str, str]:
        """Return the options that the bricks record. Their mode needs none, since a plain mirror opens in either."""
        if name in self.strict_mirrors:
            return {}
        if "" in label.names and any(brick.blamed or brick.has_arbiters for brick in bricks):
            self.gaps[f"{name} has pending counters, but has not recorded the names of its replicas"] = [
                Remedy("give the replicas their former names, or a stale one will count as current"),
                *(Remedy(f"{each.member} blames {', '.join(sorted(each.blamed))}") for each in bricks if each.blamed),
            ]
        has_rules = any(each.replicate for brick in bricks for each in brick.labels.values())
        if any(brick.has_arbiters for brick in bricks) and not has_rules:
            self.gaps["some replicas are arbiters, by patterns that no heal has recorded"] = [
                Remedy("add `option replicate` to their mirror, such as *:2; without it, they receive all data")
            ]
        return {"replicate": label.replicate} if label.replicate else {}

    def _require_one_pool(self, bricks: Sequence[Brick]) -> None:
        """Without the namespace, the only evidence is that each disk of a pool has all of its directories."""
        filled = [brick for brick in bricks if brick.directories]
        if not self._merge:
            for brick in filled:
                if brick.directories.isdisjoint(filled[0].directories):
                    fact = f"{_listed([filled[0], brick])} share no directory, so they seem to be from different pools"
                    raise refusal(errno.EINVAL, fact, ONE_VOLUME, Remedy("to make one pool of them, add --merge"))

    def _leaf(self, member: Member, name: str) -> str:
        member = attrs.evolve(member, name=self._unique(name))
        if not member.host:
            return self._specs.brick(self._specs.main, member, IDLE if self.is_pool and not self.has_mirror else {})
        self.gaps[f"{member.name} is on a server"] = [
            Remedy(f"fill in the password of {member.name}, and compare its other options, from the server's spec")
        ]
        server = member.relay if member.relay and self.strict_mirrors else member
        return self._specs.client(self._specs.main, server, member.name, PLACEHOLDER.lstrip("/"))

    def _missing(self, name: str, cluster: str) -> str:
        """Add a recorded child that no brick matches. A member without labels may be its server or its new disk."""
        substitute = min(self.others, key=lambda each: each.name != name, default=None)
        if substitute is not None:
            self.others.remove(substitute)
        name = self._leaf(substitute or Member(f"{PLACEHOLDER}/{name}"), name or "missing")
        if substitute is None or not substitute.host:
            self.missing.append(name)
            lost = f"only if {name} is lost for good, create an empty directory and name it in the saved spec; then"
            self.gaps[f"member {name} of {cluster} is missing"] = [Remedy(lost, ("volgraph", "accept", SPEC, name))]
        return name

    def _with_shards(self, top: str) -> str:
        size = max(brick.shard_bytes for brick in self._bricks)
        if not size and not any(SHARD_DIRECTORY in brick.names for brick in self._bricks):
            return top
        self.gaps["the files are sharded"] = [Remedy("check the position and the block size of features/shard")]
        options = {"shard-block-size": str(size)} if size else {}
        return self._specs.main.add("", self._unique("shard"), "features/shard", options, top)


def _labels_of(cluster: str, bricks: Sequence[Brick]) -> dict[Brick, Label]:
    return {brick: brick.labels[cluster] for brick in bricks if cluster in brick.labels}


def _outermost(bricks: Sequence[Brick], above: Collection[str]) -> str:
    """Return the name of the highest cluster of the bricks that is not `above` them, or "".

    It is no other cluster's child, has labelled the most bricks, and divides them into the fewest children.
    """
    labels = [(name, label) for brick in bricks for name, label in brick.labels.items() if name not in above]
    inner = {child for name, label in labels for child in label.names if child != name}

    def rank(name: str) -> tuple[int, ...]:
        found = _labels_of(name, bricks).values()
        last_use = max((each.is_pool, each.used_ns) for each in found)
        return name not in inner, len(found), -len({each.own for each in found}), *last_use

    return max(sorted({name for name, _ in labels}), key=rank, default="")


def _former_names(cluster: str, bricks: Sequence[Brick]) -> Iterator[str]:
    """Yield the clusters whose members are spread over several children of this one, as after it was renamed."""
    labels = _labels_of(cluster, bricks)
    for one, label in labels.items():
        for other in (each for each in labels if labels[each].own != label.own):
            yield from one.common_clusters(other)


def _children(cluster: str, bricks: Sequence[Brick]) -> tuple[Label, dict[bytes, list[Brick]]]:
    """Return a cluster's most recent label, and its bricks by the id of the child that they are part of."""
    labels = _labels_of(cluster, bricks)

    def recency(brick: Brick) -> tuple[bool, bool, int]:
        label = labels[brick]
        return bool(label.ids), not any(each.has_retired(label.own) for each in labels.values()), label.generation

    witness = max(labels, key=recency)
    latest, groups = labels[witness], defaultdict[bytes, list[Brick]](list)
    for brick in bricks:
        # A new replica of an inner mirror receives the labels of outer clusters only when it is healed.
        label = labels.get(brick) or next((labels[each] for each in labels if each.common_clusters(brick)), None)
        if label is not None and (not latest.ids or label.own in (*latest.ids, NAMESPACE_ID)):
            groups[label.own].append(brick)
        elif label is not None and latest.is_related(label):
            fact = f"{brick.member} was replaced or removed, according to {witness.member}"
            raise refusal(errno.EINVAL, fact, Remedy(f"leave {brick.member} out"))
        else:
            raise refusal(errno.EINVAL, f"{brick.member} belongs to another volume than {witness.member}", ONE_VOLUME)
    return latest, groups
