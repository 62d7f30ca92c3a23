"""A reference model of a file system, and the operations that are run against both the model and a volume.

The model imports nothing from volgraph. A `Model` tracks every state that the volume may be in: an operation that
fails with an unexpected error adds the states before, during and after it, and each result rules out the states that
do not explain it.
"""

import errno
from collections.abc import Iterator
from copy import deepcopy
from posixpath import dirname
from typing import Literal, NamedTuple
from zlib import crc32

import attrs

type Kind = Literal["file", "directory", "symlink"]
type Result = bytes | str | tuple[object, ...] | None

DEFINITE_ERRORS = ("ENOENT", "EEXIST", "ENOTDIR", "EISDIR", "ENOTEMPTY", "EINVAL")
"""These errors describe the namespace, so the model must predict them. After any other, the outcome is unknown."""
READS = ("read", "stat", "listdir", "pread")
ON_HANDLES = ("pwrite", "pread", "ftruncate", "fsync", "close")
APPENDING = ("appender", "log")
"""The handles that are opened with O_APPEND."""


@attrs.frozen(repr=False)
class Op:
    """One operation. `path` is the name of a handle for those in `ON_HANDLES`, and `other` is one for `open`."""

    name: str
    path: str
    other: str = ""
    """The second path, or the target of a symlink. Targets never exist."""
    offset: int = 0
    """The offset of a write, or the size after a truncation."""
    size: int = 0
    tag: int = 0
    """Makes `data` differ from that of every other write."""

    @property
    def data(self) -> bytes:
        return (b"<%d>" % self.tag * self.size)[: self.size]

    def __repr__(self) -> str:
        values = attrs.asdict(self)
        words = [repr(values.pop("name")), repr(values.pop("path"))]
        return f"Op({', '.join(words + [f'{key}={value!r}' for key, value in values.items() if value])})"


class Entry(NamedTuple):
    """One path of a snapshot. `links` has all paths of the same inode."""

    kind: str
    content: bytes
    links: tuple[str, ...]


type Snapshot = dict[str, Entry]


def snapshot_of(found: dict[str, tuple[str, bytes, object]]) -> Snapshot:
    """Build a snapshot from the kind, content and inode identity of each path."""
    return {
        path: Entry(kind, content, tuple(sorted(other for other in found if found[other][2] == inode)))
        for path, (kind, content, inode) in found.items()
    }


@attrs.define(eq=False)
class Inode:
    kind: Kind
    content: bytes = b""


def error(code: int) -> OSError:
    return OSError(code, errno.errorcode[code])


@attrs.define(eq=False)
class State:
    """One state of the file system. Each operation is a method that returns its result or raises OSError."""

    paths: dict[str, Inode] = attrs.field(factory=lambda: {"/": Inode("directory")})
    handles: dict[str, Inode] = attrs.field(factory=dict)

    def snapshot(self) -> Snapshot:
        return snapshot_of({path: (inode.kind, inode.content, inode) for path, inode in self.paths.items()})

    def apply(self, op: Op) -> Result:
        """Run an operation. Return its result, or the name of its errno."""
        try:
            return getattr(self, f"_{op.name}")(op)
        except OSError as refusal:
            return refusal.strerror

    def is_unlinked(self, handle: str) -> bool:
        return self.handles.get(handle) not in self.paths.values()

    def _find(self, path: str) -> Inode | None:
        """Return the inode at `path`, or None. Raise if the parent is not a directory."""
        if path != "/":
            self._directory(dirname(path))
        return self.paths.get(path)

    def _existing(self, path: str, follow: bool = False) -> Inode:
        inode = self._find(path)
        if inode is None or (follow and inode.kind == "symlink"):
            raise error(errno.ENOENT)
        return inode

    def _directory(self, path: str) -> None:
        if self._existing(path, follow=True).kind != "directory":
            raise error(errno.ENOTDIR)

    def _file(self, path: str, create: bool = False) -> Inode:
        if create and self._find(path) is None:
            self.paths[path] = Inode("file")
        inode = self._existing(path, follow=True)
        if inode.kind == "directory":
            raise error(errno.EISDIR)
        return inode

    def _add(self, path: str, inode: Inode) -> None:
        if self._find(path) is not None:
            raise error(errno.EEXIST)
        self.paths[path] = inode

    def _below(self, path: str) -> list[str]:
        return [each for each in self.paths if each.startswith(path + "/")]

    def _create(self, op: Op) -> None:
        self._add(op.path, Inode("file", op.data))

    def _write(self, op: Op) -> None:
        self._file(op.path, create=True).content = op.data

    def _overwrite(self, op: Op) -> None:
        write_at(self._file(op.path), op)

    def _append(self, op: Op) -> None:
        self._file(op.path, create=True).content += op.data

    def _truncate(self, op: Op) -> None:
        resize(self._file(op.path), op.offset)

    def _mkdir(self, op: Op) -> None:
        self._add(op.path, Inode("directory"))

    def _symlink(self, op: Op) -> None:
        self._add(op.path, Inode("symlink", op.other.encode()))

    def _link(self, op: Op) -> None:
        inode = self._existing(op.path)
        if inode.kind == "directory":
            raise error(errno.EPERM)
        self._add(op.other, inode)

    def _unlink(self, op: Op) -> None:
        if self._existing(op.path).kind == "directory":
            raise error(errno.EISDIR)
        del self.paths[op.path]

    def _rmdir(self, op: Op) -> None:
        if self._existing(op.path).kind != "directory":
            raise error(errno.ENOTDIR)
        if self._below(op.path):
            raise error(errno.ENOTEMPTY)
        del self.paths[op.path]

    def _rename(self, op: Op) -> None:
        self._find(op.path)
        target, source = self._find(op.other), self._existing(op.path)
        if source is target:
            return
        if op.other.startswith(op.path + "/"):
            raise error(errno.EINVAL)
        if op.path.startswith(op.other + "/"):
            raise error(errno.ENOTEMPTY)
        if target is not None and (source.kind == "directory") != (target.kind == "directory"):
            raise error(errno.EISDIR if target.kind == "directory" else errno.ENOTDIR)
        if self._below(op.other):
            raise error(errno.ENOTEMPTY)
        for path in (op.path, *self._below(op.path)):
            self.paths[op.other + path.removeprefix(op.path)] = self.paths.pop(path)

    def _read(self, op: Op) -> bytes:
        return self._file(op.path).content

    def _stat(self, op: Op) -> tuple[object, ...]:
        inode = self._existing(op.path)
        links = sum(each is inode for each in self.paths.values())
        return (inode.kind,) if inode.kind == "directory" else (inode.kind, len(inode.content), links)

    def _listdir(self, op: Op) -> tuple[str, ...]:
        self._directory(op.path)
        return tuple(sorted(path.rpartition("/")[2] for path in self.paths if path != "/" and dirname(path) == op.path))

    def _open(self, op: Op) -> None:
        self.handles[op.other] = self._file(op.path, create=op.other in APPENDING)

    def _pwrite(self, op: Op) -> None:
        inode = self.handles[op.path]
        write_at(inode, attrs.evolve(op, offset=len(inode.content)) if op.path in APPENDING else op)

    def _pread(self, op: Op) -> bytes:
        return self.handles[op.path].content

    def _ftruncate(self, op: Op) -> None:
        resize(self.handles[op.path], op.offset)

    def _fsync(self, op: Op) -> None:
        pass

    def _close(self, op: Op) -> None:
        del self.handles[op.path]


