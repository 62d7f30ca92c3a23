"""debug/error-gen fails the selected fops at the configured rate, before they reach the child."""

import errno
import os
from inspect import signature
from pathlib import Path

import pytest

from tests.support.rules import blame_mirror
from volgraph.graph import FOPS, ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, ReadyReply, link
from volgraph.testing.runtime.network import simulated
from volgraph.translators import ErrorGen, Memory
from volgraph.volspec import SpecError, parse

pytestmark = pytest.mark.anyio

GFID = Gfid.from_text("11111111-2222-3333-4444-555555555555")


async def failures(node: ErrorGen, count: int = 20) -> list[int]:
    """Call stat `count` times. Return the 1-based numbers of the calls that failed."""
    failed = []
    for number in range(1, count + 1):
        try:
            await node.stat(Call(), ROOT_LOC)
        except OSError:
            failed.append(number)
    return failed


async def create_file(node: ErrorGen) -> Fd:
    fd = Fd(GFID, os.O_RDWR)
    await node.create(Call(xdata={"gfid-req": GFID}), Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o644, 0, fd)
    return fd


@pytest.mark.parametrize(
    ("percent", "failed"), [(0, []), (10, [10, 20]), (25, [4, 8, 12, 16, 20]), (40, [3, 5, 8, 10, 13, 15, 18, 20])]
)
async def test_failures_are_evenly_spaced(percent: float, failed: list[int]) -> None:
    node = ErrorGen("faulty", [Memory("brick")], failure=percent)
    async with Graph(node):
        assert await failures(node) == failed


async def test_injected_error_has_configured_errno_and_node_name() -> None:
    node = ErrorGen("faulty", [Memory("brick")], failure=100, error_no="ENOSPC")
    async with Graph(node):
        with pytest.raises(OSError, match="faulty: statfs") as caught:
            node.statfs(Call(), ROOT_LOC)

    assert caught.value.errno == errno.ENOSPC


async def test_failed_fop_has_no_effect() -> None:
    node = ErrorGen("faulty", [Memory("brick")], failure=100, enable="create")
    async with Graph(node):
        with pytest.raises(OSError):
            await create_file(node)
        with pytest.raises(FileNotFoundError):
            await node.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))


@pytest.mark.parametrize("name", FOPS)
async def test_every_fop_can_be_selected_individually(name: str) -> None:
    node = ErrorGen("faulty", [Memory("brick")], enable={name: 100}, failure=0)
    async with Graph(node):
        with pytest.raises(OSError) as caught:
            getattr(node, name)(*[None] * len(signature(getattr(node, name)).parameters))
        assert caught.value.errno == errno.EIO
        if name != "stat":
            assert isinstance(node.stat(Call(), ROOT_LOC), ReadyReply)


async def test_each_fop_has_its_own_counter_and_rate() -> None:
    node = ErrorGen("faulty", [Memory("brick")], failure=50, enable="stat:25,access")
    async with Graph(node):
        for _ in range(3):
            await node.stat(Call(), ROOT_LOC)
        await node.access(Call(), ROOT_LOC, 4)
        with pytest.raises(OSError):
            node.access(Call(), ROOT_LOC, 4)
        with pytest.raises(OSError):
            node.stat(Call(), ROOT_LOC)


async def test_random_failures_follow_the_seed_and_the_rate() -> None:
    async def drawn(seed: int) -> list[int]:
        node = ErrorGen("faulty", [Memory("brick")], failure=30, random_failure=True)
        async with Graph(node, simulated(seed)):
            return await failures(node, 1000)

    first = await drawn(1)
    assert await drawn(1) == first
    assert await drawn(2) != first
    assert 240 < len(first) < 360


async def test_fops_fail_only_while_the_trigger_file_exists(tmp_path: Path) -> None:
    trigger = tmp_path / "fail-now"
    node = ErrorGen("faulty", [Memory("brick")], failure=50, trigger_file=str(trigger))
    async with Graph(node):
        assert await failures(node, 3) == []
        trigger.touch()
        assert await failures(node, 4) == [2, 4]
        trigger.unlink()
        assert await failures(node, 3) == []


