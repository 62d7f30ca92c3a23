"""`check_replicator` runs the checks that apply, destroys a disk, and reports what it has covered."""

import errno
from functools import partial

import anyio
import attrs
import pytest

from examples.quorum import Quorum, Transaction
from tests.proofs import chain
from tests.proofs.quorum_bugs import replicator
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.kit.write_all import WriteAll
from tests.support.simulation import quorum as stores
from volgraph import Translator
from volgraph.testing import APPEND, CheckFailed, check_faults, check_replicator
from volgraph.translators import Afr

write_all = partial(WriteAll, "top")


def test_correct_replicator_passes_every_stage():
    result = check_replicator(replicator(), examples=4)

    assert [*result.passed] == ["consistency", "stack", "faults", "heal-faults"]
    assert all(word in result.passed["consistency"] for word in ("acknowledged: put", "append", "destroyed"))
    assert "heal-converges" in result.left_out


class OneCopy(WriteAll):
    """Refuses every call without its first disk, which is always safe."""

    async def relay(self, fop, *args, **kwargs):
        return await getattr(self.children[0], fop.__name__)(*args, **kwargs)


def test_replicator_with_one_copy_fails_unless_it_tolerates_no_loss():
    with pytest.raises(CheckFailed, match="pass tolerates_loss=False") as caught:
        check_replicator(partial(OneCopy, "top"))

    assert caught.value.replay == "consistency: 0 one put x; 1 a destroyed"
    assert "DESTROYED" in caught.value.svg()
    with pytest.raises(CheckFailed):
        check_replicator(partial(OneCopy, "top"), replay=f"{caught.value.replay}; 5 one get z")
    assert check_replicator(replicator(), replay=caught.value.replay).passed
    assert "destroyed" not in str(check_replicator(partial(OneCopy, "top"), tolerates_loss=False, examples=4))


def test_store_gets_only_scenes():
    result = check_replicator(store=stores.Quorum, examples=6)

    assert ([*result.passed], [*result.left_out]) == (["consistency"], ["stack", "faults", "heal-faults"])


class Sleeps(Transaction):
    async def commit(self, data):
        await anyio.sleep(0.001)
        await super().commit(data)


@pytest.mark.parametrize("factory", [partial(Afr.recommended, "mirror"), replicator(Sleeps)], ids=["strict", "sleeps"])
def test_sweeps_are_left_out_for_a_stack_that_needs_an_event_loop(factory):
    result = check_replicator(factory, examples=1)

    assert [*result.passed] == ["consistency", "stack"]
    assert "event loop" in result.left_out["faults"]


def test_operation_that_never_succeeds_causes_a_warning():
    class NoRemoval(stores.Quorum):
        async def remove(self, key):
            raise OSError(errno.EOPNOTSUPP, "no")

    with pytest.warns(UserWarning, match="no remove succeeded"):
        assert "warning: no remove succeeded" in str(check_replicator(store=NoRemoval, examples=2))


@pytest.mark.usefixtures("no_shrinking")
def test_failure_of_a_later_stage_replays():
    factory = partial(chain.Chain, "chain", transaction_class=chain.CopiesOneRequest)

    with pytest.raises(CheckFailed, match="stage stack failed") as caught:
        check_replicator(factory, examples=1)

    with pytest.raises(CheckFailed, match="stage stack failed"):
        check_replicator(factory, replay=caught.value.replay)
    assert [*check_replicator(partial(chain.Chain, "chain"), replay=caught.value.replay).passed] == ["stack"]


@pytest.mark.parametrize("replay", ["0 one put x", "heal: OK"])
def test_replay_needs_a_stage(replay):
    with pytest.raises(ValueError, match="does not start with a stage"):
        check_replicator(partial(Quorum, "quorum"), replay=replay)


# --- check_faults ---


def test_sweep_tries_a_short_write():
    class IgnoresShortWrites(WriteAll):
        async def writev(self, call, fd, data, *args):
            replies = [await child.writev(call, fd, data, *args) for child in self.children]
            return attrs.evolve(replies[0], count=len(data))

    with pytest.raises(CheckFailed, match=r"short\(1\)"):
        check_faults(partial(IgnoresShortWrites, "top"), faults_max=1)


def test_sweep_tries_an_append_after_the_overwrite():
    class Retries(Translator):
        async def writev(self, *args):
            try:
                return await self.child.writev(*args)
            except OSError:
                return await self.child.writev(*args)

    check = partial(check_faults, lambda bricks: Retries("retry", [write_all(bricks)]))

    with pytest.raises(CheckFailed, match="append on 2 replicas") as caught:
        check()

    prefix, _, schedule = caught.value.replay.partition(": ")
    assert prefix == "append"
    for arguments in ({"replay": caught.value.replay}, {"operation": APPEND, "replay": schedule}):
        with pytest.raises(CheckFailed):
            check(**arguments)
    assert check(replay=schedule).operation == "writev"
