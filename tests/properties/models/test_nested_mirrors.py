"""nesting-transparent: a tree of mirrors behaves like one mirror, and is up exactly when its quorums are met."""

import itertools
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import anyio
import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cases import nightly, soak
from tests.support.cluster.bench import Bench, FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, Loc, NewAttributes, State, Translator
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import simulated
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory

BRICKS_MAX = 6


@attrs.frozen
class Shape:
    """A brick, or (with children) an afr. `count` is that of quorum-type fixed."""

    children: tuple[Shape, ...] = ()
    quorum: str = "none"
    count: int = 1

    @property
    def bricks(self) -> int:
        return sum(child.bricks for child in self.children) or 1

    def is_up(self, up: Iterator[bool]) -> bool:
        """Return whether this node is available, given which of its bricks are up."""
        if not self.children:
            return next(up)
        present = [child.is_up(up) for child in self.children]
        total, count = len(present), sum(present)
        if self.quorum == "auto":
            return 2 * count > total or (2 * count == total and present[0])
        return count >= (self.count if self.quorum == "fixed" else 1)

    def build(self, bricks: Iterator[FaultyLink], names: Iterator[int]) -> Translator:
        if not self.children:
            return next(bricks)
        below = [child.build(bricks, names) for child in self.children]
        return blame_mirror(
            f"afr{next(names)}",
            below,
            quorum_type=self.quorum,
            quorum_count=self.count if self.quorum == "fixed" else 1,
            self_heal_daemon=False,
            known_children=False,  # membership has its own tests
        )


@st.composite
def shapes(draw: st.DrawFn, depth: int = 3) -> Shape:
    below = st.just(Shape()) if depth == 1 else st.one_of(st.just(Shape()), shapes(depth - 1))
    children = tuple(draw(st.lists(below, min_size=1 if depth < 3 else 2, max_size=3)))
    return Shape(children, draw(st.sampled_from(("none", "auto", "fixed"))), draw(st.integers(1, len(children))))


small = shapes().filter(lambda shape: shape.bricks <= BRICKS_MAX)

PAIR = Shape((Shape(), Shape()))
FLAT = Shape((Shape(), Shape(), Shape()), "auto")
PAIR_OF_PAIRS = Shape((PAIR, PAIR))
TRIO_OF_PAIRS = Shape((PAIR, PAIR, PAIR), "auto")
THREE_LEVELS = Shape((Shape((PAIR, Shape()), "auto"), PAIR), "fixed", 2)


def run_on_tree(shape: Shape, play: Callable[[Bench], Coroutine[Any, Any, Any]]) -> Any:
    """Run `play` on a new tree of this shape, on virtual time."""

    async def main() -> Any:
        bricks = [Memory(f"m{number}") for number in range(shape.bricks)]
        links = [FaultyLink(f"b{number}", (below,)) for number, below in enumerate(bricks)]
        top = shape.build(iter(links), itertools.count())
        async with Graph(top, simulated(0)) as graph:
            with anyio.fail_after(600):
                bench = Bench(graph, top, links, bricks)
                await wait_for_all_replicas(bench)
                return await play(bench)

    return run(main, seed=0).value


def check_availability(shape: Shape, up: tuple[bool, ...]) -> None:
    expected = shape.is_up(iter(up))

    async def play(bench: Bench) -> None:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        for link, is_up in zip(bench.links, up, strict=True):
            if not is_up:
                link.go_down()
        assert (bench.top.state is State.UP) == expected
        assert await succeeds(bench.top.readv(bench.call, fd, 10, 0)) == expected
        assert await succeeds(bench.top.writev(bench.call, fd, b"new", 0)) == expected
        assert await succeeds(bench.mkdir("d")) == expected
        await succeeds(bench.top.flush(bench.call, fd))
        for link in bench.links:
            link.come_up()
        await wait_for_all_replicas(bench)
        for node in bench.graph.find(Afr):
            report = await node.heal()
            assert report.clean, (node.name, report)
        assert await bench.read("f") == (b"new" if expected else b"old")
        assert bench.images_equal()

    run_on_tree(shape, play)


async def wait_for_all_replicas(bench: Bench) -> None:
    """Wait until every mirror has identified and admitted all of its children."""
    while any(len(node.replicas.up) < len(node.children) for node in bench.graph.find(Afr)):
        await bench.graph.next_change()


async def succeeds(fop: Any) -> bool:
    try:
        await fop
    except OSError:
        return False
    return True


@pytest.mark.parametrize("shape", [FLAT, PAIR_OF_PAIRS, soak(TRIO_OF_PAIRS), nightly(THREE_LEVELS)])
def test_availability_of_fixed_trees_follows_quorum_rules(shape: Shape) -> None:
    for up in itertools.product((False, True), repeat=shape.bricks):
        check_availability(shape, up)


@pytest.mark.nightly
@settings(max_examples=20)
@given(small, st.data())
def test_availability_of_random_tree_follows_quorum_rules(shape: Shape, data: st.DataObject) -> None:
    up = data.draw(st.lists(st.booleans(), min_size=shape.bricks, max_size=shape.bricks).map(tuple))

    check_availability(shape, up)


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(4))
def test_availability_follows_quorum_rules_for_every_outage_combination(
    batch: int, record_property: Callable[[str, object], None]
) -> None:
    states: list[int] = []

    @settings(max_examples=125)
    @given(small)
    def check(shape: Shape) -> None:
        for up in itertools.product((False, True), repeat=shape.bricks):
            check_availability(shape, up)
        states.append(2**shape.bricks)

    check()
    record_property(
        "availability", f"{len(states)} trees, {sum(states)} sets of bricks up, each as the quorum rules predict"
    )


# --- without faults ---------------------------------------------------------------------------------------------------

names = st.sampled_from(("a", "b", "d", "d/a", "d/e"))
steps = st.one_of(
    st.tuples(st.just("write"), names, st.binary(max_size=8)),
    st.tuples(st.just("read"), names),
    st.tuples(st.just("mkdir"), names),
    st.tuples(st.just("unlink"), names),
    st.tuples(st.just("rmdir"), names),
    st.tuples(st.just("rename"), names, names),
    st.tuples(st.just("names"), st.sampled_from(("", "d"))),
    st.tuples(st.just("chmod"), names, st.sampled_from((0o600, 0o755))),
    st.tuples(st.just("stat"), names),
)


async def result_of(bench: Bench, step: tuple[Any, ...]) -> object:
    """Run a step and return its result, without gfids and timestamps."""
    what, *args = step
    try:
        if what == "chmod":
            gfid = (await bench.find(args[0])).gfid
            await bench.top.setattr(bench.call, Loc(gfid), NewAttributes(mode=args[1]))
            return None
        if what == "stat":
            found = await bench.find(args[0])
            return found.mode, found.nlink, found.size, found.uid, found.gid
        seen = await getattr(bench, what)(*args)
    except OSError as error:
        return error.errno
    return seen if what in ("read", "names") else None


@settings(max_examples=30)
@given(small, st.lists(steps, max_size=12))
def test_healthy_tree_matches_flat_mirror_and_single_brick(shape: Shape, plan: list[tuple[Any, ...]]) -> None:
    async def play(bench: Bench) -> list[object]:
        return [await result_of(bench, step) for step in plan]

    alone, flat = run_on_tree(Shape(), play), run_on_tree(FLAT, play)

    assert run_on_tree(shape, play) == alone
    assert flat == alone
