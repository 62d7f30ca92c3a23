"""The marks by which a brick of a strict mirror knows which copies a power loss or a snapshot may have changed.

These are rules 53 to 56 and 65 to 67 of the protocol. The first invariant is that an unmarked copy has no unsynced
change, so that a power loss leaves it as a restart of the process would:

- A copy is marked, durably, before it is created, and before an xattrop or a healer's write changes it. Any other
  change follows an xattrop that has set the dirty flag.
- A checkpoint syncs the file system, and then unmarks what has been neither dirty nor marked since the previous one.

A machine that is reverted to a snapshot looks as if it had lost power, but its marks are outdated too. So the second
invariant is that a brick keeps the mark of each change until a generation number would reveal that a peer has lost it:

- A client *seals* the marks before it advances the generations, and *releases* them once those are recorded.
- A brick that starts as suspect *awaits* its peers, until it has *absorbed* the unreleased marks of each.

A name belongs to the copy of its directory. So a file needs no mark to be linked, renamed or parked.

Many gfids share a mark. The first two bytes of a gfid select a *word*, and the last byte one of its 64 bits. The gfids
that one client creates in a row share a word, and so do those in one handle directory of a posix brick.
"""

import errno
import struct
from collections.abc import Collection, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from volgraph.graph import ROOT_GFID, Gfid, fail
from volgraph.graph.xdata import AWAITED_KEY, MARKS_KEY, RELEASE_KEY, SEAL_KEY

from ..changelog import ID_BYTES
from .mode import Mode, ModeMarker

CHECKPOINT_SECONDS = 60.0
"""The least time between two checkpoints."""
WORDS, WHOLE_WORD = 1 << 16, (1 << 64) - 1
BITS_MAX = 4
"""One more marks the whole word, which bounds the syncs of a pass over old files."""

type Marks = dict[int, int]
"""The marked bits of each word that has any. Where None is allowed, it marks everything."""
type Disks = frozenset[bytes]
"""The UUIDs of replicas."""
EVERY_PEER: Disks = frozenset([bytes(ID_BYTES)])
"""What a brick awaits until a client has named its peers."""
KEYS = frozenset((AWAITED_KEY, MARKS_KEY, RELEASE_KEY, SEAL_KEY))
"""The keys of `RecentChanges.answer`."""
_WORD = struct.Struct(">HQ")
_HANDOVER = struct.Struct(">?H")  # whether everything is marked, and the number of UUIDs


def _place(gfid: Gfid) -> tuple[int, int]:
    return gfid[0] << 8 | gfid[1], 1 << gfid[15] % 64


def _union(one: Marks, other: Marks) -> Marks:
    return {word: one.get(word, 0) | other.get(word, 0) for word in one.keys() | other.keys()}


def _without(one: Marks, other: Marks) -> Marks:
    return {word: rest for word, bits in one.items() if (rest := bits & ~other.get(word, 0))}


def _has(marks: Marks | None, gfid: Gfid) -> bool:
    word, bit = _place(gfid)
    return marks is None or bool(marks.get(word, 0) & bit)


def _marks_of(gfids: Iterable[Gfid]) -> Marks:
    marks: Marks = {}
    for word, bit in map(_place, gfids):
        marks[word] = marks.get(word, 0) | bit
    return marks


def pack_disks(disks: Disks) -> bytes:
    return b"".join(sorted(disks))


def unpack_disks(value: object) -> Disks:
    """Return the UUIDs in a value. A malformed one names every peer."""
    if value is None:
        return frozenset()
    if not isinstance(value, bytes) or len(value) % ID_BYTES:
        return EVERY_PEER
    return frozenset(value[at : at + ID_BYTES] for at in range(0, len(value), ID_BYTES))


