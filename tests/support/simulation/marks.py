"""An audit of the marks of memory bricks at each power loss, for any simulation.

To search the random simulations with it: `python -m tests.support.simulation.marks FIRST LAST`.
"""

import sys
from collections import Counter
from contextlib import contextmanager, nullcontext
from unittest import mock

from volgraph.testing import brick, node
from volgraph.testing._common import quiet
from volgraph.testing.simulation.simulate import broken, draw_plan, simulate
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.mirror.membership import generations
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.strict import marks
from volgraph.translators.storage.strict.marks import RecentChanges

DAMAGED = "verified copies that lost a change"


def copy_of(inode):
    """Return what belongs to a copy. Its link count and ctime change with the entries of its directories."""
    st, names = inode.st, {name: each.gfid for name, each in inode.names.items()}
    data = inode.contents.read(0, inode.contents.size)
    return st.st_mode, st.st_uid, st.st_gid, inode.is_file and st.st_mtime_ns, dict(inode.xattrs), data, names


@contextmanager
def auditing_marks():
    """Count the checkpoints, and the copies that power losses leave verified, by whether they have lost a change."""
    counts, lose, end_checkpoint = Counter(), MemoryStore.lose, RecentChanges.end_checkpoint

    def audited(store, keep, rng):
        before = {gfid: copy_of(inode) for gfid, inode in store.inodes.items()}
        lose(store, keep, rng)
        for gfid, inode in store.inodes.items() if keep != "all" else ():
            if not store.is_unverified(inode) and gfid not in store.failed_syncs.files and gfid in before:
                counts["verified copies" if copy_of(inode) == before[gfid] else DAMAGED] += 1

    def counted(marks, kept):
        counts["checkpoints"] += 1
        end_checkpoint(marks, kept)

    with mock.patch.object(MemoryStore, "lose", audited), mock.patch.object(RecentChanges, "end_checkpoint", counted):
        yield counts


@contextmanager
def small_marks(seconds=0.05, hastens_generations=True):
    """Give new stores frequent checkpoints and a mark for each copy, and new mirrors frequent generations."""
    init, delays = RecentChanges.__init__, {"FIRST_SECONDS": seconds, "STRICT_PAUSE_SECONDS": seconds}

    def exact(marks, dirty):
        init(marks, dirty)
        marks.marks_words = False

    with (
        mock.patch.object(marks, "CHECKPOINT_SECONDS", seconds),
        mock.patch.multiple(generations, **delays) if hastens_generations else nullcontext(),
        mock.patch.object(RecentChanges, "__init__", exact),
    ):
        yield


def run_audited(seed):
    """Run one random simulation of a strict mirror. Odd seeds have the faults of hosts."""
    tree = node(Afr.recommended, *map(brick, "abc"))
    workload, faults = draw_plan(seed, tree, "all" if seed % 2 else (), linearizable=True)
    with small_marks(), auditing_marks() as counts, quiet():
        history = simulate(tree, workload, faults, seed, linearizable=True)
    assert not counts[DAMAGED], f"seed {seed}: {DAMAGED}"
    assert not broken(history), f"seed {seed}: {broken(history)}"
    return counts


if __name__ == "__main__":
    print(dict(sum(map(run_audited, range(int(sys.argv[1]), int(sys.argv[2]) + 1)), Counter())))
