"""All checks follow one convention, and those for replicas find the legs that would restore deleted files."""

import errno
import inspect
import pickle
from typing import ClassVar

import attrs
import pytest

from tests.support.kit.replica_wrappers import Header, NoJournal
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.rules import blame_mirror
from volgraph import Translator, fail, testing
from volgraph.graph import Capability, ChildDown
from volgraph.graph.xdata import MISSED_KEY
from volgraph.testing import CheckFailed, afr, brick, node
from volgraph.testing.conformance.replicas import errnos, journal
from volgraph.translators import Memory, Unify
from volgraph.translators.common.missed_changes import object_of

# --- one convention ---------------------------------------------------------------------------------------------------


class ReversesReads(Translator):
    async def readv(self, *args):
        reply = await self.child.readv(*args)
        return reply.with_data(bytes(reply.data)[::-1])


def over_brick(child):
    return ReversesReads("garbles", [child])


def over_mirror(bricks):
    return ReversesReads("garbles", [blame_mirror("mirror", bricks)])


def unsynced(directory):
    (directory / "file").write_text("text")


def check_file(directory, promised):
    assert not promised or (directory / "file").read_text() == "text"


FAILING = {
    "check_conformance": (over_brick,),
    "check_in_mirror": (over_brick,),
    "check_against_directory": (over_brick,),
    "check_faults": (over_mirror,),
    "check_heal_faults": (over_mirror,),
    "check_consistency": (over_mirror,),
    "check_simulation": (node(ReversesReads, afr("mirror", brick("a"), brick("b"))),),
    "check_crash_safety": (unsynced, check_file),
}


@pytest.mark.parametrize("name", [name for name in testing.__all__ if name.startswith("check_")])
def test_every_check_takes_examples_seed_and_replay(name):
    assert {"examples", "seed", "replay"} <= inspect.signature(getattr(testing, name)).parameters.keys()


@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize("name", FAILING)
def test_every_check_raises_replayable_picklable_failure(name):
    check, arguments = getattr(testing, name), FAILING[name]
    with pytest.raises(CheckFailed) as found:
        check(*arguments, examples=100 if name == "check_crash_safety" else 3, seed=1)
    with pytest.raises(CheckFailed) as replayed:
        check(*arguments, seed=1, replay=found.value.replay)

    assert replayed.value.replay == found.value.replay
    assert str(pickle.loads(pickle.dumps(found.value))) == str(found.value)


@pytest.mark.parametrize("name", FAILING)
def test_every_check_rejects_invalid_arguments(name):
    check, arguments = getattr(testing, name), FAILING[name]
    with pytest.raises(ValueError, match="examples=0"):
        check(*arguments, examples=0)
    with pytest.raises(ValueError, match="nonsense"):
        check(*arguments, replay="nonsense")


# --- selecting contracts ----------------------------------------------------------------------------------------------


def test_stack_containing_mirror_passes_conformance_suite():
    result = testing.check_conformance(lambda child: blame_mirror("mirror", [Memory("other"), child]), examples=1)

    assert result.contracts > 100
    assert "stat_reports_open_fd_count_in_xdata" in result.inapplicable


def test_misspelt_contract_declaration_is_refused_with_suggestion():
    class Declares(Translator):
        changed_contracts: ClassVar = {"read_returns_writen_data": "a typo"}

    with pytest.raises(ValueError, match=r"Declares\.changed_contracts.*read_returns_written_data"):
        testing.check_conformance(lambda child: Declares("declares", [child]))


# --- what afr requires of a child -------------------------------------------------------------------------------------


@attrs.define(eq=False)
class VolatileJournal(Translator):
    """Returns only the journals of objects that were blamed since it started."""

    blamed: bool = attrs.field(init=False, default=False)

    def xattrop(self, *args):
        self.blamed = True
        return self.child.xattrop(*args)

    def fxattrop(self, *args):
        self.blamed = True
        return self.child.fxattrop(*args)

    async def getxattr(self, call, loc, name):
        reply = await self.child.getxattr(call, loc, name)
        return attrs.evolve(reply, values={name: b""}) if name == MISSED_KEY and not self.blamed else reply


