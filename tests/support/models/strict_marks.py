"""A model of rules 53 to 56: one copy on one brick, its mark, and the checkpoints that remove the mark.

A copy that has lost a change must be unverified. Changes, faults and restarts are unlimited, and a server that
keeps no marks may take over at any start. Run it to search the rules and each wrong version:

    python -m tests.support.models.strict_marks
"""

from itertools import product
from typing import NamedTuple

import attrs

from tests.support.models.strict_object_search import exhaust

WRONG_VERSIONS = {
    "unsynced-mark": "change a copy before its mark is synced",
    "unmarked-creation": "create a copy without a mark",
    "unmarked-repair": "rely on a dirty flag before each write, which rule 30 omits",
    "no-recheck": "check the mark only before waiting for its sync",
    "unsynced-void": "continue after a mark has failed, before the file is durably empty",
    "unmark-dirty": "unmark a dirty copy",
    "unmark-meanwhile": "unmark a copy that was marked during the syncfs",
    "failed-syncfs": "unmark after a failed syncfs",
    "retried-syncfs": "unmark after the next syncfs, which no longer reports the failure",
    "unmark-unverified": "unmark an unverified copy",
    "restart-clears": "clear the marks at every restart without a power loss",
    "no-owner-line": "believe the marks after a server that keeps none",
    "ctime": "no marks: trust a copy whose ctime precedes the last checkpoint",
    "survivors": "no marks: ask the other replicas what has changed since",
    "digests": "no marks: compare the term, size and times with the other replicas",
}
WITHOUT_MARKS = ("ctime", "survivors", "digests")


class Copy(NamedTuple):
    exists: bool = False
    dirty: bool = False
    held: bool = False
    """A client has the lock, and has set the dirty flag."""
    waiting: bool = False
    """A pre-op has waited for its mark."""
    unsynced: bool = False
    """A power loss may take a change, or leave it torn."""
    unwritten: bool = False
    """The writeback of a change has failed, so no later syncfs makes it durable."""
    lost: bool = False
    """A power loss has taken a change since the last recovery."""
    unverified: bool = False


class Mark(NamedTuple):
    on_disk: bool = False
    in_cache: bool = False
    """What a read of the file returns. The server takes this to be durable."""
    used: bool = False
    """It was needed since the last checkpoint began."""


class State(NamedTuple):
    copy: Copy = Copy()
    mark: Mark = Mark()
    checkpoint: str = ""
    """`syncing` or `synced`, while one is about to unmark the copy."""
    has_given_up: bool = False
    keeps_no_marks: bool = False
    """The server keeps no marks, and has omitted their line from the owner's record."""
    suspect: bool = False

    def with_copy(self, **changes):
        return self._replace(copy=self.copy._replace(**changes))

    def with_mark(self, **changes):
        return self._replace(mark=self.mark._replace(**changes))


