"""`check_conformance` passes conforming translators, and names each contract that others violate."""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, ClassVar

import anyio
import pytest

from volgraph.graph import Capability, Data, ReplyFuture, Translator, Written, fail, host
from volgraph.testing import check_against_directory, check_conformance, check_faults
from volgraph.testing.conformance.catalog import contracts
from volgraph.translators import Memory


class CopiesReads(Translator):
    """Return a copy of everything that is read."""

    async def readv(self, call: Any, fd: Any, size: int, offset: int, flags: int = 0) -> Data:
        reply = await self.child.readv(call, fd, size, offset, flags)
        return reply.with_data(bytes(reply.data))


class DropsLastByte(Translator):
    """Drop the last byte of each write, but report it as written."""

    async def writev(self, call: Any, fd: Any, data: Any, offset: int, flags: int = 0) -> Any:
        reply = await self.child.writev(call, fd, bytes(data)[:-1], offset, flags)
        reply.count = len(data)
        return reply


class NoHardLinks(Translator):
    """Refuse hard links without declaring that."""

    def link(self, call: Any, old: Any, new: Any) -> Any:
        raise fail(errno.EOPNOTSUPP, self.name)


class DeclaresNoHardLinks(NoHardLinks):
    loses: ClassVar[frozenset[Capability]] = frozenset((Capability.HARD_LINKS,))


