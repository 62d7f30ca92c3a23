"""The sweep finds what is wrong with a replicator and says how to see it again; with a right one it finds nothing."""

import asyncio
import errno
from collections.abc import Sequence

import pytest

from tests.support.simulation.toy_replicator import Toy
from volgraph import testing
from volgraph.graph import Translator
from volgraph.testing.sweeps import injection
from volgraph.testing.sweeps.harness import Replicate
from volgraph.testing.sweeps.injection import (
    LATE,
    OK,
    REPLY_LATE,
    REPLY_LOST,
    REQUEST_LOST,
    Phase,
    failing,
    failing_late,
    short,
)
from volgraph.testing.sweeps.invariants import INVARIANTS, Majority
from volgraph.testing.sweeps.operations import WRITEV
from volgraph.testing.sweeps.sweep import EVERYWHERE, Drawn, Every, Given, SweepReport, sweep
from volgraph.translators import Afr

NO_HEAL = [name for name in INVARIANTS if name != "heal-converges"]


def toy(fault: str = "") -> Replicate:
    def replicate(children: Sequence[Translator]) -> Translator:
        return Toy("toy", children, fault=fault)

    return replicate


def swept(copies: int = 2, faults_max: int | None = None) -> SweepReport:
    return sweep(toy(), WRITEV, copies, quorum=Majority(copies), invariants=NO_HEAL, faults_max=faults_max)


def test_every_schedule_of_a_right_replicator_of_two_passes() -> None:
    report = swept()

    assert not report.violations, report
    assert report.schedules > 1000
    assert report.acked > 50
    assert report.refused > 50


def test_a_right_replicator_of_three_passes_with_up_to_two_faults() -> None:
    report = swept(copies=3, faults_max=2)

    assert not report.violations, report
    assert report.schedules > 500


@pytest.mark.parametrize(
    ("fault", "invariant"),
    [
        ("F01", "quorum-in-every-phase"),
        ("F02", "quorum-in-every-phase"),
        ("F10", "sound-blame"),
        ("mute", "no-stale-reads"),
        ("mute", "differences-recorded"),
        ("slander", "acked-writes-kept"),
    ],
)
def test_a_broken_replicator_is_found_by_the_invariant_it_breaks(fault: str, invariant: str) -> None:
    of_three = {"quorum": Majority(3), "faults_max": 2}
    report = sweep(toy(fault), WRITEV, 3, **of_three, invariants=[invariant], stop_at_first=True)

    assert report.broken.get(invariant, 0) > 0, report


def test_an_ack_without_post_op_quorum_shows_as_a_stale_read_too() -> None:
    """Three faults, all needed: the op is lost at one child, and post-op at the only other ones that could tell."""
    report = sweep(
        toy("F01"), WRITEV, 3, quorum=Majority(3), invariants=["no-stale-reads"], faults_max=3, stop_at_first=True
    )

    assert report.violations, report
    assert report.violations[0].faults >= 2


def test_a_violation_can_be_replayed_by_its_fates() -> None:
    found = sweep(toy("F10"), WRITEV, 2, quorum=Majority(2), invariants=["sound-blame"], stop_at_first=True).violations[
        0
    ]

    again = sweep(toy("F10"), WRITEV, 2, quorum=Majority(2), invariants=["sound-blame"], given=found.fates)

    assert again.violations == [found]


def test_each_violation_is_replayed_by_the_call_that_it_prints() -> None:
    how = {"quorum": Majority(2), "invariants": ["I05"]}
    found = testing.sweep(toy("F10"), WRITEV, 2, faults_max=1, **how).violations

    assert found
    for each in found[:3]:
        call = each.replay.replace("...", "toy, WRITEV, 2, **how")
        names = {name: getattr(testing, name) for name in ("sweep", "OK", "REQUEST_LOST", "REPLY_LOST", "failing")}
        replayed = eval(call, {**names, "errno": errno, "toy": toy("F10"), "WRITEV": WRITEV, "how": how})
        assert replayed.schedules == 1
        assert each in replayed.violations
        assert each.invariant == "I05"


def test_each_kind_of_fate_is_printed_as_python_that_makes_it() -> None:
    fates = [OK, LATE, REPLY_LATE, REQUEST_LOST, REPLY_LOST, failing(errno.ENOSPC), failing_late(errno.EIO), short(3)]
    names = {name: getattr(injection, name) for name in dir(injection)}

    assert eval(repr(fates), names) == fates


def test_an_afr_is_swept_as_one_writes_it() -> None:
    report = sweep(lambda copies: Afr("mirror", copies), faults_max=1)

    assert report.schedules > 30
    assert not report.violations, report


