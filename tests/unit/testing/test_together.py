"""The contracts for several callers at once: who has no lock, or keeps what it has read too long, is named."""

from typing import Any

import pytest

from tests.support.kit.stale_cache import Remembers
from volgraph import testing
from volgraph.graph import Translator, Written
from volgraph.testing.conformance.concurrency import together


class Blocks(Translator):
    """Write whole blocks of 8 bytes, as a cipher does, and take no lock between reading and writing."""

    async def writev(self, call: Any, fd: Any, data: Any, offset: int, flags: int = 0) -> Written:
        before = offset % 8
        old = bytes((await self.child.readv(call, fd, 1000, offset - before)).data)
        new = old[:before] + bytes(data) + old[before + len(data) :]
        await self.child.writev(call, fd, new[: -(-(before + len(data)) // 8) * 8], offset - before, flags)
        return Written(len(data))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize(
    ("make", "broken"),
    [
        (Blocks, "writes_side_by_side_at_once_are_all_kept"),
        (Remembers, "who_reads_after_a_write_sees_it_whatever_was_read_meanwhile"),
    ],
)
def test_what_goes_wrong_only_with_several_callers_is_named(make: Any, broken: str, backend: str) -> None:
    chosen = [contract for contract in together.contracts if contract.name == broken]

    with pytest.raises(AssertionError, match=broken):
        testing.check(lambda child: make("tested", [child]), only=chosen, backend=backend)


def test_contracts_are_left_out_by_name_with_a_reason() -> None:
    left_out = {"writes_side_by_side_at_once_are_all_kept": "this cipher has one writer"}
    only = [
        contract for contract in together.contracts if "writes_side" in contract.name or "read_whole" in str(contract)
    ]

    told = str(testing.check(lambda child: Blocks("blocks", [child]), only=only, without=left_out))

    assert told == ("1 contracts passed\nskipped writes_side_by_side_at_once_are_all_kept: this cipher has one writer")
    with pytest.raises(ValueError, match="no contract 'writes_side_by_side'; the nearest is 'writes_side_by_side_at"):
        testing.check(lambda child: child, without={"writes_side_by_side": "?"})
    with pytest.raises(TypeError, match="give a reason"):
        testing.check(lambda child: child, without=["writes_side_by_side"])  # type: ignore[arg-type]