async def test_short_write_stores_and_reports_first_half() -> None:
    node = ErrorGen("faulty", [Memory("brick")], failure=100, error_no="short-write")
    async with Graph(node):
        fd = await create_file(node)
        assert (await node.writev(Call(), fd, b"abcdef", 1)).count == 3
        assert (await node.writev(Call(), fd, memoryview(b"x"), 9)).count == 1
        assert bytes((await node.readv(Call(), fd, 99, 0)).data) == b"\0abc\0\0\0\0\0x"


async def test_mirror_blames_replica_with_short_write() -> None:
    mirror = blame_mirror(
        "mirror",
        [ErrorGen("a", [Memory("a-brick")], error_no="short-write", enable="writev:100"), Memory("b")],
        quorum_type="none",
    )
    fd = Fd(GFID, os.O_RDWR)
    async with Graph(mirror) as graph:
        assert await graph.up(5)
        await mirror.create(Call(xdata={"gfid-req": GFID}), Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o644, 0, fd)
        assert (await mirror.writev(Call(), fd, b"abcdef", 0)).count == 6
        await mirror.fsync(Call(), fd)
        await mirror.flush(Call(), fd)
        mirror.release(fd)
        assert bytes((await mirror.readv(Call(), Fd(GFID), 99, 0)).data) == b"abcdef"
        (entry,) = (await mirror.pending()).pending
        assert (entry.blamed, entry.sources) == (("a",), ("b",))


FAULTY = "volume brick\n type storage/memory\nend-volume\nvolume faulty\n type debug/error-gen\n"


def linked(*lines: str) -> ErrorGen:
    text = FAULTY + "".join(f" option {line}\n" for line in lines) + " subvolumes brick\nend-volume\n"
    top = link(parse(text)).top
    assert isinstance(top, ErrorGen)
    return top


def test_options_accept_glusterfs_spellings() -> None:
    node = linked("failure 2.5%", "error-no enospc", "error-fops WRITE:50%,Read,fxattrop", "random-failure on")

    assert (node.failure, node.error_no, node.random_failure) == (2.5, "ENOSPC", True)
    assert node.enable == ("writev:50", "readv", "fxattrop")
    assert linked("error-no GF_ERROR_SHORT_WRITE").error_no == "short-write"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("enable writv", "option 'enable': unknown fop 'writv': did you mean 'writev'?"),
        ("enable stat,zzzzzz", "option 'enable': unknown fop 'zzzzzz'"),
        ("enable stat:101", "option 'enable': '101' is not a percentage: write a number from 0 to 100"),
        ("enable read,readv:5", "option 'enable': 'readv' is listed twice"),
        ("error-no ENOSPCE", "option 'error-no': unknown errno 'ENOSPCE': did you mean 'ENOSPC'?"),
        ("error-no shortwrite", "option 'error-no': unknown errno 'shortwrite': did you mean 'short-write'?"),
        ("trigger-file now", "option 'trigger-file': 'now' is not an absolute path without '..'"),
        ("failure 101", "option 'failure': '101' is not a percentage: write a number from 0 to 100"),
    ],
)
def test_invalid_option_error_has_location_and_suggestion(line: str, message: str) -> None:
    with pytest.raises(SpecError) as caught:
        linked(line)

    (problem,) = caught.value.problems
    assert problem.message == message
    assert problem.position is not None
    assert (problem.position.line, problem.position.column) == (6, 10 + line.index(" "))


def test_short_write_is_rejected_for_other_fops() -> None:
    with pytest.raises(SpecError) as caught:
        linked("enable writev,fsync", "error-no short-write")

    (problem,) = caught.value.problems
    assert problem.message == "short-write applies only to writev, not to fsync"
    assert problem.position is not None
    assert problem.position.line == 7


@pytest.mark.parametrize("wrong", [{"failure": 101}, {"enable": ["writv"]}, {"error_no": "EEIO"}, {"error_no": 9999}])
def test_constructor_rejects_invalid_options(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError):
        ErrorGen("faulty", [Memory("brick")], **wrong)  # type: ignore[arg-type]


def test_constructor_accepts_numeric_errno() -> None:
    assert ErrorGen("faulty", [Memory("brick")], error_no=errno.EDQUOT).error_no == "EDQUOT"