class Cipher(Translator):
    key = 1

    def turned(self, data):
        return bytes(byte ^ self.key for byte in bytes(data))

    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, self.turned(data), offset, flags)

    async def readv(self, call, fd, size, offset, flags=0):
        reply = await self.child.readv(call, fd, size, offset, flags)
        return reply.with_data(self.turned(reply.data))


class OtherCipher(Cipher):
    key = 2


@pytest.mark.parametrize(("search", "faults"), [(sweep, 1), (testing.sweep_heal, 0)])
def test_a_cipher_is_not_accused_for_the_bytes_that_it_stores(search, faults: int) -> None:
    report = search(lambda copies: Cipher("cipher", [Afr("mirror", copies)]), faults_max=faults)

    assert not report.violations, report


def test_a_fault_below_a_cipher_is_found_all_the_same() -> None:
    def below_a_cipher(fault: str) -> SweepReport:
        how = {"quorum": Majority(2), "invariants": ["acked-writes-kept", "sound-blame"], "faults_max": 1}
        return sweep(lambda copies: Cipher("cipher", [toy(fault)(copies)]), **how)

    assert not below_a_cipher("").broken
    assert "sound-blame" in below_a_cipher("F10").broken


@pytest.mark.parametrize("first", [OtherCipher, Translator])
def test_disks_that_hold_the_same_contents_differently_are_for_hunt(first) -> None:
    with pytest.raises(ValueError, match=r"use check_in_mirror"):
        sweep(lambda copies: Afr("mirror", [first("one", copies[:1]), Cipher("two", copies[1:])]), faults_max=0)


def test_drawn_schedules_follow_the_seed() -> None:
    reports = [
        sweep(toy(), WRITEV, 3, quorum=Majority(3), invariants=["quorum-in-every-phase"], drawn=50, seed=seed)
        for seed in (1, 1, 2)
    ]

    assert reports[0].acked == reports[1].acked
    assert reports[0].drawn == 50
    assert 40 <= reports[0].schedules <= 50


def test_drawn_schedules_that_are_the_same_count_once() -> None:
    fates = {Phase.OP: (OK, failing(28))}

    assert sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, fates=fates, drawn=200).schedules == 4


def test_the_parts_of_a_sweep_are_the_whole() -> None:
    whole = sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, faults_max=2)
    parts = [
        sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, faults_max=2, part=(number, 3))
        for number in range(3)
    ]

    assert sum(part.schedules for part in parts) == whole.schedules + 2  # the one without faults is in all three
    assert sum(part.acked for part in parts) == whole.acked + 2
    assert all(part.schedules > whole.schedules / 5 for part in parts)


def test_only_the_phases_named_have_fates() -> None:
    report = sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, fates={Phase.OP: (OK, failing(28))})

    assert report.schedules == 4


def test_every_makes_each_run_of_choices_once() -> None:
    every, runs = Every(), []
    for _ in every.runs():
        first = every.choose("abc")
        runs.append(first + (every.choose("xy") if first != "b" else ""))

    assert runs == ["ax", "ay", "b", "cx", "cy"]


def test_every_keeps_to_the_bound_on_faults() -> None:
    every, runs = Every(faults_max=1), []
    for _ in every.runs():
        runs.append("".join(every.choose("ab") for _ in range(3)))

    assert sorted(runs) == ["aaa", "aab", "aba", "baa"]


def test_drawn_keeps_to_the_bound_on_faults() -> None:
    drawn, faults = Drawn(1, 300, faults_max=2), []
    for _ in drawn.runs():
        faults.append("".join(drawn.choose("ab") for _ in range(30)).count("b"))

    assert set(faults) == {0, 1, 2}


def test_drawn_and_given_choices_are_what_they_say() -> None:
    drawn = Drawn(1, 20)
    given = Given([REQUEST_LOST])

    assert {drawn.choose("ab") for _ in drawn.runs()} == {"a", "b"}
    assert [given.choose(EVERYWHERE[Phase.OP]) for _ in range(2)] == [REQUEST_LOST, OK]
    with pytest.raises(ValueError, match="not possible at this fop"):
        Given([REQUEST_LOST]).choose([OK])


def test_a_translator_that_needs_an_event_loop_is_told_where_to_go():
    class Waits(Translator):
        async def relay(self, fop, *args):
            async with asyncio.timeout(1):
                return await super().relay(fop, *args)

    with pytest.raises(RuntimeError) as caught:
        testing.sweep(lambda disks: Waits("waits", disks), copies=1)

    assert "asyncio or anyio with check_consistency" in caught.value.__notes__[0]
