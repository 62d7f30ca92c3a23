"""What a brick may look like after a crash, given what it had promised. Pure comparisons of views."""

from __future__ import annotations

import itertools
import stat as mode_bits
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import attrs

from tests.proofs.power_loss.session import Step
from tests.proofs.power_loss.view import Place, Seen, View
from volgraph.graph import ROOT_GFID, Gfid
from volgraph.translators.storage.changelog import XATTROP, marked

Names = Mapping[Place, Gfid]


@attrs.define(eq=False)
class Expected:
    """What the steps up to a crash allow. The last step may not have been answered.

    `killed`: only the process ended, so nothing that was answered may be missing. `forgetful`: of what was not synced,
    a sidecar may have kept less, or more, than the directories have.
    """

    steps: Sequence[Step]
    in_flight: Step | None
    killed: bool
    forgetful: bool
    loose: list[int] = attrs.field(init=False)
    """The steps whose names may be missing. The last step is the one in flight."""
    allowed: list[dict[Place, Gfid]] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        every = self._every
        self.loose = [n for n in range(1, len(every)) if self._is_loose(n)]
        self.allowed = [self._names(kept) for kept in _subsets(self.loose)]

    @property
    def _every(self) -> list[Step]:
        return [*self.steps, *([self.in_flight] if self.in_flight else [])]

    def _is_loose(self, number: int) -> bool:
        if number == len(self.steps):
            return True
        if self.killed:
            return False
        changed = {place[0] for place in self._changes(number)}
        for later in self.steps[number:]:
            if later.promised is not None:
                what, gfid = later.promised
                if what == "all" or (what == "names" and gfid in changed):
                    return False
        return bool(changed)

    def _changes(self, number: int) -> dict[Place, Gfid | None]:
        before, after = self._every[number - 1].view.names, self._every[number].view.names
        changed: dict[Place, Gfid | None] = {place: None for place in before if place not in after}
        return changed | {place: gfid for place, gfid in after.items() if before.get(place) != gfid}

    def _names(self, kept: set[int]) -> dict[Place, Gfid]:
        names: dict[Place, Gfid | None] = dict(self.steps[0].view.names)
        for number in range(1, len(self._every)):
            if number in kept or number not in self.loose:
                names.update(self._changes(number))
        return reached({place: gfid for place, gfid in names.items() if gfid is not None})

    # --- names -------------------------------------------------------------------------------------------------------

    def sure(self) -> set[Gfid]:
        """Objects that have the same names whatever was lost. They must also be found by gfid once the brick is up."""
        common = set.intersection(*(set(names.items()) for names in self.allowed))
        return set(reached(dict(common)).values())

    def names(self, found: View) -> Iterator[str]:
        """Judge the names. An object without a handle may come back without a gfid if the sidecar does not know it yet,
        or any more: it then looks like a file that another program put into the brick. That is not allowed for an
        object that is there whatever was lost."""
        real, sure = reached(found.names), set.intersection(*(set(names.values()) for names in self.allowed))
        if found.adopted and (self.killed or not self.forgetful):
            yield "objects without a gfid"
        if not any(_translated(real, names, found.adopted, sure) == names for names in self.allowed):
            yield f"names {_shown(real)} are none of {' | '.join(map(_shown, self.allowed))}"

    # --- objects -----------------------------------------------------------------------------------------------------

    def objects(self, found: View) -> Iterator[str]:
        names = Counter(found.names.values())
        for gfid, seen in found.objects.items():
            if gfid != ROOT_GFID and not mode_bits.S_ISDIR(seen.kind) and names[gfid] != seen.nlink:
                yield f"{_letters(gfid)} says it has {seen.nlink} names, and has {names[gfid]}"
            if gfid in found.adopted:
                continue
            versions = self.versions(gfid)
            if not versions:
                yield f"{_letters(gfid)} never was"
                continue
            data = [version.data for version in self.versions(gfid, data_only=True)] + self._unsynced_birth(gfid)
            for fault in _object(seen, versions, data, self.may_lack_xattrs(gfid)):
                yield f"{_letters(gfid)}: {fault}"

    def _unsynced_birth(self, gfid: Gfid) -> list[bytes]:
        """A file that was made with its contents, and not synced since, may have lost them with the power."""
        since = self._since(gfid, data_only=True)
        return [] if self.killed or gfid in self.steps[since].view.objects else [b""]

    def _since(self, gfid: Gfid, data_only: bool) -> int:
        """The step from which on the object may have any version."""
        pins = {("object", gfid)} | ({("data", gfid)} if data_only else set())
        since = len(self.steps) - 1 if self.killed else 0
        for number, step in enumerate(self.steps):
            if step.promised is not None and (step.promised in pins or step.promised[0] == "all"):
                since = max(since, number)
        return since

    def versions(self, gfid: Gfid, data_only: bool = False) -> list[Seen]:
        """What the object may look like: any version since it was last synced."""
        since = self._since(gfid, data_only)
        every = [step.view.objects[gfid] for step in self._every[since:] if gfid in step.view.objects]
        return every or [step.view.objects[gfid] for step in self._every if gfid in step.view.objects][-1:]

    def may_lack_xattrs(self, gfid: Gfid) -> bool:
        """Whether the object may lack what it had in the sidecar. A sidecar drops an object when its last name goes,
        and may not know a new one yet. After a power loss the directories may say otherwise."""
        since = [gfid in step.view.objects for step in self._every]
        return self.forgetful and not self.killed and not all(since)

    def unlisted(self, found: View, listed: set[Gfid]) -> Iterator[str]:
        for gfid, seen in found.objects.items():
            if XATTROP in marked(seen.xattrs) and gfid not in listed:
                yield f"{_letters(gfid)} bears marks, and the heal index does not list it"

    def lost(self, found: View) -> Iterator[str]:
        """For a brick that does not say that it is suspect: everything that is missing."""
        wanted = [step.view for step in (*self.steps[-1:], *([self.in_flight] if self.in_flight else []))]
        if found.names not in [view.names for view in wanted]:
            yield f"not suspect, and names are lost: {_shown(found.names)}"
        for gfid, seen in found.objects.items():
            if not any(view.objects.get(gfid) == seen for view in wanted):
                yield f"not suspect, and {_letters(gfid)} is not as it was"


