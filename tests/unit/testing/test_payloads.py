"""The kit's entry points write every byte value except `a` to `z`, and report a wrong one briefly."""

import string
from collections.abc import Callable

import pytest

from volgraph import Translator, testing
from volgraph.testing.payloads import as_source
from volgraph.translators import Afr


def translating(table: bytes) -> type[Translator]:
    class Translating(Translator):
        async def readv(self, call, fd, size, offset, flags=0):
            reply = await self.child.readv(call, fd, size, offset, flags)
            return reply.with_data(bytes(reply.data).translate(table))

    return Translating


def sweep(layer: type[Translator]) -> None:
    report = testing.sweep(lambda disks: layer("layer", [Afr("mirror", disks)]), faults_max=0)
    if report.violations:
        raise AssertionError(str(report))


ENTRY_POINTS = {
    "check": lambda layer: testing.check(lambda disk: layer("layer", [disk])),
    "like_a_directory": lambda layer: testing.like_a_directory(lambda disk: layer("layer", [disk]), steps=500),
    "sweep": sweep,
    "hunt": lambda layer: testing.hunt(lambda disks: layer("layer", [Afr("mirror", disks)]), copies=3, scenes=2),
}
LOSSY = {
    "seven bits": bytes(byte & 0x7F for byte in range(256)),
    "one byte": bytes.maketrans(b"\r", b"\n"),
}
entry_points = pytest.mark.parametrize("run", ENTRY_POINTS.values(), ids=ENTRY_POINTS)


@entry_points
@pytest.mark.parametrize("table", LOSSY.values(), ids=LOSSY)
def test_a_translator_that_corrupts_binary_data_fails_with_a_short_report(run: Callable, table: bytes) -> None:
    with pytest.raises(AssertionError) as caught:
        run(translating(table))
    assert max(map(len, str(caught.value).splitlines())) < 300


@entry_points
def test_a_translator_that_upper_cases_passes(run: Callable) -> None:
    run(translating(bytes(range(256)).upper()))


def test_a_payload_has_every_byte_value_but_lower_case_letters() -> None:
    assert bytes(sorted(set(range(256)) - set(testing.payload(230, 77)))) == string.ascii_lowercase.encode()


@pytest.mark.parametrize("value", [b"", b"abc", testing.payload(5000, 64), testing.payload(230) + b"tail"], ids=len)
def test_the_shorthand_in_reports_evaluates_to_the_bytes(value: bytes) -> None:
    assert len(as_source(value)) < 30
    assert eval(as_source(value), {"payload": testing.payload}) == value
