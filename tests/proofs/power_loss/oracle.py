"""The crash oracle: which states of a brick are legal, given what it had synced. It does no I/O."""

import itertools
import stat as mode_bits
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import attrs

from tests.proofs.power_loss.session import Step
from tests.proofs.power_loss.view import EntryKey, ObjectState, View
from volgraph.graph import ROOT_GFID, Gfid
from volgraph.translators.storage.changelog import XATTROP, marked

type Names = Mapping[EntryKey, Gfid]


@attrs.define(eq=False)
class Expected:
    """The states that are legal after a crash, given the acknowledged steps and the one in flight.

    `killed`: only the process died, so every acknowledged change must survive. `has_sidecar`: the sidecar and the
    directories may have kept different subsets of the unsynced changes.
    """

    steps: Sequence[Step]
    in_flight: Step | None
    killed: bool
    has_sidecar: bool
    unsynced: list[int] = attrs.field(init=False)
    """The indexes of the steps whose entry changes may be lost, including the step in flight."""
    allowed: list[dict[EntryKey, Gfid]] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        history = self._all_steps
        self.unsynced = [n for n in range(1, len(history)) if self._is_unsynced(n)]
        self.allowed = [self._names(kept) for kept in _subsets(self.unsynced)]

    @property
    def _all_steps(self) -> list[Step]:
        return [*self.steps, *([self.in_flight] if self.in_flight else [])]

    def _is_unsynced(self, number: int) -> bool:
        if number == len(self.steps):
            return True
        if self.killed:
            return False
        changed = {entry[0] for entry in self._changes(number)}
        for later in self.steps[number:]:
            if later.synced is not None:
                what, gfid = later.synced
                if what == "all" or (what == "names" and gfid in changed):
                    return False
        return bool(changed)

    def _changes(self, number: int) -> dict[EntryKey, Gfid | None]:
        before, after = self._all_steps[number - 1].view.names, self._all_steps[number].view.names
        changed: dict[EntryKey, Gfid | None] = {entry: None for entry in before if entry not in after}
        return changed | {entry: gfid for entry, gfid in after.items() if before.get(entry) != gfid}

    def _names(self, kept: set[int]) -> dict[EntryKey, Gfid]:
        names: dict[EntryKey, Gfid | None] = dict(self.steps[0].view.names)
        for number in range(1, len(self._all_steps)):
            if number in kept or number not in self.unsynced:
                names.update(self._changes(number))
        return reachable({entry: gfid for entry, gfid in names.items() if gfid is not None})

    # --- entries -----------------------------------------------------------------------------------------------------

    def durable(self) -> set[Gfid]:
        """Return the objects that have a fixed path in every legal state. They must also be reachable by gfid."""
        common = set.intersection(*(set(names.items()) for names in self.allowed))
        return set(reachable(dict(common)).values())

    def check_entries(self, actual: View) -> Iterator[str]:
        """Yield violations among the directory entries.

        An object without a handle may lose its gfid if the sidecar has no row for it, and then looks like a file added
        out of band. That is a violation if the object exists in every legal state.
        """
        real, durable = reachable(actual.names), set.intersection(*(set(names.values()) for names in self.allowed))
        if actual.adopted and (self.killed or not self.has_sidecar):
            yield "objects without a gfid"
        if not any(_restore_gfids(real, names, actual.adopted, durable) == names for names in self.allowed):
            yield f"entries {_format_entries(real)} are none of {' | '.join(map(_format_entries, self.allowed))}"

    # --- objects -----------------------------------------------------------------------------------------------------

    def check_objects(self, actual: View) -> Iterator[str]:
        names = Counter(actual.names.values())
        for gfid, state in actual.objects.items():
            if gfid != ROOT_GFID and not mode_bits.S_ISDIR(state.kind) and names[gfid] != state.nlink:
                yield f"{_label(gfid)} has nlink {state.nlink} but {names[gfid]} entries"
            if gfid in actual.adopted:
                continue
            versions = self.versions(gfid)
            if not versions:
                yield f"{_label(gfid)} never existed"
                continue
            data = [version.data for version in self.versions(gfid, data_only=True)] + self._unsynced_creation(gfid)
            for fault in _check_object(state, versions, data, self.may_lack_xattrs(gfid)):
                yield f"{_label(gfid)}: {fault}"

    def _unsynced_creation(self, gfid: Gfid) -> list[bytes]:
        """Return empty contents as a legal version if the file has not been synced since it was created."""
        since = self._last_synced(gfid, data_only=True)
        return [] if self.killed or gfid in self.steps[since].view.objects else [b""]

    def _last_synced(self, gfid: Gfid, data_only: bool) -> int:
        """Return the index of the last step at which the object was durable."""
        syncs = {("object", gfid)} | ({("data", gfid)} if data_only else set())
        since = len(self.steps) - 1 if self.killed else 0
        for number, step in enumerate(self.steps):
            if step.synced is not None and (step.synced in syncs or step.synced[0] == "all"):
                since = max(since, number)
        return since

    def versions(self, gfid: Gfid, data_only: bool = False) -> list[ObjectState]:
        """Return the object's legal versions: all since it was last synced."""
        since = self._last_synced(gfid, data_only)
        history = [step.view.objects[gfid] for step in self._all_steps[since:] if gfid in step.view.objects]
        return history or [step.view.objects[gfid] for step in self._all_steps if gfid in step.view.objects][-1:]

    def may_lack_xattrs(self, gfid: Gfid) -> bool:
        """Return whether the object may have lost its sidecar attributes.

        The sidecar drops an object with its last link, and may not have committed a new one. After a power loss it can
        therefore disagree with the directories.
        """
        since = [gfid in step.view.objects for step in self._all_steps]
        return self.has_sidecar and not self.killed and not all(since)

    def check_heal_index(self, actual: View, heal_index: set[Gfid]) -> Iterator[str]:
        for gfid, state in actual.objects.items():
            if XATTROP in marked(state.xattrs) and gfid not in heal_index:
                yield f"{_label(gfid)} has pending counters but is not in the heal index"

    def check_nothing_lost(self, actual: View) -> Iterator[str]:
        """Yield every lost change. Only a brick that reports itself as suspect may lose any."""
        wanted = [step.view for step in (*self.steps[-1:], self.in_flight) if step]
        if actual.names not in [view.names for view in wanted]:
            yield f"not suspect, but entries are lost: {_format_entries(actual.names)}"
        for gfid, state in actual.objects.items():
            if not any(view.objects.get(gfid) == state for view in wanted):
                yield f"not suspect, but {_label(gfid)} has changed"