class Handover(NamedTuple):
    """A value of `AWAITED_KEY` that gives a brick the marks of one peer."""

    remaining: Disks
    """The other peers."""
    marks: bytes | None
    """The peer's reply to `MARKS_KEY`, or None if it has none."""

    def pack(self) -> bytes:
        return (
            _HANDOVER.pack(self.marks is None, len(self.remaining)) + pack_disks(self.remaining) + (self.marks or b"")
        )

    @classmethod
    def unpack(cls, value: bytes) -> Handover:
        """Raise EINVAL if the value is too short. Malformed marks mark everything."""
        if len(value) < _HANDOVER.size:
            raise fail(errno.EINVAL, AWAITED_KEY)
        marks_everything, count = _HANDOVER.unpack_from(value)
        end = _HANDOVER.size + count * ID_BYTES
        is_whole = len(value) >= end and not len(value[end:]) % _WORD.size
        marks = value[end:] if is_whole and not marks_everything else None
        return cls(unpack_disks(value[_HANDOVER.size : end]), marks)


def is_change(values: Mapping[str, bytes]) -> bool:
    """Return whether an xattrop stores anything. A value that is all zeros only reads its key."""
    return any(map(any, values.values()))


def uses_marks(root_xattrs: Mapping[str, bytes]) -> bool:
    """Rule 56: return whether a brick with this root belongs to a strict mirror. A conversion sets no dirty flags."""
    return (marker := ModeMarker.read(root_xattrs)) is not None and marker.mode is Mode.STRICT


