"""From a path to an object, as a kernel does it: look up each component, follow symlinks, go up at `..`.

The gfids of directories are remembered by their paths. They decide nothing: they only say what to ask. With them the
bricks can tell at once what stands at a whole path, however deep it is (`Translator.glance`), and a server in one round
(`Translator.glances`, or else `Translator.lookup_along`). Each brick looks at its disk for that, so nothing has to be
forgotten when names change.
"""

from __future__ import annotations

import errno
import os
import sys
from collections import deque
from collections.abc import Sequence
from typing import AnyStr

from volgraph.graph import NULL_GFID, ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc, Xdata, fail
from volgraph.graph.errors import errno_of
from volgraph.graph.free_paths import FREE_PATH_KEY
from volgraph.graph.glances import NO_OBJECT, is_short
from volgraph.graph.lazy_attrs import define, field

from .caller import Caller
from .errors import StrPath
from .gathered_glances import GatheredGlances

SYMLINKS_MAX = 40
TARGET_BYTES_MAX = 4096
DIRECTORIES_MAX = 1 << 14
"""How many directories are remembered."""
ENCODING, ERRORS = sys.getfilesystemencoding(), sys.getfilesystemencodeerrors()


@define
class Place:
    """A name in a directory, and the attributes of the object there; `iatt` is None if there is none. The root has an
    empty name."""

    parent: Gfid
    name: bytes
    iatt: Iatt | None

    @property
    def loc(self) -> Loc:
        return Loc(NULL_GFID if self.iatt is None else self.iatt.gfid, self.parent, self.name)

    @property
    def is_root(self) -> bool:
        return not self.name

    @property
    def is_symlink(self) -> bool:
        return self.iatt is not None and self.iatt.is_symlink

    @property
    def found(self) -> Iatt:
        """The attributes of the object. ENOENT: there is none."""
        if self.iatt is None:
            raise fail(errno.ENOENT)
        return self.iatt


def components(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name not in (b"", b".")]


def as_bytes(path: StrPath) -> bytes:
    """The bytes of a path. ENOENT: it is empty. ValueError: it has a NUL."""
    raw = os.fsencode(path)
    if not raw:
        raise fail(errno.ENOENT)
    if 0 in raw:
        raise ValueError("embedded null byte")
    return raw


def as_given(path: AnyStr | os.PathLike[AnyStr], name: bytes) -> AnyStr:
    """A name in the type of the path that the caller gave, str or bytes."""
    raw = os.fspath(path)
    return name if isinstance(raw, bytes) else os.fsdecode(name)


def wants_directory(path: bytes) -> bool:
    """Can the path only mean a directory, as `a/`, `a/.` and `a/..` do?"""
    return path.endswith(b"/") or path.rpartition(b"/")[2] in (b".", b"..")


def ends_in_dots(path: bytes) -> bool:
    """Is the last component `.` or `..`? Such a path has no name that could be removed or moved."""
    return path.rstrip(b"/").rpartition(b"/")[2] in (b".", b"..")


def steps(path: bytes, *, slash: bool) -> list[bytes]:
    """The components of a path, and one more if the last of them must be a directory: `.` for a path that ends in dots.
    With `slash`, also an empty one for a path that ends in a slash."""
    end = [b"."] if ends_in_dots(path) else [b""] if slash and path.endswith(b"/") else []
    return components(path) + end


def plain(path: bytes) -> bytes:
    """The path as a brick has it below its root: without the slash in front. Empty if the path has more than names in
    it: dots, double slashes, or a slash at its end."""
    below = path[1:] if path.startswith(b"/") else path
    names = below.split(b"/")
    return b"" if b"" in names or b"." in names or b".." in names else below


