"""The conformance suite over posix bricks, over pass-through layers, and over clusters."""

import tempfile
from collections.abc import Callable
from itertools import product

import attrs
import pytest

from tests.support.cases import nightly, nightly_except, soak, soak_except
from tests.support.mirrors import memory_mirror
from tests.support.protocol.wired import Wired, wired
from tests.support.rules import blame_mirror
from volgraph.graph import Loc, Translator, children_first, features_of
from volgraph.testing import CheckFailed, check_conformance
from volgraph.testing.conformance.catalog import contracts
from volgraph.testing.conformance.features import fast_paths
from volgraph.testing.conformance.harness import Contract
from volgraph.translators import (
    Afr,
    DelayGen,
    Distribute,
    ErrorGen,
    Follow,
    Index,
    IoStats,
    Locks,
    Memory,
    PassThrough,
    Posix,
    ReadAhead,
    ReadOnly,
    Shard,
    Trace,
    Unify,
    Utime,
    WriteBehind,
)

BRICKS: dict[str, Callable[[str], Translator]] = {
    "posix-xattr": lambda directory: Posix("brick", directory=directory, metadata="xattr"),
    "posix-sidecar": lambda directory: Posix("brick", directory=directory, metadata="sidecar"),
}
LAYERS: dict[str, Callable[[str], Translator]] = {
    "layers-over-memory": lambda _: PassThrough("p", [Trace("t", [Locks("l", [Index("i", [Memory("brick")])])])]),
    "disabled-faults-over-memory": lambda _: ErrorGen(
        "e", [DelayGen("d", [ReadOnly("r", [Memory("brick")], read_only=False)], delay_percentage=0)], failure=0
    ),
    "every-fop-late-over-memory": lambda _: DelayGen("d", [Memory("brick")], delay_percentage=100, delay_duration=0),
    "profiled-memory": lambda _: IoStats("stats", [Memory("brick")]),
    "small-shards-over-memory": lambda _: Shard("s", [Memory("brick")], shard_block_size=1024),
    "shards-over-posix": lambda directory: Shard("s", [Posix("brick", directory=directory)]),
    "write-behind-and-read-ahead": lambda _: WriteBehind(
        "w", [ReadAhead("r", [Memory("brick")], active=True)], active=True
    ),
    "off-site-copy-of-memory": lambda _: Follow("f", [Memory("brick")], target=Memory("far")),
    "utime-over-posix": lambda directory: Utime("u", [Posix("brick", directory=directory)]),
}


def pair(name):
    return memory_mirror([f"{name}a", f"{name}b"], name)


def pool(name):
    return Unify(name, [Memory(f"{name}a"), Memory(f"{name}b")], namespace=Memory(f"{name}-names"))


CLUSTERS: dict[str, Callable[[], Translator]] = {
    "two-replicas": lambda: Afr("mirror", [Memory("a"), Memory("b")]),
    "two-replicas-under-the-blame-rules": lambda: pair("mirror"),
    "two-replicas-that-need-each-other": lambda: Afr(
        "mirror", [Memory("a"), Memory("b")], favorite_child_policy="newest"
    ),
    "three-replicas": lambda: blame_mirror("mirror", [Memory("a"), Memory("b"), Memory("c")]),
    "shards-over-three-replicas": lambda: Shard("s", [CLUSTERS["three-replicas"]()], shard_block_size=1024),
    "two-replicas-and-an-arbiter": lambda: blame_mirror(
        "mirror", [Memory("a"), Memory("b"), Memory("c")], replicate="*:2"
    ),
    "binary-tree": lambda: blame_mirror("top", [pair("l"), pair("r")]),
    "flattened-tree": lambda: Afr("top", [Afr(site, map(Memory, site)) for site in ("ab", "cd")]),
    "guarded-pools": lambda: Afr("top", [pool("l"), pool("r")]),
    "distribute": lambda: Distribute("all", [Memory("a"), Memory("b"), Memory("c")]),
    "distribute-over-mirrors": lambda: Distribute("all", [pair("l"), pair("r")]),
    "unify": lambda: Unify("all", [Memory("a"), Memory("b")], namespace=Memory("names")),
    "unify-over-mirrors": lambda: Unify(
        "all",
        [pair("l"), pair("r")],
        namespace=pair("names"),
    ),
}


@pytest.mark.parametrize(("brick", "backend"), [("posix-xattr", "trio"), ("posix-sidecar", "asyncio")])
def test_posix_brick_passes_conformance_suite(brick, backend, tmp_path):
    """`test_translators` has the other two combinations, with a worker thread."""
    check_conformance(brick=lambda: BRICKS[brick](tempfile.mkdtemp(dir=tmp_path)), backend=backend)


