"""The kit's entry points write every byte value, and report a wrong one briefly."""

from collections.abc import Callable

import pytest

from tests.support.rules import blame_mirror, blame_plan
from volgraph import Translator, testing
from volgraph.testing.conformance import contracts
from volgraph.testing.payloads import as_source


def translating(table: bytes) -> type[Translator]:
    class Translating(Translator):
        async def readv(self, call, fd, size, offset, flags=0):
            reply = await self.child.readv(call, fd, size, offset, flags)
            return reply.with_data(bytes(reply.data).translate(table))

    return Translating


def in_mirror(layer: type[Translator]) -> Callable:
    return lambda disks: layer("layer", [blame_mirror("mirror", disks)])


def over_brick(layer: type[Translator]) -> Callable:
    return lambda disk: layer("layer", [disk])


LARGE = [each for each in contracts() if each.title.startswith("large_unaligned")]
MIRROR = blame_plan("mirror", testing.brick("a"), testing.brick("b"))
ENTRY_POINTS = {
    "conformance": lambda layer: testing.check_conformance(over_brick(layer), only=LARGE),
    "mirror": lambda layer: testing.check_in_mirror(over_brick(layer), replay="above: write /f 300"),
    "directory": lambda layer: testing.check_against_directory(over_brick(layer), examples=8),
    "faults": lambda layer: testing.check_faults(in_mirror(layer), faults_max=0),
    "consistency": lambda layer: testing.check_consistency(in_mirror(layer), replay="0 one put x"),
}


@pytest.mark.parametrize("run", ENTRY_POINTS.values(), ids=ENTRY_POINTS)
def test_checks_report_corruption_of_one_byte_value_briefly(run: Callable) -> None:
    with pytest.raises(testing.CheckFailed) as caught:
        run(translating(bytes.maketrans(b"q", b"Q")))
    assert max(map(len, caught.value.report.splitlines())) < 300


def test_payload_contains_every_byte_value() -> None:
    assert set(testing.payload(256)) == set(testing.payload(257, 77)) == set(range(256))


@pytest.mark.parametrize("value", [b"", b"abc", testing.payload(5000, 64), testing.payload(256) + b"tail"], ids=len)
def test_payload_shorthand_evaluates_to_original_bytes(value: bytes) -> None:
    assert len(as_source(value)) < 30
    assert eval(as_source(value), {"payload": testing.payload}) == value
