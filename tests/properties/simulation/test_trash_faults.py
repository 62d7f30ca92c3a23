"""The trash keeps the old version through a power loss at any moment, and beside another client."""

from functools import partial

import pytest

from tests.support.trash_scenes import (
    DURABLE_LOSSES,
    power_loss_after_change_keeps_old_version,
    power_loss_keeps_old_versions,
    removal_beside_rival_loses_no_version,
    removal_of_last_two_links_keeps_the_file,
    removal_succeeds_after_a_cancelled_one,
)
from volgraph import testing


@pytest.mark.parametrize("replicas", ["a", "ab"], ids=["brick", "pair"])
@pytest.mark.parametrize("loss", DURABLE_LOSSES)
def test_every_state_after_a_power_loss_has_the_old_version(loss, replicas):
    testing.run(partial(power_loss_keeps_old_versions, loss, replicas), 0)


@pytest.mark.parametrize("stack", ["mirror", "pool"])
@pytest.mark.parametrize("loss", ["unlink", "rename"])
def test_removal_that_a_cluster_has_synced_does_not_outlast_its_item(loss, stack):
    for seed in range(4):
        testing.run(partial(power_loss_after_change_keeps_old_version, loss, stack, seed), seed)


def test_directories_whose_sync_was_refused_are_synced_for_the_next_item():
    testing.run(partial(power_loss_keeps_old_versions, "rewrite", first_syncs_fail=True), 0)


@pytest.mark.parametrize("servers", ["ab", "abc"], ids=["pair", "three"])
@pytest.mark.parametrize("rival", ["replace", "unlink"])
def test_removal_beside_another_client_loses_no_version(rival, servers):
    testing.run(partial(removal_beside_rival_loses_no_version, rival, servers), 0)


@pytest.mark.parametrize("servers", ["a", "ab", "abc"], ids=["server", "pair", "three"])
@pytest.mark.parametrize("rival", ["replace", "unlink"])
def test_file_is_kept_if_two_clients_remove_its_last_links(rival, servers):
    testing.run(partial(removal_of_last_two_links_keeps_the_file, rival, servers), 0)


@pytest.mark.parametrize("servers", ["a", "ab"], ids=["server", "pair"])
def test_cancelled_removal_does_not_fail_the_next(servers):
    testing.run(partial(removal_succeeds_after_a_cancelled_one, servers), 0)