@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
@pytest.mark.parametrize(
    "stack",
    nightly_except(
        LAYERS, ci=["layers-over-memory", "profiled-memory", "small-shards-over-memory", "write-behind-and-read-ahead"]
    ),
)
def test_layered_stack_passes_conformance_suite(stack, backend, tmp_path):
    check_conformance(brick=lambda: LAYERS[stack](tempfile.mkdtemp(dir=tmp_path)), backend=backend)


@pytest.mark.parametrize(
    ("stack", "backend"),
    soak_except(
        product(CLUSTERS, ["asyncio", "trio"]),
        ci=[("two-replicas", "asyncio"), ("distribute", "trio"), ("unify", "asyncio")],
        nightly=[*product(CLUSTERS, ["asyncio"]), ("two-replicas", "trio"), ("unify", "trio")],
    ),
)
def test_cluster_passes_conformance_suite(stack, backend):
    check_conformance(brick=CLUSTERS[stack], backend=backend, only=contracts(brick=False))


# --- with all features on, and with all off ---------------------------------------------------------------------------


class Served(Wired):
    def features(self, inherited):
        return features_of(self.client)


def served(brick):
    return Served(f"served-{brick.name}", wired(brick, brick.name).children)


def posix(name, directory):
    return Posix(name, directory=tempfile.mkdtemp(dir=directory))


WITH_FEATURES: dict[str, Callable[[str], Translator]] = {
    "memory": lambda _: Memory("brick"),
    "posix": lambda directory: posix("brick", directory),
    "recommended": lambda directory: Afr.recommended("mirror", [posix(name, directory) for name in "abc"]),
    "pair": lambda directory: Afr("mirror", [posix(name, directory) for name in "ab"]),
    "afr": lambda directory: blame_mirror("mirror", [posix("a", directory), posix("b", directory)]),
    "unify": lambda directory: Unify("all", [posix("a", directory), Memory("b")], namespace=posix("names", directory)),
    "served": lambda _: served(Memory("brick")),
    "served-afr": lambda _: blame_mirror("mirror", [served(Memory("a")), served(Memory("b"))]),
}
ONE_ORDER = [attrs.evolve(each, orders=1) for each in contracts(brick=False) if not each.faults]
"""The tests above try many interleavings and faults, with all features on."""


@pytest.mark.parametrize(
    ("stack", "disable"),
    [
        *product(["recommended", "afr", "served"], [""]),
        *product(["memory", "posix"], ["all"]),  # with features, the bricks run the whole suite
        nightly("unify", ""),
        nightly("pair", ""),
        nightly("pair", "all"),
        *(nightly(stack, "all") for stack in ("afr", "unify", "served")),
        soak("served-afr", ""),
        soak("served-afr", "all"),
    ],
)
def test_every_contract_holds_with_and_without_features(stack, disable, tmp_path):
    check_conformance(brick=lambda: WITH_FEATURES[stack](tmp_path), only=ONE_ORDER, disable=disable)


def test_disabling_features_applies_to_every_node():
    async def nothing_is_offered(bench):
        for node in children_first(bench.top):
            assert features_of(node) == features_of(node).only()

    check_conformance(
        lambda child: blame_mirror("mirror", [served(child)]), only=[Contract(nothing_is_offered)], disable="all"
    )
    with pytest.raises(CheckFailed, match="nothing_is_offered"):
        check_conformance(lambda child: blame_mirror("mirror", [served(child)]), only=[Contract(nothing_is_offered)])


class CaseSwapper(Translator):
    """Opts in wrongly: its files and sizes differ from those of its child."""

    features = Translator.features

    def writev(self, call, fd, data, *rest):
        return self.child.writev(call, fd, bytes(data).swapcase(), *rest)

    async def readv(self, *args):
        reply = await self.child.readv(*args)
        return reply.with_data(bytes(reply.data).swapcase())

    async def lookup(self, call, loc):
        reply = await self.child.lookup(call, Loc(loc.gfid, loc.parent, loc.name))  # drops a path hint
        return attrs.evolve(reply, iatt=reply.iatt.replaced(mode=reply.iatt.mode | 0o111))


@pytest.mark.parametrize("contract", fast_paths.contracts, ids=lambda contract: contract.title)
def test_contracts_detect_wrongly_declared_features(contract):
    def stack(child):
        return CaseSwapper("swaps", [Afr("mirror", [child])])

    check_conformance(stack, only=[contract], disable="all")
    with pytest.raises(CheckFailed, match=contract.title):
        check_conformance(stack, only=[contract])
