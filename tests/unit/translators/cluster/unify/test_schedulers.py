"""Which child gets a new file."""

from __future__ import annotations

import errno
from collections import Counter
from functools import partial
from random import Random

import pytest

from tests.support.cluster.unify_bench import Bench, Disks, error_of, unified
from volgraph.translators.cluster.unify import scheduler as policies
from volgraph.translators.cluster.unify.scheduler import POLICIES, Policy, Room, by_pattern, cases_of, near_first
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.memory.inode import PAGE

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

GIB = 1 << 30
ROOMS = [
    Room("a", 1000 * GIB, 20 * GIB),
    Room("b", 1000 * GIB, 500 * GIB, near=False),
    Room("c", 1000 * GIB, 1000 * GIB, near=False),
]
ALL = ["a", "b", "c"]
DIRECTORY = bytes(16)


def order(policy: Policy, name: bytes = b"f", directory: bytes = DIRECTORY, seed: int = 1) -> list[str]:
    return [room.name for room in policy(ROOMS, name, directory, Random(seed))]


def first_choices(policy: Policy, count: int = 3000) -> Counter[str]:
    chance = Random(5)
    return Counter(policy(ROOMS, b"f", DIRECTORY, chance)[0].name for _ in range(count))


def test_free_space_decides_how_often_a_child_comes_first() -> None:
    """Of 3000 files each child gets its part of the free space: 39, 987 and 1974."""
    chosen = first_choices(POLICIES["free"])
    assert 15 < chosen["a"] < 80
    assert 900 < chosen["b"] < 1080
    assert 1880 < chosen["c"] < 2060


def test_the_other_policies() -> None:
    assert order(POLICIES["rr"]) == ["a", "b", "c"]
    assert order(POLICIES["most-free"]) == ["c", "b", "a"]
    assert min(first_choices(POLICIES["random"]).values()) > 900
    assert first_choices(POLICIES["nufa"]).keys() == {"a"}
    assert first_choices(partial(near_first, ["c"])).keys() == {"c"}


def test_a_directory_stays_together_and_directories_are_spread_by_the_size_of_the_children() -> None:
    directories = [number.to_bytes(16, "big") for number in range(600)]
    rooms = [Room("a", 100 * GIB), Room("b", 200 * GIB)]
    chosen = Counter(
        {policy(rooms, name, each, Random(seed))[0].name for seed, name in enumerate((b"f", b"g"))}.pop()
        for policy in (POLICIES["together"],)
        for each in directories
    )
    assert order(POLICIES["together"], b"f", seed=1) == order(POLICIES["together"], b"g", seed=2)
    assert 150 < chosen["a"] < 250


def test_switch_sends_names_to_the_children_of_the_first_pattern_that_fits_and_to_no_others() -> None:
    switch = partial(by_pattern, cases_of(" *.jpg:a ; *.j*:b,a;"))
    assert order(switch, b"x.jpg") == ["a"]
    assert sorted(order(switch, b"x.jxl")) == ["a", "b"]
    assert order(switch, b"x.txt") == ["c"]
    assert sorted(order(partial(by_pattern, cases_of("*.jpg:a,b,c")), b"x.txt")) == ALL
    assert order(partial(by_pattern, cases_of("*\udcff:a")), b"\xff") == ["a"]


@pytest.mark.parametrize("name", POLICIES)
def test_every_policy_puts_every_child_in_order(name: str) -> None:
    for rooms in (ROOMS, ROOMS[:1], [Room("a"), Room("b")]):
        assert sorted(POLICIES[name](rooms, b"f", DIRECTORY, Random(2)), key=lambda room: room.name) == rooms


class Declared:
    """An entry point of another package."""

    value = "package:function"

    def __init__(self, function: object) -> None:
        self.function = function

    def load(self) -> object:
        return self.function


async def test_a_policy_of_another_package(monkeypatch: pytest.MonkeyPatch) -> None:
    own: dict[str, Declared] = {
        "last": Declared(lambda rooms, name, directory, chance: rooms[::-1]),
        "broken": Declared(lambda rooms, name, directory, chance: 1 / 0),
        "strange": Declared(lambda rooms, name, directory, chance: [Room("elsewhere")]),
        "none": Declared(None),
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


async def test_a_full_group_of_switch_is_enospc_though_another_child_has_room() -> None:
    async with unified(scheduler="switch", cases="*.jpg:c0") as bench:
        await bench.write("a.jpg", b"x")
        fill(bench, 0, 0)
        bench.top._scheduler.invalidate_space()
        assert await error_of(bench.write("b.jpg", b"x" * 5000)) == errno.ENOSPC
        await bench.write("c.txt", b"x")
        assert (bench.holders("a.jpg"), bench.holders("c.txt")) == ([0], [1])


def fill(bench: Bench, number: int, left: int) -> None:
    """Leave so many pages free on a child."""
    brick = bench.gates[number].child
    assert isinstance(brick, Memory)
    brick.store.pages = brick.size_limit // PAGE - left


@pytest.mark.parametrize("scheduler", POLICIES)
async def test_separate_commands_put_no_file_on_a_full_disk_and_none_fails(scheduler: str) -> None:
    disks = Disks.blank(3)
    for number in range(10):
        async with unified(disks=disks, scheduler=scheduler, cases="*.jpg:c1") as bench:
            fill(bench, 0, 0)
            await bench.write(f"f{number}", b"x" * 5000)
    assert list(disks.children[0].image()) == ["/"]


async def test_files_are_made_while_all_disks_are_nearly_full_and_then_the_error_says_that_they_are_full() -> None:
    async with unified(scheduler="free") as bench:
        for number in range(2):
            fill(bench, number, 2)
        await bench.write("f", b"x" * 4096)
        for number in range(2):
            fill(bench, number, 0)
        assert await error_of(bench.write("g", b"x" * 4096)) == errno.ENOSPC


@pytest.mark.parametrize("scheduler", ["free", "most-free", "random", "together"])
async def test_files_that_are_copied_one_after_the_other_fill_all_disks_and_none_fails(scheduler: str) -> None:
    async with unified(scheduler=scheduler) as bench:
        for gate, pages in zip(bench.gates, (26, 62), strict=True):
            assert isinstance(gate.child, Memory)
            gate.child.size_limit = pages * PAGE
        for number in range(8 + 20):
            fd = await bench.create(f"f{number}")
            await bench.top.writev(bench.call, fd, b"x" * 3 * PAGE, 0)
            await bench.top.flush(bench.call, fd)
            bench.top.release(fd)


def test_a_camera_writes_its_names_in_capital_letters() -> None:
    assert order(partial(by_pattern, cases_of("*.jpg:b")), b"IMG_1.JPG")[0] == "b"
    assert order(partial(by_pattern, cases_of("*.JPG:b")), "été.jpg".encode())[0] == "b"
