"""Check whether a history of fops is linearizable: whether one sequential file system could have produced it.

All directories together are one object, because a rename ties them to each other. The blocks and the mode of each gfid
are another. Linearizability is a local property, so each object is searched on its own (Wing and Gong). The search
allows for faults in two ways:

- A change that failed without a definite errno may take effect at any later time, or never.
- After any brick has lost power, an earlier change may be undone, until an fsync covers it.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid

from .plan import SHORT_NAME_BYTES, Do

type Key = tuple[Gfid, bytes]
"""A directory and the name of an entry, or an object and one of its fields: `MODE`, a block or an appended record."""
type State = Mapping[Key, bytes]
type Update = Mapping[Key, bytes | None]

MODE = b"mode"
REMOVED = b"/"
"""An entry with this name shows that its directory was removed."""
NOWHERE: Key = NULL_GFID, b""
MISSING = frozenset(("ENOENT", "ESTALE"))
DEFINITE = MISSING | {"EEXIST", "ENOTEMPTY", "ENOTDIR", "EISDIR", "EINVAL", "EPERM"}
"""These errors are statements about the file system. Any other leaves the outcome unknown."""
ENTRY_CHANGES = frozenset((Do.CREATE, Do.MKDIR, Do.LINK, Do.UNLINK, Do.RMDIR, Do.RENAME))
FIELD_CHANGES = frozenset((Do.WRITE, Do.APPEND, Do.CHMOD))
_OPENING = frozenset((Do.LIST, Do.READ, Do.WRITE, Do.APPEND))
STATES_MAX = 500_000


class StoredCopy(NamedTuple):
    """What a brick of a mirror with strict-writes records about its copy of an object."""

    term: int
    is_complete: bool


@attrs.define(eq=False)
class FopRecord:
    """One fop of a client. `error` is the name of the errno, or "" after a success."""

    client: str
    do: Do
    called: float
    gfid: Gfid = NULL_GFID
    """The object that it accesses, creates or has found."""
    entry: Key = NOWHERE
    target: Key = NOWHERE
    """The new entry of a rename."""
    values: dict[bytes, bytes | None] = attrs.field(factory=dict)
    """The fields that it writes or has read, with None for an initial value.

    For a listing, the entries, with None for a gfid that it does not report.
    """
    returned: float = math.inf
    error: str = "no reply"
    unfinished: Sequence[Mapping[str, StoredCopy]] = ()
    """After an error, the copies by brick of each object whose recovery was unfinished."""
    found_by: FopRecord | None = None
    """For contents that came with a lookup, the record of that lookup. They must be no older than the name."""

    @property
    def is_definite(self) -> bool:
        return not self.error or self.error in DEFINITE

    @property
    def is_vetoed(self) -> bool:
        """Whether a brick with `Go.SHORT_NAMES` has refused its new name. It must then never take effect."""
        _, name = self.target if self.do is Do.RENAME else self.entry
        adds_name = self.do in (Do.CREATE, Do.MKDIR, Do.LINK, Do.RENAME)
        return self.error == "ENAMETOOLONG" and adds_name and len(name) > SHORT_NAME_BYTES

    def __str__(self) -> str:
        words = [f"{_short(directory)}/{name.decode()}" for directory, name in (self.entry, self.target) if name]
        if self.gfid != NULL_GFID:
            words.append(_short(self.gfid))
        words += [f"{name.decode()}={_short(value)}" for name, value in self.values.items() if value]
        words += [name.decode() for name, value in self.values.items() if self.do is Do.LIST and not value]
        what = " ".join([self.client, self.do.value, *words])
        return f"{self.called:.6f}..{self.returned:.6f} {what}: {self.error or 'ok'}"


def _short(value: bytes) -> str:
    if isinstance(value, Gfid):
        return "root" if value == ROOT_GFID else value.hex()[:6]
    return value.partition(b":")[0].decode(errors="backslashreplace")


def anomalies(fops: Sequence[FopRecord], power_losses: Sequence[float] = (), torn: bool = False) -> Iterator[str]:
    """Yield a message for each object whose history is not linearizable.

    If writes may have been `torn`, a block that matches no write is ignored.
    """
    fops = [fop for fop in fops if fop.is_definite or fop.do in ENTRY_CHANGES | FIELD_CHANGES]
    fops = [fop for fop in fops if not fop.is_vetoed]
    names = _Names(fops)
    if wrong := _Search(names, power_losses).run():
        yield f"directory entries: {wrong}"
    for gfid in sorted({fop.gfid for fop in fops}):
        if wrong := _Search(_Fields(gfid, fops, torn), power_losses).run():
            yield f"contents of {_short(gfid)}: {wrong}"
    for fop in fops:
        if _predates_name(fop, fops, power_losses, torn):
            yield f"contents are older than the name that led to them: {fop}"


def _predates_name(read: FopRecord, fops: Sequence[FopRecord], power_losses: Sequence[float], torn: bool) -> bool:
    """Return whether a read must precede the end of some concurrent write, although its lookup must follow that."""
    if (lookup := read.found_by) is None:
        return False

    def narrowed(fop: FopRecord, called: float, returned: float) -> list[FopRecord]:
        return [attrs.evolve(fop, called=called, returned=returned) if each is fop else each for each in fops]

    return any(
        _Search(_Fields(read.gfid, narrowed(read, write.returned, read.returned), torn), power_losses).run()
        and _Search(_Names(narrowed(lookup, lookup.called, write.returned)), power_losses).run()
        for write in fops
        if write.do in FIELD_CHANGES and write.gfid == read.gfid and read.called < write.returned < read.returned
    )


# --- the sequential specifications ------------------------------------------------------------------------------------
# `apply` returns what a fop changes in a state, or None if it cannot have its result there. A fop of unknown outcome is
# applied as a success.


class _Fields:
    """The blocks and the mode of one object."""

    def __init__(self, gfid: Gfid, fops: Sequence[FopRecord], torn: bool) -> None:
        own = [fop for fop in fops if fop.gfid == gfid and fop.do is not Do.LIST]
        seen = {item for fop in own if fop.do not in FIELD_CHANGES for item in fop.values.items()}
        # A failed change that no client has read explains nothing.
        self.fops = [fop for fop in own if not fop.error or not seen.isdisjoint(fop.values.items())]
        written = {value for fop in own if fop.do in FIELD_CHANGES for value in fop.values.values()}
        self._ignored = {value for name, value in seen if torn and value and name.isdigit()} - written

    def apply(self, fop: FopRecord, state: State) -> Update | None:
        values = {(fop.gfid, name): value for name, value in fop.values.items() if value not in self._ignored}
        if fop.do in FIELD_CHANGES:
            return values
        return {} if all(state.get(key) == value for key, value in values.items()) else None


class _Names:
    """The entries of all directories."""

    def __init__(self, fops: Sequence[FopRecord]) -> None:
        self._directories = {ROOT_GFID, *(fop.gfid for fop in fops if fop.do is Do.MKDIR)}
        self.fops = [
            fop for fop in fops if fop.entry != NOWHERE or fop.do in (Do.LIST, Do.SYNC) or fop.error in DEFINITE
        ]

    def apply(self, fop: FopRecord, state: State) -> Update | None:
        errors = set(self._errors(fop, state))
        if fop.error in DEFINITE:
            return {} if ("ENOENT" if fop.error in MISSING else fop.error) in errors else None
        if errors:
            return None
        found = state.get(fop.entry)
        match fop.do:
            case Do.LOOKUP:
                return {} if found == fop.gfid else None
            case Do.LIST:
                return {} if _is_listed(_listing(state, fop.gfid), fop) else None
            case Do.CREATE | Do.MKDIR | Do.LINK:
                return {fop.entry: fop.gfid}
            case Do.UNLINK | Do.RMDIR:
                return {fop.entry: None, **self._removal(found)}
            case Do.RENAME if found != state.get(fop.target):
                return {fop.entry: None, fop.target: found, **self._removal(state.get(fop.target))}
        return {}

    def _removal(self, gfid: bytes | None) -> Update:
        return {(Gfid(gfid), REMOVED): REMOVED} if gfid and gfid in self._directories else {}

    def _errors(self, fop: FopRecord, state: State) -> Iterator[str]:
        """Yield every errno that applies. The fop may fail with any of them."""
        for directory, name in (fop.entry, fop.target):
            if name and directory not in self._directories:
                yield "ENOTDIR"
            if (directory, REMOVED) in state:
                yield "ENOENT"
        found = state.get(fop.entry)
        if fop.entry == NOWHERE:
            if fop.do in _OPENING and (fop.do is Do.LIST) != (fop.gfid in self._directories):
                yield "ENOTDIR" if fop.do is Do.LIST else "EISDIR"
        elif fop.do in (Do.CREATE, Do.MKDIR, Do.LINK):
            yield from self._creation_errors(fop, state)
        elif found is None:
            yield "ENOENT"
        elif fop.do in (Do.UNLINK, Do.RMDIR):
            yield from self._removal_errors(state, found, fop.do is Do.RMDIR)
        elif fop.do is Do.RENAME:
            if found in _ancestry(state, fop.target[0]):
                yield "EINVAL"
            if (victim := state.get(fop.target, found)) != found:
                yield from self._removal_errors(state, victim, found in self._directories)

    def _creation_errors(self, fop: FopRecord, state: State) -> Iterator[str]:
        if state.get(fop.entry):
            yield "EEXIST"
        if fop.do is Do.LINK and fop.gfid in self._directories:
            yield "EPERM"
        if fop.do is Do.LINK and fop.gfid not in state.values():
            yield "ENOENT"

    def _removal_errors(self, state: State, victim: bytes, expects_directory: bool) -> Iterator[str]:
        if expects_directory != (victim in self._directories):
            yield "ENOTDIR" if expects_directory else "EISDIR"
        if _listing(state, victim):
            yield "ENOTEMPTY"


def _uses_unreachable(fop: FopRecord, state: State) -> bool:
    used = {fop.entry[0], fop.target[0], NULL_GFID if fop.do in (Do.CREATE, Do.MKDIR) else fop.gfid}
    return any(ROOT_GFID not in _ancestry(state, gfid) for gfid in used - {NULL_GFID})


def _listing(state: State, directory: bytes) -> dict[bytes, bytes]:
    return {name: gfid for (parent, name), gfid in state.items() if parent == directory and name != REMOVED}


def _is_listed(entries: Mapping[bytes, bytes], fop: FopRecord) -> bool:
    return entries.keys() == fop.values.keys() and all(fop.values[name] in (None, entries[name]) for name in entries)


def _ancestry(state: State, gfid: Gfid) -> set[Gfid]:
    """Return the object and all directories from which a path leads to it."""
    found = {gfid}
    while parents := {parent for (parent, _), child in state.items() if child in found} - found:
        found |= parents
    return found


# --- the search -------------------------------------------------------------------------------------------------------


class _Unsynced(NamedTuple):
    """A change that may be undone from the time `lost`."""

    lost: float
    before: tuple[tuple[Key, bytes | None], ...]
    after: tuple[tuple[Key, bytes | None], ...]

    def is_synced_by(self, fop: FopRecord) -> bool:
        return any(gfid == fop.gfid and name != REMOVED for (gfid, name), _ in self.after)


class _Prefix(NamedTuple):
    """The result of some fops in one order. `done` and `adopted` are bit sets of the definite and the other fops."""

    done: int
    adopted: int
    state: State
    unsynced: frozenset[_Unsynced]


class _Search:
    def __init__(self, model: _Names | _Fields, power_losses: Sequence[float]) -> None:
        self._model = model
        self._power_losses = sorted(power_losses)
        fops = sorted(model.fops, key=lambda fop: fop.called)
        # A write that gets ESTALE may have reached a removed file that another client still has open.
        self._unknown = [fop for fop in fops if (fop.error if isinstance(model, _Fields) else not fop.is_definite)]
        self._definite = [fop for fop in fops if fop not in self._unknown]

    def run(self) -> str:
        """Return "" if some order explains all results. Otherwise name the fop at which the longest order ends."""
        stack = [iter([_Prefix(0, 0, {}, frozenset())])]
        visited: dict[object, list[_Prefix]] = {}
        furthest: FopRecord | None = None
        while stack:
            if (prefix := next(stack[-1], None)) is None:
                stack.pop()
                continue
            alike = visited.setdefault((prefix.done, frozenset(prefix.state.items())), [])
            if any(not other.adopted & ~prefix.adopted and other.unsynced >= prefix.unsynced for other in alike):
                continue  # that prefix had all the options of this one
            alike.append(prefix)
            if not (ready := self._ready(prefix.done)):
                return ""
            if furthest is None or ready[0][1].returned > furthest.returned:
                furthest = ready[0][1]
            if len(visited) > STATES_MAX:
                return f"too many changes have an unknown outcome to find an order that explains: {furthest}"
            stack.append(self._successors(prefix, ready))
        return f"no order of the fops explains: {furthest}"

    def _ready(self, done: int) -> list[tuple[int, FopRecord]]:
        """Return the definite fops that may come next, with their bits, in the order in which they returned."""
        ready: list[tuple[int, FopRecord]] = []
        deadline = math.inf
        first = (~done & done + 1).bit_length() - 1
        for number in range(first, len(self._definite)):
            fop = self._definite[number]
            if fop.called > deadline:
                break
            # A client calls its next fop at the very instant at which the previous one returns.
            follows = any(each.called < each.returned == fop.called for _, each in ready)
            if not done >> number & 1 and not follows:
                ready.append((1 << number, fop))
                deadline = min(deadline, fop.returned)
        return sorted(ready, key=lambda item: item[1].returned)

    def _successors(self, prefix: _Prefix, ready: list[tuple[int, FopRecord]]) -> Iterator[_Prefix]:
        possible = [(bit, fop, self._apply(fop, prefix)) for bit, fop in ready]
        for bit, fop, update in possible:
            only_reads = fop.error or fop.do in (Do.LOOKUP, Do.LIST, Do.READ, Do.STAT)
            if update is not None and (only_reads or (fop.do is Do.SYNC and not self._power_losses)):
                yield prefix._replace(done=prefix.done | bit)  # postponing it cannot help any other fop
                return
        for bit, fop, update in possible:
            if update is not None:
                yield self._after(prefix._replace(done=prefix.done | bit), fop, update)
        deadline = ready[0][1].returned
        for number, fop in enumerate(self._unknown):
            is_pending = fop.called <= deadline and not prefix.adopted >> number & 1
            if is_pending and (update := self._model.apply(fop, prefix.state)):
                yield self._after(prefix._replace(adopted=prefix.adopted | 1 << number), fop, update)
        for change in prefix.unsynced:
            if change.lost <= deadline and all(prefix.state.get(key) == value for key, value in change.after):
                state = _updated(prefix.state, dict(change.before))
                yield prefix._replace(state=state, unsynced=prefix.unsynced - {change})

    def _apply(self, fop: FopRecord, prefix: _Prefix) -> Update | None:
        """A gfid may be stale if no path leads to it, or none that is certain to have survived a power loss."""
        if fop.error in MISSING:
            lost = {key: None for change in prefix.unsynced if change.lost <= fop.returned for key, _ in change.after}
            if _uses_unreachable(fop, _updated(prefix.state, lost)):
                return {}
        return self._model.apply(fop, prefix.state)

    def _after(self, prefix: _Prefix, fop: FopRecord, update: Update) -> _Prefix:
        unsynced = prefix.unsynced
        lost = next((when for when in self._power_losses if when >= fop.called), None)
        if fop.do is Do.SYNC:
            unsynced = frozenset(change for change in unsynced if not change.is_synced_by(fop))
        elif update and lost is not None:
            unsynced |= {_Unsynced(lost, tuple((key, prefix.state.get(key)) for key in update), (*update.items(),))}
        return prefix._replace(state=_updated(prefix.state, update), unsynced=unsynced)


def _updated(state: State, update: Update) -> State:
    return {key: value for key, value in {**state, **update}.items() if value is not None}
