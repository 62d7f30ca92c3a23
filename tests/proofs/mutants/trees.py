"""Planted bugs in tiered trees and in the use of stamps.

Each is detected by the regression scenario of its rule. The no-bug controls are the unit tests that run the same
scenarios with the same arguments.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any
from unittest import mock

from tests.proofs.mutants.detectors import Detector, Mutant
from tests.support.simulation import removal_scenarios
from tests.support.simulation import tiered_scenarios as scenarios
from volgraph.graph import Fd, Outcome, Translator
from volgraph.translators.cluster.afr.blame import fops, journal, reconfigure, rules, tombstones
from volgraph.translators.cluster.afr.blame.heal import data, resync
from volgraph.translators.cluster.afr.blame.read import lookup
from volgraph.translators.cluster.afr.blame.txn import dir_write, inode_write, transaction
from volgraph.translators.cluster.afr.mirror.assembly import Assembly
from volgraph.translators.cluster.afr.mirror.replicas import SuspectReplicas
from volgraph.translators.cluster.afr.mirror.scan import JoinedIndices
from volgraph.translators.cluster.afr.strict import fops as strict_fops

type Plant = Callable[[], AbstractContextManager[object]]


def by_test(invariant: str, test: Callable[..., None], *args: Any) -> Detector:
    def detect() -> str:
        try:
            test(*args)
        except (AssertionError, OSError, ExceptionGroup) as error:
            return f"{invariant}: {test.__name__} fails with {type(error).__name__}"
        return ""

    return detect


def replacing(owner: object, name: str, new: object) -> Plant:
    return partial(mock.patch.object, owner, name, new)


async def do_nothing(*_: object) -> None:
    pass


def release_immediately(self: Assembly, fd: Fd, _: object) -> None:
    Translator.release(self, fd)
    self.files.released(fd)


def stamp_never_counts(*_: object) -> bool:
    return False


def any_stamp_counts(drift: object, *facts: Any) -> bool:
    return rules.stamp_rules_out_edit(b"no" if drift else None, *facts)


def stamp_counts_after_a_rollback(drift: object, *facts: Any) -> bool:
    return rules.stamp_rules_out_edit(drift, *facts[:-1], False)


async def first_success_counts(mirror: Any, call: Any, target: Any, values: Any) -> Any:
    outcomes: list[Outcome[Any]] = await inode_write.fan_out(
        mirror.children, inode_write._fop(target), call, target, inode_write.ADD, values
    )
    return next(each.reply for each in outcomes if each.ok)


async def open_empty_index(self: JoinedIndices, fd: Fd, _: object) -> None:
    fd.slots[self] = []


TREES = (
    Mutant(
        "L65",
        "an fd is released before the unlock that goes through it",
        replacing(Assembly, "_release_after", release_immediately),
        by_test("bounded-time", scenarios.release_does_not_overtake_queued_unlock),
    ),
    Mutant(
        "L66",
        "an inner mirror replaces the caller's expectation with its own",
        replacing(dir_write, "expected_by", lambda _: None),
        by_test("differences-recorded", scenarios.stale_subtree_does_not_rename_replaced_file),
    ),
    Mutant(
        "L67",
        "a write that a server executed late is taken for an out-of-band edit",
        replacing(journal, "stamp_rules_out_edit", stamp_never_counts),
        by_test("differences-recorded", scenarios.slow_server_does_not_resurrect_old_data, 1, scenarios.remove),
    ),
    Mutant(
        "L68",
        "a stamp that reports drift counts as proof, too",
        replacing(journal, "stamp_rules_out_edit", any_stamp_counts),
        by_test("differences-recorded", scenarios.edit_on_offline_replica_survives_unlink),
    ),
    Mutant(
        "L69",
        "the journal of a rolled-back brick overwrites a later stamped write",
        replacing(journal, "stamp_rules_out_edit", stamp_counts_after_a_rollback),
        by_test("differences-recorded", scenarios.stamped_write_newer_than_its_blame_is_kept),
    ),
    Mutant(
        "L70",
        "an inner mirror returns the drift of one replica",
        replacing(fops, "with_agreed_drift", lambda xdata, _: xdata),
        by_test("differences-recorded", scenarios.inner_mirror_reports_unchanged_only_if_all_replicas_do, "n01"),
    ),
    Mutant(
        "L71",
        "a replica that misses a dirty flag from above is not blamed",
        replacing(inode_write, "_change_flags", first_success_counts),
        by_test("differences-recorded", scenarios.replica_that_missed_flag_update_is_healed, 1),
    ),
    Mutant(
        "L72",
        "a lookup returns the dirty flag of one replica",
        replacing(lookup, "highest", lambda _: {}),
        by_test("heal-converges", scenarios.surplus_flag_is_reported_and_removable, 1),
    ),
    Mutant(
        "L73",
        "a served mirror shows an empty heal index",
        replacing(JoinedIndices, "open", open_empty_index),
        by_test("heal-converges", scenarios.heal_finds_missed_writes_in_served_mirror_index),
    ),
    Mutant(
        "L74",
        "a mirror heals from an inner mirror that has an unknown outcome",
        replacing(fops, "lookup_settled", lookup.lookup),
        by_test(
            "differences-recorded",
            scenarios.inner_mirror_settles_interrupted_write_before_outer_heal,
            "n00",
        ),
    ),
    Mutant(
        "L75",
        "a served mirror forgets its power loss before the mirror above has healed it",
        replacing(SuspectReplicas, "report_to_mirror_above", do_nothing),
        by_test("differences-recorded", scenarios.outer_mirror_heals_power_loss_of_served_mirror, ["n0"]),
    ),
    Mutant(
        "L76",
        "suspect subtrees are compared before their own replicas are equal",
        replacing(resync, "UNRECONCILED", None),
        by_test(
            "differences-recorded",
            scenarios.inner_mirrors_heal_first_after_total_power_loss,
        ),
    ),
    Mutant(
        "L77",
        "a split-brain below loses the generation numbers of the mirror above",
        replacing(data, "keep_keys_from_above", do_nothing),
        by_test("heal-converges", scenarios.diverged_pair_is_not_mistaken_for_restored_backup, True, 0),
    ),
    Mutant(
        "L78",
        "a write that bypasses the mirror above is stamped",
        replacing(transaction, "BYPASS_KEY", "volgraph.ignored"),
        by_test(
            "differences-recorded",
            scenarios.write_bypassing_outer_mirror_counts_as_edit,
            "its server",
            False,
        ),
    ),
    Mutant(
        "L79",
        "an inner mirror that gives up its only current replica stays trusted",
        replacing(reconfigure, "report_possible_loss", lambda *_, on: do_nothing()),
        by_test(
            "differences-recorded",
            scenarios.changes_on_lost_leaf_are_restored_from_another_site,
            "auto",
            "accept",
        ),
    ),
    Mutant(
        "L101",
        "a removed object is found by gfid on the replica that missed the removal",
        replacing(tombstones, "may_be_removed", lambda *_: False),
        by_test("no-resurrection", removal_scenarios.upper_heal_does_not_restore_removed_object, "rename"),
    ),
    Mutant(
        "L102",
        "an xattrop of zeros blames an offline replica",
        replacing(inode_write, "_reads_counters", lambda *_: False),
        by_test("sound-blame", removal_scenarios.xattrop_of_zeros_blames_no_replica),
    ),
    Mutant(
        "L130",
        "a strict mirror locks a removed object that is still parked",
        replacing(strict_fops, "_named_only", lambda call: call),
        by_test("no-resurrection", removal_scenarios.parked_tree_is_stale_by_gfid),
    ),
)