def _check_object(state: ObjectState, versions: list[ObjectState], data: list[bytes], may_lack: bool) -> Iterator[str]:
    for what in ("kind", "mode", "owner", "target"):
        if getattr(state, what) not in [getattr(version, what) for version in versions]:
            yield f"{what} {getattr(state, what)!r}"
    for key in {*state.xattrs, *itertools.chain.from_iterable(version.xattrs for version in versions)}:
        value = state.xattrs.get(key)
        if value not in [version.xattrs.get(key) for version in versions]:
            if value is None and may_lack and key.startswith("trusted."):
                continue
            yield f"{key} is {value!r}"
    yield from _check_data(state.data, data)


def _check_data(data: bytes, versions: list[bytes]) -> Iterator[str]:
    """Each byte must be as in one of the versions, or zero where the file has grown."""
    sizes = [len(version) for version in versions]
    if not min(sizes) <= len(data) <= max(sizes):
        yield f"{len(data)} bytes, not {sorted(set(sizes))}"
    for offset, byte in enumerate(data):
        legal = {version[offset] for version in versions if offset < len(version)} | (
            {0} if offset >= min(sizes) else set()
        )
        if byte not in legal:
            yield f"data {data!r}, none of {versions}"
            return


def reachable(names: Names) -> dict[EntryKey, Gfid]:
    """Return the entries that are reachable from the root."""
    children: dict[Gfid, list[EntryKey]] = {}
    for entry in names:
        children.setdefault(entry[0], []).append(entry)
    actual: dict[EntryKey, Gfid] = {}
    todo = [ROOT_GFID]
    while todo:
        for entry in children.pop(todo.pop(), ()):
            actual[entry] = names[entry]
            todo.append(names[entry])
    return actual


def _restore_gfids(real: Names, wanted: Names, adopted: set[Gfid], durable: set[Gfid]) -> Names | None:
    """Return the entries with the original gfids of adopted objects, or None if one had to keep its gfid."""
    children: dict[Gfid, list[EntryKey]] = {}
    for entry in real:
        children.setdefault(entry[0], []).append(entry)
    names: dict[EntryKey, Gfid] = {}
    todo = [(ROOT_GFID, ROOT_GFID)]
    while todo:
        parent, original_parent = todo.pop()
        for entry in children.get(parent, ()):
            gfid = real[entry]
            if gfid in adopted:
                original = wanted.get((original_parent, entry[1]))
                if original is None or original in durable:
                    return None
                todo.append((gfid, original))
                gfid = original
            else:
                todo.append((gfid, gfid))
            names[original_parent, entry[1]] = gfid
    return names


def _subsets(numbers: list[int]) -> Iterator[set[int]]:
    for count in range(len(numbers), -1, -1):
        yield from map(set, itertools.combinations(numbers, count))


def _label(gfid: Gfid) -> str:
    return "root" if gfid == ROOT_GFID else bytes(gfid)[8:].decode(errors="backslashreplace").strip("_")


def _format_entries(names: Names) -> str:
    return "{" + ", ".join(sorted(f"{_label(p)}/{n.decode()}={_label(g)}" for (p, n), g in names.items())) + "}"