class NoOptionalFops(Translator):
    """Refuse the optional fops."""

    def relay(self, fop: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if fop.__name__ in ("fallocate", "discard", "zerofill", "seek", "rchecksum", "copy_file_range"):
            raise fail(errno.EOPNOTSUPP, fop.__name__)
        reply: Awaitable[Any] = getattr(self.child, fop.__name__)(*args, **kwargs)
        return reply


class Buggy(Translator):
    def readlink(self, call: Any, loc: Any, size: int) -> Any:
        raise ZeroDivisionError


class Silent(Translator):
    """Never report ChildUp."""

    def notify(self, event: Any) -> None:
        if not event.rises:
            super().notify(event)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_conforming_translator_passes(backend: str) -> None:
    check_conformance(lambda child: CopiesReads("copies", [child]), backend=backend)


@pytest.mark.slow
def test_report_names_violated_contract_and_difference() -> None:
    with pytest.raises(AssertionError) as caught:
        check_conformance(lambda child: DropsLastByte("forgetful", [child]))

    assert f"of {len(contracts())} contracts are violated" in str(caught.value)
    assert "read_returns_written_data: contents: found b'012345678', expected b'0123456789'" in str(caught.value)


def check_only(name: str, cls: type[Translator]) -> None:
    check_conformance(
        lambda child: cls("mine", [child]), only=[each for each in contracts() if each.title.startswith(name)]
    )


class Short(Translator):
    """Read and write at most 64 KiB, and report the true count."""

    async def readv(self, call: Any, fd: Any, size: int, offset: int, flags: int = 0) -> Data:
        return await self.child.readv(call, fd, min(size, 1 << 16), offset, flags)

    async def writev(self, call: Any, fd: Any, data: Any, offset: int, flags: int = 0) -> Any:
        return await self.child.writev(call, fd, data[: 1 << 16], offset, flags)


class ShortWithWrongEnd(Short):
    async def readv(self, call: Any, fd: Any, size: int, offset: int, flags: int = 0) -> Data:
        data = (await super().readv(call, fd, size, offset, flags)).data
        return Data(data, end=len(data) < size)


class ShortWithWrongCount(Short):
    async def writev(self, call: Any, fd: Any, data: Any, offset: int, flags: int = 0) -> Any:
        await super().writev(call, fd, data, offset, flags)
        return Written(len(data))


def test_short_reads_and_writes_pass_only_if_reported() -> None:
    check_only("large_unaligned", Short)
    with pytest.raises(AssertionError, match="until readv sets `end` or returns nothing: found 65536, expected 300001"):
        check_only("large_unaligned", ShortWithWrongEnd)
    with pytest.raises(AssertionError, match="as written: found 65536, expected 70001"):
        check_only("large_unaligned", ShortWithWrongCount)


class Swallowing(Translator):
    """Report a failed write as successful."""

    lost = False

    async def writev(self, call: Any, fd: Any, data: Any, offset: int, flags: int = 0) -> Any:
        try:
            return await self.child.writev(call, fd, data, offset, flags)
        except OSError:
            self.lost = True
            return Written(len(data))


class DefersError(Swallowing):
    async def fsync(self, call: Any, fd: Any, flags: int = 0) -> Any:
        if self.lost:
            raise fail(errno.ENOSPC, self.name)
        return await self.child.fsync(call, fd, flags)


def test_write_error_may_be_deferred_but_not_swallowed() -> None:
    check_only("write_to_full_disk", DefersError)
    with pytest.raises(AssertionError, match="the disk was full, but writev counted 300001 bytes"):
        check_only("write_to_full_disk", Swallowing)


class WrongErrno(Translator):
    async def unlink(self, *args: Any) -> Any:
        try:
            return await self.child.unlink(*args)
        except OSError:
            raise fail(errno.EIO, self.name) from None


class NoErrno(Translator):
    async def unlink(self, *args: Any) -> Any:
        with suppress(OSError):
            return await self.child.unlink(*args)


@pytest.mark.parametrize(("cls", "found"), [(WrongErrno, r"OSError\(5, .*"), (NoErrno, "returned .*")])
def test_wrong_or_missing_errno_is_reported_with_fop(cls: type[Translator], found: str) -> None:
    with pytest.raises(
        AssertionError, match=f"unlink_of_last_link_removes_entry_and_object: unlink: {found}, expected ENOENT"
    ):
        check_only("unlink_of_last_link_removes_entry_and_object", cls)


def report_for(make: Callable[[str, list[Translator]], Translator]) -> str:
    with pytest.raises(AssertionError) as caught:
        check_conformance(lambda child: make("tested", [child]))
    return str(caught.value)


@pytest.mark.slow
def test_refusing_hard_links_passes_only_if_declared() -> None:
    report = report_for(NoHardLinks)
    assert f"hard_link_shares_gfid_and_survives_unlink: OSError({errno.EOPNOTSUPP}" in report
    check_conformance(lambda child: DeclaresNoHardLinks("tested", [child]))


@pytest.mark.slow
def test_fops_that_are_optional_may_be_refused() -> None:
    check_conformance(lambda child: NoOptionalFops("tested", [child]))


@pytest.mark.slow
def test_unexpected_exception_is_reported_by_repr() -> None:
    assert "readlink_returns_exact_symlink_target: ZeroDivisionError()" in report_for(Buggy)


def test_translator_that_stays_down_or_hangs_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    class Stuck(Translator):
        def statfs(self, call: Any, loc: Any) -> Any:
            return ReplyFuture()

    monkeypatch.setattr("volgraph.testing.conformance.harness.SECONDS_MAX", 0.05)
    (statfs,) = (each for each in contracts() if "statfs" in each.title)
    with pytest.raises(AssertionError, match="does not come up"):
        check_conformance(lambda child: Silent("tested", [child]), only=[statfs])
    with pytest.raises(AssertionError, match=r"statfs did not return in 0\.05 seconds\nreplay: "):
        check_conformance(lambda child: Stuck("tested", [child]), only=[statfs])


class KeepsItsLock(Translator):
    """Deadlocks on the second write."""

    def __attrs_post_init__(self) -> None:
        self.lock = anyio.Semaphore(1)

    async def writev(self, *args: Any) -> Any:
        await self.lock.acquire()
        return await self.child.writev(*args)


class NeverReads(Translator):
    async def relay(self, fop: Any, *args: Any) -> Any:
        if fop.__name__ == "readv":
            await anyio.sleep_forever()
        return await super().relay(fop, *args)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize(
    ("cls", "contract", "fop", "method", "lines_below"),
    [
        (KeepsItsLock, "write_accepts_bytes_bytearray_and_memoryview", "writev", "writev", 1),
        (KeepsItsLock, "concurrent_appends_are_all_stored", "writev", "writev", 1),
        (NeverReads, "read_returns_written_data", "readv", "relay", 2),
    ],
)
def test_deadlock_is_reported_with_fop_and_line(cls, contract, fop, method, lines_below, backend, monkeypatch):
    monkeypatch.setattr("volgraph.testing.conformance.harness.SECONDS_MAX", 0.2)
    monkeypatch.setattr("volgraph.graph.runtime.tasks.DRAIN_SECONDS", 0.01)
    (chosen,) = (each for each in contracts() if each.title == contract)
    with pytest.raises(TimeoutError) as caught:
        anyio.run(chosen.prove, cls("mine", [Memory("brick")]), backend=backend)

    line = getattr(cls, method).__code__.co_firstlineno + lines_below
    place = f"{cls.__name__}.{method} (test_check.py:{line})"
    assert str(caught.value) == f"{fop} did not return in 0.2 seconds: blocked in {place}"


def test_contract_names_are_unique_and_some_are_brick_only() -> None:
    names = [each.title for each in contracts()]

    assert len(set(names)) == len(names) >= 80
    assert 0 < len(contracts(brick=False)) < len(names)


def test_invalid_factory_raises_type_error() -> None:
    with pytest.raises(TypeError, match=r"^the first argument of CopiesReads is its name"):
        check_conformance(lambda child: CopiesReads([child]))  # type: ignore[arg-type]
    for checker in (check_conformance, check_faults, *([check_against_directory] if host.IS_LINUX else [])):
        with pytest.raises(TypeError, match="the factory must return a translator, not None"):
            checker(lambda child: None)  # type: ignore[operator]
    with pytest.raises(TypeError, match="'writev' is not an operation: use WRITEV"):
        check_faults(lambda disks: disks[0], "writev")  # type: ignore[arg-type]


def test_error_common_to_all_contracts_is_reported_once() -> None:
    class Unready(Translator):
        async def start(self) -> None:
            raise ZeroDivisionError

    report = report_for(Unready)

    assert report.count("ZeroDivisionError") == 1
    assert f" and {len(contracts()) - 1} others: ZeroDivisionError()" in report


@pytest.mark.anyio
async def test_prove_notices_reads_that_change_the_case_of_letters() -> None:
    class Upper(Translator):
        async def readv(self, call: Any, fd: Any, size: int, offset: int, flags: int = 0) -> Data:
            reply = await self.child.readv(call, fd, size, offset, flags)
            return reply.with_data(bytes(reply.data).upper())

    with pytest.raises(AssertionError):
        for contract in contracts():
            await contract.prove(Upper("upper", [Memory("brick")]))