class DropsWithDirectory(Translator):
    async def getxattr(self, call, loc, name):
        if name == MISSED_KEY:
            await self.child.stat(call.with_xdata(None), type(loc)(object_of(call.asked(name))[0]))
        return await self.child.getxattr(call, loc, name)


class DropsChildDown(Translator):
    def notify(self, event):
        if not isinstance(event, ChildDown):
            super().notify(event)


def mapping(fop, old, new):
    async def mapped(self, *args):
        try:
            return await getattr(self.child, fop)(*args)
        except OSError as error:
            raise fail(new if error.errno == old else error.errno) from None

    return type("Maps", (Translator,), {fop: mapped})


@pytest.mark.parametrize(
    ("leg", "contract"),
    [
        (NoJournal, "xattrop_journals_the_entries_of_a_directory"),
        (VolatileJournal, "journal_and_pending_counters_survive_restart"),
        (DropsWithDirectory, "journal_survives_removal_of_its_directory"),
        (mapping("readv", errno.EBADMSG, errno.EIO), "damage_is_reported_as_ebadmsg_or_euclean"),
        (mapping("lookup", errno.ENOTCONN, errno.ENOENT), "lookup_on_unreachable_brick_is_enotconn"),
        (mapping("writev", errno.ENOTCONN, errno.EIO), "lost_reply_is_reported_as_unknown_outcome"),
        (DropsChildDown, "child_down_and_child_up_events_are_propagated"),
    ],
)
def test_leg_that_breaks_replica_requirement_fails_its_contract(leg, contract, monkeypatch):
    monkeypatch.setattr("volgraph.testing.conformance.harness.EVENT_SECONDS", 0.01)
    with pytest.raises(CheckFailed) as caught:
        testing.check_conformance(lambda child: leg("leg", [child]), only=journal.contracts + errnos.contracts)

    assert caught.value.replay.split(",")[0] == contract


def test_conformance_check_rejects_journal_losing_leg_inside_mirror():
    with pytest.raises(CheckFailed, match="every_replica_of_mirror_stores_journal"):
        testing.check_conformance(
            lambda child: blame_mirror("mirror", [Memory("a"), NoJournal("leg", [child])]), only=journal.contracts
        )


def test_declared_journal_loss_skips_journal_contracts():
    class Declared(NoJournal):
        loses = frozenset({Capability.JOURNAL})

    result = testing.check_conformance(lambda child: Declared("leg", [child]), only=journal.contracts)

    assert "journal_survives_removal_of_its_directory" in result.inapplicable


@pytest.mark.nightly
def test_leg_that_changes_file_sizes_is_safe_in_mirror():
    result = testing.check_in_mirror(lambda child: Header("header", [child]), examples=1)

    assert result.scenarios == 13
    assert result.outages >= result.scenarios


@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize("leg", [NoJournal, VolatileJournal, DropsWithDirectory])
def test_leg_that_loses_journal_fails_mirror_check(leg):
    with pytest.raises(CheckFailed) as caught:
        testing.check_in_mirror(lambda child: leg("leg", [child]), positions=["leg"], examples=1)

    assert "offline a" in caught.value.replay


def test_mirror_check_shrinks_failing_scenario():
    with pytest.raises(CheckFailed) as caught:
        testing.check_in_mirror(lambda child: NoJournal("leg", [child]), positions=["leg"], examples=1)

    assert caught.value.replay.count(";") < 8


@pytest.mark.parametrize("seed", range(12))
def test_removed_file_stays_invisible_while_heal_deletes_it(seed):
    """A pool takes many steps to reply, so the heal can overtake a lookup or a listing."""
    testing.check_in_mirror(
        brick=lambda: Unify("pool", [Memory("x"), Memory("y")], namespace=Memory("names")),
        seed=seed,
        replay="leg: write /f 1; write /g 1; offline a; unlink /f; unlink /g",
    )