@define(eq=False)
class Paths:
    """Resolves paths from the root of the volume."""

    caller: Caller
    _directories: dict[bytes, Gfid] = field(init=False, factory=lambda: {b"": ROOT_GFID})
    """The directory that was found last at a path below the root."""
    _glances: GatheredGlances = field(init=False)
    _filling: Gfid | None = field(init=False, default=None)
    """The directory in which a file was to be made last, if the name was free."""

    def __attrs_post_init__(self) -> None:
        self._glances = GatheredGlances(self.caller)

    def at_once(self, path: StrPath, follow: bool = False) -> Place | None:
        """The usual case, in few steps: a path of nothing but names, of which local bricks can tell at once what stands
        there. None in any other case: then `find` or `place` tells. It never yields, so the caller asks
        `Caller.owes_a_yield` first."""
        text = os.fspath(path)
        if self.caller.waits_for_others or not isinstance(text, str) or text[-1:] in "/" or text[0] == ".":
            return None
        if "//" in text or "/." in text or "\0" in text:
            return None
        place = self._glance(text.removeprefix("/").encode(ENCODING, ERRORS))
        return None if follow and place is not None and place.iatt is not None and place.iatt.is_symlink else place

    async def find(self, path: StrPath, *, follow: bool = True) -> Place:
        """The object that a path names. ENOENT ENOTDIR ELOOP."""
        raw = as_bytes(path)
        if self.caller.owes_a_yield():
            await self.caller.yield_now()
        place = await self._asked(raw, follow) if self.caller.waits_for_others else self._told(raw, follow)
        if place is None:
            place = await self._walk(raw, follow or wants_directory(raw), False)
            if wants_directory(raw) and not place.found.is_dir:
                raise fail(errno.ENOTDIR)
        place.found  # noqa: B018 (raises ENOENT)
        return place

    async def place(self, path: StrPath, *, follow: bool = False, file: bool = False) -> Place:
        """The place that a path names, with an object or without. ENOENT (a directory on the way) ENOTDIR ELOOP.

        `file`: the caller may make a file there. Then a name with a slash behind it is EISDIR, even if nothing is
        there.
        """
        raw = as_bytes(path)
        if self.caller.owes_a_yield():
            await self.caller.yield_now()
        place = await self._asked(raw, follow) if self.caller.waits_for_others else self._told(raw, follow)
        place = place or await self._walk(raw, follow, file)
        if file:
            self._filling = place.parent if place.iatt is None else None
        return place

    def likely_free(self, path: StrPath) -> tuple[Loc, Xdata] | None:
        """Where a file can be made without a look, and the xdata with which the servers check that (see
        `graph/free_paths.py`). None: the caller has to look. A guess that is wrong costs a round, so it is made only
        in a directory that is being filled."""
        question = self._question(as_bytes(path)) if self._filling is not None else None
        if question is None or question[0] != self._filling or not self.caller.top.checks_free_paths:
            return None
        parent, below = question
        return Loc(NULL_GFID, parent, below.rpartition(b"/")[2]), {FREE_PATH_KEY: below}

    async def _both(self, old: StrPath, new: StrPath) -> tuple[Place, Place]:
        """The places that two paths name. If a server has to be asked, both are looked for at the same time."""
        if not self.caller.waits_for_others:
            return await self.place(old), await self.place(new)
        raw_old, raw_new = as_bytes(old), as_bytes(new)
        if self._glances.are_taken and (one := self._question(raw_old)) and (two := self._question(raw_new)):
            seen = await self._glances.at_each([one, two])
            source = self._answered(*one, seen[0]) if seen[0] else await self._walk(raw_old, False, False)
            return source, self._answered(*two, seen[1]) if seen[1] else await self._walk(raw_new, False, False)
        coming = self.caller.graph.tasks.start(self.place(new))
        return await self.place(old), await coming

    def _told(self, raw: bytes, follow: bool) -> Place | None:
        """What a path names, if the volume can tell it at once, and it is no symlink to be followed."""
        path = b"" if self.caller.waits_always else plain(raw)
        place = self._glance(path) if path else None
        if place is None or (follow and place.is_symlink):
            return None
        return place

    async def _asked(self, raw: bytes, follow: bool) -> Place | None:
        """The same for a volume with servers: they are asked for the whole path, if they take that question."""
        if not self._glances.are_taken:
            return self._told(raw, follow)
        question = self._question(raw)
        if question is None:
            return None
        iatt = await self._glances.at(*question)
        return None if iatt is None or (follow and iatt.is_symlink) else self._answered(*question, iatt)

    def _question(self, raw: bytes) -> tuple[Gfid, bytes] | None:
        """What servers are asked for a path. They are not asked for a known directory: it bears a mark while names in
        it change, and then a lookup would have to follow."""
        path = plain(raw)
        parent = self._directories.get(path.rpartition(b"/")[0])
        return None if parent is None or path in self._directories or not is_short(path) else (parent, path)

    def _answered(self, parent: Gfid, path: bytes, iatt: Iatt) -> Place:
        place = Place(parent, path.rpartition(b"/")[2], None if iatt is NO_OBJECT else iatt)
        self._remember(path, place)
        return place

    def _glance(self, path: bytes) -> Place | None:
        """The place that a plain path names, if the volume can tell it at once."""
        above, _, name = path.rpartition(b"/")
        parent = self._directories.get(above)
        if parent is None:
            return None
        caller, loc = self.caller, Loc(self._directories.get(path, NULL_GFID), parent, name)
        iatt = caller.graph.top.glance(caller.call, loc, path)
        return None if iatt is None else Place(parent, name, None if iatt is NO_OBJECT else iatt)

    async def _walk(self, raw: bytes, follow: bool, file: bool) -> Place:
        """As `place`, one component after the other."""
        path = plain(raw) if self.caller.waits_for_others else b""
        depth = path.count(b"/")
        directories, found = await self._along_remembered(path) if depth else ([], None)
        if found is not None and len(directories) == depth and not (follow and found.is_symlink):
            return found
        todo = deque(steps(raw, slash=file))
        trail = [ROOT_LOC, *directories]
        for _ in range(len(directories) + (found is not None)):
            todo.popleft()
        links = 0
        while todo or found:
            place, found = found, None
            if place is None:
                name = todo.popleft()
                if name in (b"", b".", b".."):
                    if name:
                        await self._search(trail[-1])
                    if name == b"..":
                        del trail[max(1, len(trail) - 1) :]
                    continue
                if file and len(todo) == 1 and not todo[0]:
                    await self._search(trail[-1])
                    raise fail(errno.EISDIR)
                place = await self._next(trail, name)
            if place.iatt is None:
                if todo:
                    raise fail(errno.ENOENT)
                return place
            if place.iatt.is_symlink and (todo or follow):
                links += 1
                target = await self.target(place)
                if links > SYMLINKS_MAX or not target:
                    raise fail(errno.ELOOP if target else errno.ENOENT)
                if target.startswith(b"/"):
                    del trail[1:]
                todo.extendleft(reversed(steps(target, slash=True)))
                continue
            if not todo:
                return place
            if not place.iatt.is_dir:
                raise fail(errno.ENOTDIR)
            trail.append(place.loc)
        return await self._directory(trail)

    async def _along_remembered(self, path: bytes) -> tuple[list[Loc], Place | None]:
        """Look a plain path up in one round, as far as its directories are remembered. Returns these, and the place
        behind them; none and None if they have moved."""
        way: list[Loc] = []
        above = b""
        for name in path.split(b"/"):
            parent = self._directories.get(above)
            if parent is None:
                break
            above = above + b"/" + name if above else name
            way.append(Loc(self._directories.get(above, NULL_GFID), parent, name))
        if len(way) < 2:
            return [], None
        *directories, last = way
        try:
            place = await self._looked_up(Loc(parent=last.parent, name=last.name), directories)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            return [], None
        self._remember(above, place)
        return directories, place

    async def _next(self, trail: list[Loc], name: bytes) -> Place:
        """Find the next component below a trail of directories."""
        path = b"/".join([*(directory.name for directory in trail[1:]), name])
        place = self._glance(path) or await self.child(trail[-1].gfid, name)
        self._remember(path, place)
        return place

    def _remember(self, path: bytes, place: Place) -> None:
        """Remember what stands at a path, if it is a directory."""
        if place.iatt is not None and place.iatt.is_dir:
            if len(self._directories) >= DIRECTORIES_MAX:
                self._directories = {b"": ROOT_GFID}
            self._directories[path] = place.iatt.gfid

    async def _directory(self, trail: list[Loc]) -> Place:
        """The last directory of a trail, for a path that ends in dots or at the root."""
        caller, end = self.caller, trail[-1]
        iatt = caller.top.glance(caller.call, end, b"/".join(directory.name for directory in trail[1:]))
        if iatt is None or iatt.gfid != end.gfid:
            iatt = (await caller.wind(caller.top.lookup, caller.call, Loc(end.gfid))).iatt
        return Place(end.parent, end.name, iatt)

    async def _search(self, directory: Loc) -> None:
        """EACCES: the caller may not search this directory. For a name the brick checks that in the lookup; `.` and
        `..` need no lookup, so ask."""
        if self.caller.call.uid and directory.gfid != ROOT_GFID:
            await self.caller.wind(self.caller.top.access, self.caller.call, Loc(directory.gfid), os.X_OK)

    async def nameless(self, path: StrPath) -> bool:
        """Does the path end in `.` or `..`, or at the root? Such a path has no name that could be made, moved or
        removed. Errors on the way there are raised: ENOENT ENOTDIR ELOOP."""
        raw = as_bytes(path)
        if plain(raw) or (components(raw) and not ends_in_dots(raw)):
            return False
        await self.find(raw)
        return True

    async def to_make(self, path: StrPath, *, directory: bool = False) -> Place:
        """The free name at which an object can be made. EEXIST; ENOENT: a directory on the way is missing, or the name
        has a slash behind it and the object is no directory."""
        if await self.nameless(path):
            raise fail(errno.EEXIST)
        place = await self.place(path)
        if place.iatt is not None:
            raise fail(errno.EEXIST)
        if wants_directory(as_bytes(path)) and not directory:
            raise fail(errno.ENOENT)
        return place

    async def to_remove(self, path: StrPath) -> Place:
        """The name of an object that can be removed. ENOENT ENOTDIR."""
        place = await self.place(path)
        if wants_directory(as_bytes(path)) and not place.found.is_dir:
            raise fail(errno.ENOTDIR)
        place.found  # noqa: B018 (raises ENOENT)
        return place

    async def to_move(self, old: StrPath, new: StrPath) -> tuple[Place, Place]:
        """The two names of a rename. ENOENT ENOTDIR; EBUSY: a path has no name."""
        nameless = await self.nameless(old)
        source, target = await self._both(old, new)
        if await self.nameless(new) or nameless:
            raise fail(errno.EBUSY)
        if (wants_directory(as_bytes(old)) or wants_directory(as_bytes(new))) and not source.found.is_dir:
            raise fail(errno.ENOTDIR)
        return source, target

    async def child(self, parent: Gfid, name: bytes) -> Place:
        """Look up one name."""
        return await self._looked_up(Loc(parent=parent, name=name), ())

    async def _looked_up(self, loc: Loc, above: Sequence[Loc]) -> Place:
        """Look up a name below the directories that lead `above` it, if they are given. If a brick finds an object
        without a gfid there, this call gives it one."""
        wind, top, call = self.caller.wind, self.caller.top, self.caller.making()
        try:
            reply = await (wind(top.lookup_along, call, [*above, loc]) if above else wind(top.lookup, call, loc))
        except OSError as error:
            if errno_of(error) != errno.ENOENT:
                raise
            return Place(loc.parent, loc.name, None)
        return Place(loc.parent, loc.name, reply.iatt)

    async def target(self, place: Place) -> bytes:
        """The text of a symlink."""
        wound = self.caller.top.readlink
        return (await self.caller.wind(wound, self.caller.call, place.loc, TARGET_BYTES_MAX)).target