def _object(seen: Seen, versions: list[Seen], data: list[bytes], may_lack: bool) -> Iterator[str]:
    for what in ("kind", "mode", "owner", "target"):
        if getattr(seen, what) not in [getattr(version, what) for version in versions]:
            yield f"{what} {getattr(seen, what)!r}"
    for key in {*seen.xattrs, *itertools.chain.from_iterable(version.xattrs for version in versions)}:
        value = seen.xattrs.get(key)
        if value not in [version.xattrs.get(key) for version in versions]:
            if value is None and may_lack and key.startswith("trusted."):
                continue
            yield f"{key} is {value!r}"
    yield from _data(seen.data, data)


def _data(data: bytes, versions: list[bytes]) -> Iterator[str]:
    """Each byte must be as in one of the versions, or zero where the file has grown."""
    sizes = [len(version) for version in versions]
    if not min(sizes) <= len(data) <= max(sizes):
        yield f"{len(data)} bytes, not {sorted(set(sizes))}"
    for at, byte in enumerate(data):
        legal = {version[at] for version in versions if at < len(version)} | ({0} if at >= min(sizes) else set())
        if byte not in legal:
            yield f"data {data!r}, none of {versions}"
            return


def reached(names: Names) -> dict[Place, Gfid]:
    """The names that are connected with the root."""
    inside: dict[Gfid, list[Place]] = {}
    for place in names:
        inside.setdefault(place[0], []).append(place)
    found: dict[Place, Gfid] = {}
    todo = [ROOT_GFID]
    while todo:
        for place in inside.pop(todo.pop(), ()):
            found[place] = names[place]
            todo.append(names[place])
    return found


def _translated(real: Names, wanted: Names, adopted: set[Gfid], sure: set[Gfid]) -> Names | None:
    """The names, with the right gfids for objects that came back without one. None if such an object must have its
    gfid."""
    inside: dict[Gfid, list[Place]] = {}
    for place in real:
        inside.setdefault(place[0], []).append(place)
    names: dict[Place, Gfid] = {}
    todo = [(ROOT_GFID, ROOT_GFID)]
    while todo:
        parent, meant = todo.pop()
        for place in inside.get(parent, ()):
            gfid = real[place]
            if gfid in adopted:
                should = wanted.get((meant, place[1]))
                if should is None or should in sure:
                    return None
                todo.append((gfid, should))
                gfid = should
            else:
                todo.append((gfid, gfid))
            names[meant, place[1]] = gfid
    return names


def _subsets(numbers: list[int]) -> Iterator[set[int]]:
    for count in range(len(numbers), -1, -1):
        yield from map(set, itertools.combinations(numbers, count))


def _letters(gfid: Gfid) -> str:
    return "root" if gfid == ROOT_GFID else bytes(gfid)[8:].decode(errors="backslashreplace").strip("_")


def _shown(names: Names) -> str:
    return "{" + ", ".join(sorted(f"{_letters(p)}/{n.decode()}={_letters(g)}" for (p, n), g in names.items())) + "}"