def write_at(inode: Inode, op: Op) -> None:
    inode.content = inode.content[: op.offset].ljust(op.offset, b"\0") + op.data + inode.content[op.offset + op.size :]


def resize(inode: Inode, size: int) -> None:
    inode.content = inode.content[:size].ljust(size, b"\0")


class Mismatch(AssertionError):
    """The volume or a brick is in no state that the history allows."""


@attrs.define
class Model:
    """The states that the volume may be in. There is only one, unless an outcome is unknown."""

    states: list[State] = attrs.field(factory=lambda: [State()])

    def observe(self, op: Op, result: Result) -> None:
        """Record the result of an operation, or one of the `DEFINITE_ERRORS`."""
        expected = [state.apply(op) for state in self.states]
        if result not in expected:
            raise Mismatch(f"{op} returned {brief(result)}, expected {' or '.join(map(brief, expected))}")
        self.states = [state for state, each in zip(self.states, expected, strict=True) if each == result]

    def observe_failure(self, op: Op) -> None:
        """Record an operation with an unknown outcome."""
        if op.name == "close":  # the handle is closed in any case
            self.observe(op, None)
        elif op.name == "open":
            if op.other in APPENDING:  # it may have created the file
                self.observe_failure(Op("append", op.path))
        elif op.name not in (*READS, "fsync"):
            outcomes = [outcome for state in self.states for outcome in _outcomes(state, op)]
            self.states = list({_identity(state): state for state in outcomes}.values())

    def compare(self, where: str, found: Snapshot) -> None:
        """Keep the states that match a snapshot, so that all later snapshots must be equal to it."""
        matching = [state for state in self.states if state.snapshot() == found]
        if not matching:
            closest = min((_differences(state.snapshot(), found) for state in self.states), key=len)
            raise Mismatch("\n  ".join([f"{where} differs from the model:", *closest]))
        self.states = matching


def _outcomes(state: State, op: Op) -> Iterator[State]:
    """Yield the states before and after a failed operation, and the one between its open and its write."""
    yield state
    for done in (attrs.evolve(op, size=0), op) if op.name in ("create", "write", "append") else (op,):
        after = deepcopy(state)
        after.apply(done)
        yield after


def _identity(state: State) -> str:
    named = {**state.paths, **state.handles}
    return repr(sorted(snapshot_of({key: (each.kind, each.content, each) for key, each in named.items()}).items()))


def _differences(expected: Snapshot, found: Snapshot) -> list[str]:
    paths = [path for path in sorted({*expected, *found}) if expected.get(path) != found.get(path)]
    return [f"{path}: found {brief(found.get(path))}, expected {brief(expected.get(path))}" for path in paths]


def brief(value: object) -> str:
    """Return a repr in which long contents are abbreviated."""
    if isinstance(value, Entry):
        return f"{value.kind} {brief(value.content)} {value.links}"
    if isinstance(value, bytes) and len(value) > 60:
        return f"{value[:24]!r}...{value[-24:]!r} ({len(value)} bytes, CRC {crc32(value):08x})"
    return repr(value)
