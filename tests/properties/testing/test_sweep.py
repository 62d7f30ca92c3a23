"""A fault sweep passes a correct replicator, and reports a replayable violation for a broken one."""

import asyncio
import errno
from collections.abc import Sequence

import pytest

from tests.support.rules import blame_mirror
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
from volgraph.testing.sweeps.sweep import EVERYWHERE, Drawn, Every, Given, SweepReport, sweep, sweep_heal

NO_HEAL = [name for name in INVARIANTS if name != "heal-converges"]


def toy(fault: str = "") -> Replicate:
    def replicate(children: Sequence[Translator]) -> Translator:
        return Toy("toy", children, fault=fault)

    return replicate


def sweep_toy(copies: int = 2, faults_max: int | None = None) -> SweepReport:
    return sweep(toy(), WRITEV, copies, quorum=Majority(copies), invariants=NO_HEAL, faults_max=faults_max)


@pytest.mark.nightly
def test_correct_two_way_replicator_passes_every_schedule() -> None:
    report = sweep_toy()

    assert not report.violations, report
    assert report.schedules > 1000
    assert report.acked > 50
    assert report.refused > 50


def test_correct_three_way_replicator_passes_with_two_faults() -> None:
    report = sweep_toy(copies=3, faults_max=2)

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
def test_broken_replicator_violates_expected_invariant(fault: str, invariant: str) -> None:
    of_three = {"quorum": Majority(3), "faults_max": 2}
    report = sweep(toy(fault), WRITEV, 3, **of_three, invariants=[invariant], stop_at_first=True)

    assert report.broken.get(invariant, 0) > 0, report


def test_ack_without_post_op_quorum_causes_stale_read() -> None:
    """The op is lost on one child, and the post-op on the only others that could blame it."""
    report = sweep(
        toy("F01"), WRITEV, 3, quorum=Majority(3), invariants=["no-stale-reads"], faults_max=3, stop_at_first=True
    )

    assert report.violations, report
    assert report.violations[0].faults >= 2


def test_violation_replays_from_its_fates() -> None:
    found = sweep(toy("F10"), WRITEV, 2, quorum=Majority(2), invariants=["sound-blame"], stop_at_first=True).violations[
        0
    ]

    again = sweep(toy("F10"), WRITEV, 2, quorum=Majority(2), invariants=["sound-blame"], given=found.fates)

    assert again.violations == [found]


def test_fate_repr_evaluates_to_same_fate() -> None:
    fates = [OK, LATE, REPLY_LATE, REQUEST_LOST, REPLY_LOST, failing(errno.ENOSPC), failing_late(errno.EIO), short(3)]
    names = {name: getattr(injection, name) for name in dir(injection)}

    assert eval(repr(fates), names) == fates


def test_default_afr_passes_single_fault_sweep() -> None:
    report = sweep(lambda copies: blame_mirror("mirror", copies), faults_max=1)

    assert report.schedules > 30
    assert not report.violations, report


class Cipher(Translator):
    key = 1

    def xor(self, data):
        return bytes(byte ^ self.key for byte in bytes(data))

    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, self.xor(data), offset, flags)

    async def readv(self, call, fd, size, offset, flags=0):
        reply = await self.child.readv(call, fd, size, offset, flags)
        return reply.with_data(self.xor(reply.data))


class OtherCipher(Cipher):
    key = 2


@pytest.mark.parametrize(("search", "faults"), [(sweep, 1), (sweep_heal, 0)])
def test_sweep_accepts_cipher_above_mirror(search, faults: int) -> None:
    report = search(lambda copies: Cipher("cipher", [blame_mirror("mirror", copies)]), faults_max=faults)

    assert not report.violations, report


def test_sweep_detects_bug_below_cipher() -> None:
    def below_a_cipher(fault: str) -> SweepReport:
        how = {"quorum": Majority(2), "invariants": ["acked-writes-kept", "sound-blame"], "faults_max": 1}
        return sweep(lambda copies: Cipher("cipher", [toy(fault)(copies)]), **how)

    assert not below_a_cipher("").broken
    assert "sound-blame" in below_a_cipher("F10").broken


@pytest.mark.parametrize("first", [OtherCipher, Translator])
def test_sweep_refuses_replicas_with_different_encodings(first) -> None:
    with pytest.raises(ValueError, match=r"use check_in_mirror"):
        sweep(
            lambda copies: blame_mirror("mirror", [first("one", copies[:1]), Cipher("two", copies[1:])]), faults_max=0
        )


def test_random_schedules_are_determined_by_seed() -> None:
    reports = [
        sweep(toy(), WRITEV, 3, quorum=Majority(3), invariants=["quorum-in-every-phase"], drawn=50, seed=seed)
        for seed in (1, 1, 2)
    ]

    assert reports[0].acked == reports[1].acked
    assert reports[0].drawn == 50
    assert 40 <= reports[0].schedules <= 50


def test_duplicate_random_schedules_count_once() -> None:
    fates = {Phase.OP: (OK, failing(28))}

    assert sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, fates=fates, drawn=200).schedules == 4


@pytest.mark.nightly
def test_sweep_parts_add_up_to_whole_sweep() -> None:
    whole = sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, faults_max=2)
    parts = [
        sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, faults_max=2, part=(number, 3))
        for number in range(3)
    ]

    assert sum(part.schedules for part in parts) == whole.schedules + 2  # the one without faults is in all three
    assert sum(part.acked for part in parts) == whole.acked + 2
    assert all(part.schedules > whole.schedules / 5 for part in parts)


def test_faults_are_injected_only_in_named_phases() -> None:
    report = sweep(toy(), WRITEV, 2, quorum=Majority(2), invariants=NO_HEAL, fates={Phase.OP: (OK, failing(28))})

    assert report.schedules == 4


def test_exhaustive_chooser_yields_each_sequence_once() -> None:
    every, runs = Every(), []
    for _ in every.runs():
        first = every.choose("abc")
        runs.append(first + (every.choose("xy") if first != "b" else ""))

    assert runs == ["ax", "ay", "b", "cx", "cy"]


def test_exhaustive_chooser_respects_fault_limit() -> None:
    every, runs = Every(faults_max=1), []
    for _ in every.runs():
        runs.append("".join(every.choose("ab") for _ in range(3)))

    assert sorted(runs) == ["aaa", "aab", "aba", "baa"]


def test_random_chooser_respects_fault_limit() -> None:
    drawn, faults = Drawn(1, 300, faults_max=2), []
    for _ in drawn.runs():
        faults.append("".join(drawn.choose("ab") for _ in range(30)).count("b"))

    assert set(faults) == {0, 1, 2}


def test_random_chooser_varies_and_given_chooser_replays_fates() -> None:
    drawn = Drawn(1, 20)
    given = Given([REQUEST_LOST])

    assert {drawn.choose("ab") for _ in drawn.runs()} == {"a", "b"}
    assert [given.choose(EVERYWHERE[Phase.OP]) for _ in range(2)] == [REQUEST_LOST, OK]
    with pytest.raises(ValueError, match="not possible at this fop"):
        Given([REQUEST_LOST]).choose([OK])


def test_sweep_hints_at_consistency_check_when_loop_is_needed():
    class Waits(Translator):
        async def relay(self, fop, *args):
            async with asyncio.timeout(1):
                return await super().relay(fop, *args)

    with pytest.raises(RuntimeError) as caught:
        testing.check_faults(lambda disks: Waits("waits", disks), copies=1)

    assert "asyncio or anyio with check_consistency" in caught.value.__notes__[0]
