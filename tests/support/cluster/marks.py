"""Strict mirrors whose bricks have passed checkpoints, and have then lost power."""

from copy import deepcopy
from pathlib import Path

from volgraph.graph import Call, Gfid
from volgraph.graph.helpers import entries_of
from volgraph.translators.storage.strict.parking import UNVERIFIED_INDEX_GFID


def lose_power_on_disk(directory):
    """Make a posix brick that was not stopped cleanly look as if its machine had rebooted."""
    record = Path(directory, ".glusterfs/volgraph.owner")
    record.write_text(record.read_text().replace("\nboot ", "\nboot earlier-"))


def kill(brick):
    """Let go of a posix brick as a killed process does. Its graph must be closed next."""
    brick.brick.owner.abandon()


def release(marks):
    """Do to the marks of a brick what a client does around a new generation."""
    marks.seal(b"token")
    marks.release(b"token")


def unmark(*bricks):
    """Run the release and the two checkpoints after which the memory bricks have marks only on their dirty copies."""
    for brick in bricks * 2:
        release(brick.store._recent)
        brick.store._checkpoint()


def snapshot(brick):
    """Return the disk of a running memory brick, as a hypervisor saves it."""
    store = deepcopy(brick.store)
    store.sync_all()
    return store


def revert(brick, store):
    """Boot the machine of a memory brick from a snapshot."""
    brick.crash()
    store.power_losses = brick.store.power_losses
    brick.store = store
    brick.crash("synced")
    brick.restart()


async def unverified(brick):
    entries = await entries_of(brick, Call(pid=-1), UNVERIFIED_INDEX_GFID)
    return {Gfid.from_text(entry.name.decode()) for entry in entries}
