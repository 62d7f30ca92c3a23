"""The marks by which a brick of a strict mirror knows which copies a power loss may have changed.

These are rules 53 to 56 of the protocol. The invariant is that an unmarked copy has no unsynced change, so that a power
loss leaves it as a restart of the process would:

- A copy is marked, durably, before it is created, and before an xattrop or a healer's write changes it. Any other
  change follows an xattrop that has set the dirty flag.
- A checkpoint syncs the file system, and then unmarks what has been neither dirty nor marked since the previous one.

A name belongs to the copy of its directory. So a file needs no mark to be linked, renamed or parked.

Many gfids share a mark. The first two bytes of a gfid select a *word*, and the last byte one of its 64 bits. The gfids
that one client creates in a row share a word, and so do those in one handle directory of a posix brick.
"""

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext

from volgraph.graph import ROOT_GFID, Gfid
from volgraph.graph.status import Code, Impact, Problem, Remedy

from .strict_mode import Mode, ModeMarker

CHECKPOINT_SECONDS = 60.0
"""The least time between two checkpoints."""
WORDS, WHOLE_WORD = 1 << 16, (1 << 64) - 1
BITS_MAX = 4
"""One more marks the whole word, which bounds the syncs of a pass over old files."""

type Marks = dict[int, int]
"""The marked bits of each word that has any. Where None is allowed, it marks everything."""


def _place(gfid: Gfid) -> tuple[int, int]:
    return gfid[0] << 8 | gfid[1], 1 << gfid[15] % 64


def _union(one: Marks, other: Marks) -> Marks:
    return {word: one.get(word, 0) | other.get(word, 0) for word in one.keys() | other.keys()}


def is_change(values: Mapping[str, bytes]) -> bool:
    """Return whether an xattrop stores anything. A value that is all zeros only reads its key."""
    return any(map(any, values.values()))


def uses_marks(root_xattrs: Mapping[str, bytes]) -> bool:
    """Rule 56: return whether a brick with this root belongs to a strict mirror. A conversion sets no dirty flags."""
    return (marker := ModeMarker.read(root_xattrs)) is not None and marker.mode is Mode.STRICT


def scrub_notice(brick: str) -> Problem:
    """A machine that is reverted to a snapshot looks as if it had lost power, but its marks are outdated too."""
    fact = f"{brick} has not been scrubbed since it lost power; if it was reverted to a snapshot, it may be out of date"
    remedy = Remedy.run("to compare all files, with all replicas online", "scrub")
    return Problem(Code.UNSCRUBBED, brick, fact, (remedy,), Impact.NOTICE)