class RecentChanges:
    """The marks in memory. A subclass stores them, and provides the locks if it uses threads.

    `store`, `end_checkpoint` and `give_up` may run on any thread, and everything else where the brick's fops run.
    `dirty` is the brick's index of dirty copies. No request, stored mark or disk error can make an assertion fail.
    """

    def __init__(self, dirty: Collection[Gfid]) -> None:
        self._dirty = dirty
        self.is_kept = False
        """Whether changes are marked at all."""
        self.marks_words = True
        """Whether to save syncs by marking whole words. The few files of a simulation would always be marked."""
        self._stored: Marks | None = None
        """The marks that are durable."""
        self._used: Marks = {}
        """The marks that were needed since the last checkpoint began."""
        self._sealed: Marks | None = None
        """The marks from before the last seal, until they are released."""
        self._unsealed: Marks = {}
        """The marks that were needed since."""
        self._seal = b""
        """The token of the last seal."""
        self.is_suspect = False
        self._lost: Marks | None = None
        """While the brick is suspect: the marks that it has started with, and those that it has absorbed."""
        self._compared: Marks | None = None
        """What `_lost` has included in this run, once the brick is trusted. None until then."""
        self.awaited: Disks = frozenset()
        """The peers whose marks it has yet to absorb."""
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

    def _absorbed(self) -> None:
        """Called when `awaited` has shrunk. `is_suspect` may have been set."""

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
        self._unsealed[word] = self._unsealed.get(word, 0) | bit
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
            self.assert_marked(gfid)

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

    def begin_checkpoint(self, is_last: bool = False) -> Marks | None:
        """Rule 54: return the marks that must stay, or None if none can go. No change follows the last checkpoint."""
        if not self.is_kept or self._has_given_up:
            return None
        with self._changing:
            used, self._used = self._used, {}
            stored = None if self._stored is None else self._stored.copy()
        unverified, unreleased = self.lost if self.is_suspect else {}, self._unreleased
        if unverified is None or unreleased is None:
            return None
        kept = _union(_union(unverified, unreleased), {} if is_last else used)
        kept = _union(kept, _marks_of(self._dirty))  # an eager lock writes again without an xattrop
        self.assert_dirty_kept(kept)
        can_unmark = stored is None or bool(_without(stored, kept))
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
                    assert not _without(marks, stored), "rule 54: a checkpoint adds no mark, so it needs no sync"
                unmarked = _without(self._used, marks)
                assert unmarked == _without(unmarked, stored or {}), "rule 54: a mark that is in use stays"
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
        self._sealed, self._unsealed, self._seal = None if self._stored is None else self._stored.copy(), {}, b""
        self.is_suspect, self._compared = is_suspect, None if is_suspect else {}
        self._lost = self._sealed if is_suspect else None
        if self._lost is not None:  # rule 66: what it has absorbed so far was only in memory
            self.awaited = EVERY_PEER

    def trust(self, awaited: Disks) -> None:
        """Rule 67: end the suspect state. Raise EAGAIN unless the healer has seen the present `awaited`."""
        if awaited != self.awaited:
            raise fail(errno.EAGAIN, "the brick has absorbed further marks")
        self._compared = _union(self._compared or {}, self._lost or {}) if awaited else {}
        self.is_suspect, self._lost = False, None

    @property
    def lost(self) -> Marks | None:
        """The marks of the copies that a suspect brick may have lost changes of."""
        return self._lost

    def may_be_lost(self, gfid: Gfid) -> bool:
        """Rule 55: return whether a suspect brick may have lost a change of this copy.

        The root counts once after each loss, because its record of the members changes without a dirty flag.
        """
        lost = self.lost
        if gfid == ROOT_GFID:
            return lost is None or self._compared is None
        return _has(lost, gfid)

    # --- rules 65 to 67: the marks that peers need -------------------------------------------------------------------

    @property
    def _unreleased(self) -> Marks | None:
        return None if self._sealed is None else _union(self._sealed, self._unsealed)

    def answer(self, key: str, value: object) -> bytes | None:
        """Serve one of `KEYS` in an internal lookup of the root. Return the value for the reply, if any."""
        if key == MARKS_KEY:
            marks = self._unreleased
            return None if marks is None else b"".join(_WORD.pack(*each) for each in marks.items())
        if key == AWAITED_KEY:
            if isinstance(value, bytes):
                self.absorb(Handover.unpack(value))
            return pack_disks(self.awaited) or None
        if self.is_kept and isinstance(value, bytes) and value:
            (self.seal if key == SEAL_KEY else self.release)(value)
        return None

    def seal(self, token: bytes) -> None:
        """Rule 65: set apart the marks of the finished changes, which the next generation numbers will cover."""
        self._sealed, self._unsealed, self._seal = self._unreleased, _marks_of(self._dirty), token

    def release(self, token: bytes) -> None:
        """Rule 65: let checkpoints drop the sealed marks, unless the brick has restarted or was sealed again."""
        assert token, "rule 65: an empty token would release the marks of a brick that has restarted"
        if token == self._seal:
            self._sealed = {}

    def absorb(self, handover: Handover) -> None:
        """Rule 66: make the copies unverified that a peer has marked. A peer that is not awaited is ignored."""
        awaited = handover.remaining if self.awaited == EVERY_PEER else self.awaited & handover.remaining
        if awaited == self.awaited:
            return
        assert self.awaited == EVERY_PEER or awaited < self.awaited, "rule 66: only a restart adds a peer to await"
        lost = self._lost if self.is_suspect else {}
        if lost is None or handover.marks is None:
            self._lost = None
        else:  # copies that were healed since the loss are in a later term, and may have writes that await an fsync
            self._lost = _union(lost, _without(dict(_WORD.iter_unpack(handover.marks)), self._compared or {}))
            assert not _without(lost, self._lost), "rule 55: an unverified copy stays so until the brick is trusted"
        self.is_suspect |= self._lost != {}
        self.awaited = awaited
        self._absorbed()

    # --- invariants that planted bugs disable, so that the simulation must find their effect -------------------------

    def assert_marked(self, gfid: Gfid) -> None:
        assert _has(self._stored, gfid), "rule 53: a mark is durable before the change"

    def assert_dirty_kept(self, kept: Marks) -> None:
        assert all(_has(kept, gfid) for gfid in self._dirty), "rule 54: a dirty copy keeps its mark"
