"""Which child gets a new file."""

import errno
from collections import Counter
from functools import partial
from random import Random

import pytest

from tests.support.cluster.unify_bench import Bench, Disks, error_of, unified
from volgraph.translators.cluster.unify import scheduler as policies
from volgraph.translators.cluster.unify.scheduler import POLICIES, Capacity, Policy, by_pattern, cases_of, near_first
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.memory.inode import PAGE

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

GIB = 1 << 30
CANDIDATES = [
    Capacity("a", 1000 * GIB, 20 * GIB),
    Capacity("b", 1000 * GIB, 500 * GIB, near=False),
    Capacity("c", 1000 * GIB, 1000 * GIB, near=False),
]
ALL = ["a", "b", "c"]
DIRECTORY = bytes(16)


def order(policy: Policy, name: bytes = b"f", directory: bytes = DIRECTORY, seed: int = 1) -> list[str]:
    return [candidate.name for candidate in policy(CANDIDATES, name, directory, Random(seed))]


def first_choices(policy: Policy, count: int = 3000) -> Counter[str]:
    rng = Random(5)
    return Counter(policy(CANDIDATES, b"f", DIRECTORY, rng)[0].name for _ in range(count))


def test_free_scheduler_weights_children_by_free_space() -> None:
    """The expected shares of 3000 files are 39, 987 and 1974."""
    chosen = first_choices(POLICIES["free"])
    assert 15 < chosen["a"] < 80
    assert 900 < chosen["b"] < 1080
    assert 1880 < chosen["c"] < 2060


def test_rr_most_free_random_and_nufa_pick_expected_children() -> None:
    assert order(POLICIES["rr"]) == ["a", "b", "c"]
    assert order(POLICIES["most-free"]) == ["c", "b", "a"]
    assert min(first_choices(POLICIES["random"]).values()) > 900
    assert first_choices(POLICIES["nufa"]).keys() == {"a"}
    assert first_choices(partial(near_first, ["c"])).keys() == {"c"}


def test_together_scheduler_groups_by_directory_weighted_by_disk_size() -> None:
    directories = [number.to_bytes(16, "big") for number in range(600)]
    candidates = [Capacity("a", 100 * GIB), Capacity("b", 200 * GIB)]
    together, chosen = POLICIES["together"], Counter[str]()
    for directory in directories:
        child = together(candidates, b"f", directory, Random(0))[0]
        assert together(candidates, b"g", directory, Random(1))[0] == child
        chosen[child.name] += 1
    assert order(POLICIES["together"], b"f", seed=1) == order(POLICIES["together"], b"g", seed=2)
    assert 150 < chosen["a"] < 250


def test_switch_scheduler_uses_only_children_of_first_matching_pattern() -> None:
    switch = partial(by_pattern, cases_of(" *.jpg:a ; *.j*:b,a;"))
    assert order(switch, b"x.jpg") == ["a"]
    assert sorted(order(switch, b"x.jxl")) == ["a", "b"]
    assert order(switch, b"x.txt") == ["c"]
    assert sorted(order(partial(by_pattern, cases_of("*.jpg:a,b,c")), b"x.txt")) == ALL
    assert order(partial(by_pattern, cases_of("*\udcff:a")), b"\xff") == ["a"]


@pytest.mark.parametrize("name", POLICIES)
def test_every_scheduler_ranks_every_child(name: str) -> None:
    for candidates in (CANDIDATES, CANDIDATES[:1], [Capacity("a"), Capacity("b")]):
        assert (
            sorted(POLICIES[name](candidates, b"f", DIRECTORY, Random(2)), key=lambda candidate: candidate.name)
            == candidates
        )


class FakeEntryPoint:
    """An entry point of another package."""

    value = "package:function"

    def __init__(self, function: object) -> None:
        self.function = function

    def load(self) -> object:
        return self.function


async def test_plugin_scheduler_is_used_and_its_bugs_become_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    own: dict[str, FakeEntryPoint] = {
        "last": FakeEntryPoint(lambda candidates, name, directory, rng: candidates[::-1]),
        "broken": FakeEntryPoint(lambda candidates, name, directory, rng: 1 / 0),
        "strange": FakeEntryPoint(lambda candidates, name, directory, rng: [Capacity("elsewhere")]),
        "none": FakeEntryPoint(None),
    }
    monkeypatch.setattr(policies, "_declared", lambda: own)
    async with unified(3, scheduler="last") as bench:
        await bench.write("f", b"")
        assert bench.holders("f") == [2]
    for name in ("broken", "strange"):
        async with unified(scheduler=name) as bench:
            assert await error_of(bench.write("f", b"")) == errno.EIO
            assert await bench.tree() == {}
    with pytest.raises(ValueError, match="package:function is not callable"):
        async with unified(scheduler="none"):
            pass


async def test_full_switch_group_gives_enospc_despite_space_elsewhere() -> None:
    async with unified(scheduler="switch", cases="*.jpg:c0") as bench:
        await bench.write("a.jpg", b"x")
        fill(bench, 0, 0)
        bench.top._scheduler.invalidate_space()
        assert await error_of(bench.write("b.jpg", b"x" * 5000)) == errno.ENOSPC
        await bench.write("c.txt", b"x")
        assert (bench.holders("a.jpg"), bench.holders("c.txt")) == ([0], [1])


def fill(bench: Bench, number: int, left: int) -> None:
    """Leave `left` pages free on a child."""
    brick = bench.children[number].child
    assert isinstance(brick, Memory)
    brick.store.pages = brick.size_limit // PAGE - left


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", POLICIES)
async def test_short_lived_clients_never_pick_a_full_disk(scheduler: str) -> None:
    disks = Disks.blank(3)
    for number in range(10):
        async with unified(disks=disks, scheduler=scheduler, cases="*.jpg:c1") as bench:
            fill(bench, 0, 0)
            await bench.write(f"f{number}", b"x" * 5000)
    assert list(disks.children[0].image()) == ["/"]


async def test_nearly_full_pool_accepts_files_until_enospc() -> None:
    async with unified(scheduler="free") as bench:
        for number in range(2):
            fill(bench, number, 2)
        await bench.write("f", b"x" * 4096)
        for number in range(2):
            fill(bench, number, 0)
        assert await error_of(bench.write("g", b"x" * 4096)) == errno.ENOSPC


@pytest.mark.parametrize("scheduler", ["free", "most-free", "random", "together"])
async def test_sequential_copies_fill_all_disks_without_failure(scheduler: str) -> None:
    async with unified(scheduler=scheduler) as bench:
        for child, pages in zip(bench.children, (26, 62), strict=True):
            assert isinstance(child.child, Memory)
            child.child.size_limit = pages * PAGE
        for number in range(8 + 20):
            fd = await bench.create(f"f{number}")
            await bench.top.writev(bench.call, fd, b"x" * 3 * PAGE, 0)
            await bench.top.flush(bench.call, fd)
            bench.top.release(fd)


def test_switch_patterns_are_case_insensitive() -> None:
    assert order(partial(by_pattern, cases_of("*.jpg:b")), b"IMG_1.JPG")[0] == "b"
    assert order(partial(by_pattern, cases_of("*.JPG:b")), "été.jpg".encode())[0] == "b"