class RecentChanges:
    """The marks in memory. A subclass stores them, and provides the locks if it uses threads.

    `store`, `end_checkpoint` and `give_up` may run on any thread, and everything else where the brick's fops run.
    """

    def __init__(self) -> None:
        self.is_kept = False
        """Whether changes are marked at all."""
        self.marks_words = True
        """Whether to save syncs by marking whole words. The few files of a simulation would always be marked."""
        self._stored: Marks | None = None
        """The marks that are durable."""
        self._used: Marks = {}
        """The marks that were needed since the last checkpoint began."""
        self._lost: Marks | None = None
        """While the brick is suspect: the marks that it has started with."""
        self._planned: Marks | None = None
        """What the running checkpoint keeps. An earlier one may still be syncing, and unmarks nothing."""
        self._has_given_up = False
        self._writing: AbstractContextManager[object] = nullcontext()
        """Held while the stored marks are written. A checkpoint syncs without it."""
        self._changing: AbstractContextManager[object] = nullcontext()
        """Held while `_stored` or `_used` changes, and never during I/O."""

    def _add_durably(self, words: Marks) -> bool:
        """Store and sync these words. Return False if that fails."""
        return True

    def _replace(self, marks: Marks) -> None:
        """Store exactly these marks, which are a subset of the stored ones. That needs no sync."""

    def void(self) -> None:
        """Mark everything. Until the next checkpoint, no change then waits for a mark."""
        with self._changing:
            self._stored = None

    # --- rule 53: marking --------------------------------------------------------------------------------------------

    def need(self, gfid: Gfid, is_new: bool = False) -> bool:
        """Rule 53: keep a copy's mark through the next checkpoint. Return whether it has yet to be stored."""
        if not self.is_kept or gfid == ROOT_GFID:
            return False
        word, bit = _place(gfid)
        if self._used.get(word, 0) & bit and (stored := self._stored) and stored.get(word, 0) & bit:
            return False  # the usual case needs no lock, since no checkpoint removes a mark that is in use
        with self._changing:
            is_missing = self._stored is not None and not self._stored.get(word, 0) & bit
            bits = self._used.get(word, 0) | bit
            expects_more = is_new or (is_missing and bits.bit_count() > BITS_MAX)
            self._used[word] = WHOLE_WORD if expects_more and self.marks_words else bits
        return is_missing

    def mark(self, gfid: Gfid, is_new: bool = False) -> None:
        """Rule 53: mark a copy, which may block. The change must follow before any other fop or checkpoint."""
        if self.need(gfid, is_new):
            self.store()

    def store(self) -> None:
        """Rule 53: make all needed marks durable, or else mark everything. Concurrent callers share a sync."""
        with self._writing:
            with self._changing:
                if (stored := self._stored) is None:
                    return
                needed = {word: bits | stored.get(word, 0) for word, bits in self._used.items()}
            words = {word: bits for word, bits in needed.items() if bits != stored.get(word)}
            if words and not self._add_durably(words):
                self.void()
                return
            with self._changing:
                stored.update(words)

    # --- rule 54: checkpoints ----------------------------------------------------------------------------------------

    def begin_checkpoint(self, dirty: Iterable[Gfid], is_suspect: bool, is_last: bool = False) -> Marks | None:
        """Rule 54: return the marks that must stay, or None if none can go. No change follows the last checkpoint."""
        if not self.is_kept or self._has_given_up:
            return None
        with self._changing:
            used, self._used = self._used, {}
            stored = None if self._stored is None else self._stored.copy()
        unverified = self.lost if is_suspect else {}
        if unverified is None:
            return None
        kept = _union(unverified, {} if is_last else used)
        for word, bit in map(_place, dirty):  # an eager lock writes again without an xattrop
            kept[word] = kept.get(word, 0) | bit
        can_unmark = stored is None or any(bits & ~kept.get(word, 0) for word, bits in stored.items())
        self._planned = kept if can_unmark else None
        return self._planned

    def end_checkpoint(self, kept: Marks) -> None:
        """Rule 54: unmark the rest, after a successful sync of everything that began after `begin_checkpoint`."""
        with self._writing:
            if kept is not self._planned or not self.is_kept or self._has_given_up:
                return
            with self._changing:
                marks = _union(kept, self._used)
                if (stored := self._stored) is not None:
                    marks = {word: both for word, bits in marks.items() if (both := bits & stored.get(word, 0))}
                self._stored = marks
            self._replace(marks)

    def give_up(self) -> None:
        """Mark everything until the next start. After a failed sync, the next succeeds without writing the data."""
        with self._writing:
            self._has_given_up = True
            self.void()

    # --- rule 55: after a power loss ---------------------------------------------------------------------------------

    def restart(self, is_suspect: bool) -> None:
        """Rule 55: begin a run with the stored marks. On a suspect brick, they are those of the unverified copies."""
        self._used, self._planned, self._has_given_up = {}, None, False
        self._lost = self._stored.copy() if is_suspect and self._stored is not None else None

    def trust(self) -> None:
        self._lost = None

    @property
    def lost(self) -> Marks | None:
        """The marks of the copies that a suspect brick may have lost changes of."""
        return self._lost

    def may_be_lost(self, gfid: Gfid) -> bool:
        """Rule 55: return whether a suspect brick may have lost a change of this copy.

        The root always counts, because its record of the members changes without a dirty flag.
        """
        word, bit = _place(gfid)
        return (lost := self.lost) is None or gfid == ROOT_GFID or bool(lost.get(word, 0) & bit)