@attrs.frozen
class MarksModel:
    wrong: str = ""

    def births(self):
        return [("a new brick", State())]

    def canonical(self, state):
        return state

    renamed = canonical

    def violation(self, state):
        return "a verified copy has lost a change" if state.copy.lost and not state.copy.unverified else ""

    def steps(self, state, any_order=False):
        yield from self.changes(state)
        if not state.keeps_no_marks:
            yield from self.checkpoints(state)
        if state.suspect and not state.copy.unverified:
            yield "the brick is trusted", state._replace(suspect=False)
        for keeps_no_marks, server in ((False, "the server starts"), (True, "a server without marks starts")):
            yield f"kill, and {server}", self.start(state, keeps_no_marks)
            yield f"clean stop, and {server}", self.start(self.stop(state), keeps_no_marks)
            for after in self.power_losses(state):
                yield f"power loss, and {server}", self.start(after, keeps_no_marks, has_lost_power=True)

    # --- rule 53 ------------------------------------------------------------------------------------------------------

    def marked(self, state):
        if state.keeps_no_marks or state.mark.in_cache:
            return state.with_mark(used=True)
        return state.with_mark(used=True, in_cache=True, on_disk=self.wrong != "unsynced-mark")

    def marked_unless(self, wrong, state):
        return state if self.wrong == wrong else self.marked(state)

    def changes(self, state):
        copy = state.copy
        if not copy.exists:
            yield "create", self.marked_unless("unmarked-creation", state).with_copy(exists=True, unsynced=True)
            return
        yield "a pre-op waits for its mark", self.marked(state).with_copy(waiting=True)
        if not state.keeps_no_marks and not state.mark.in_cache:
            voided = state.with_mark(used=True, in_cache=True, on_disk=self.wrong != "unsynced-void")
            yield "its mark fails", voided.with_copy(waiting=True)
        if copy.waiting:
            flagged = self.marked_unless("no-recheck", state)
            yield "pre-op", flagged.with_copy(waiting=False, held=True, dirty=True, unsynced=True)
        if copy.held:
            yield "write", state.with_copy(unsynced=True)
            yield "post-op", self.marked(state).with_copy(held=False, dirty=False, unsynced=True)
            yield "recovery", self.marked(state).with_copy(unsynced=False, lost=False, unverified=False)
        elif not copy.dirty and not copy.unverified:
            yield "a block is repaired", self.marked_unless("unmarked-repair", state).with_copy(unsynced=True)

    # --- rules 54 and 55 ----------------------------------------------------------------------------------------------

    def must_stay(self, state):
        is_dirty = state.copy.dirty and self.wrong != "unmark-dirty"
        return is_dirty or (state.copy.unverified and self.wrong != "unmark-unverified")

    def checkpoints(self, state):
        if not state.checkpoint and not state.has_given_up:
            stays = state.mark.used or self.must_stay(state)
            yield "a checkpoint begins", state.with_mark(used=False)._replace(checkpoint="" if stays else "syncing")
        elif state.checkpoint == "syncing":
            synced = state.with_copy(unsynced=False).with_mark(on_disk=state.mark.in_cache)
            yield "syncfs", synced._replace(checkpoint="synced")
            yield "syncfs fails", self.after_failed_sync(state)
        elif state.checkpoint == "synced":
            stays = state.mark.used and self.wrong != "unmark-meanwhile"
            yield "the checkpoint ends", (state if stays else state.with_mark(in_cache=False))._replace(checkpoint="")

    def after_failed_sync(self, state):
        state = state.with_copy(unsynced=False, unwritten=state.copy.unwritten or state.copy.unsynced)
        if self.wrong == "failed-syncfs":
            return state._replace(checkpoint="synced", has_given_up=True)
        return state._replace(checkpoint="", has_given_up=self.wrong != "retried-syncfs")

    def stop(self, state):
        stays = state.keeps_no_marks or state.has_given_up or self.must_stay(state)
        return state if stays else state.with_mark(in_cache=False)

    # --- rules 55 and 56 ----------------------------------------------------------------------------------------------

    def power_losses(self, state):
        """The copy has lost what it could. Whatever else was unsynced may or may not have reached a disk."""
        copy, mark = state.copy, state.mark
        is_damaged = copy.unsynced or copy.unwritten
        for is_marked, is_dirty in product({mark.on_disk, mark.in_cache}, {copy.dirty, copy.dirty != copy.unsynced}):
            after = state.with_copy(lost=copy.lost or is_damaged, dirty=is_dirty)
            if self.wrong not in WITHOUT_MARKS:
                yield after.with_mark(in_cache=is_marked)
                continue
            for has_inode, peer_has_inode in product({not is_damaged, True}, repeat=2):
                is_noticed = {"ctime": has_inode, "survivors": peer_has_inode, "digests": has_inode != peer_has_inode}
                yield after.with_mark(in_cache=copy.unverified or is_noticed[self.wrong])

    def start(self, state, keeps_no_marks, has_lost_power=False):
        """A start syncs everything. What it cannot write is left to the record of failed syncs, which is not here."""
        suspect = state.suspect or has_lost_power
        is_believed = not state.keeps_no_marks or self.wrong == "no-owner-line"
        is_marked = state.mark.in_cache or not (is_believed or keeps_no_marks)
        if self.wrong == "restart-clears" and not has_lost_power:
            is_marked = False
        exists, dirty, lost = state.copy.exists, state.copy.dirty, state.copy.lost
        copy = Copy(exists, dirty, lost=lost, unverified=exists and suspect and (is_marked or keeps_no_marks))
        return State(copy, Mark(is_marked, is_marked), keeps_no_marks=keeps_no_marks, suspect=suspect)


if __name__ == "__main__":
    print(f"the rules: {exhaust(MarksModel())}")
    for name in WRONG_VERSIONS:
        print(f"{name}: {exhaust(MarksModel(name))}")
