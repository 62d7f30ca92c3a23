"""The steps of `check_against_directory`, and how they are generated.

A step is a tuple that can be printed and replayed: `("rename", b"a", b"d/b")`. Each step is drawn as a few random bytes
that are only interpreted when it runs. The first byte selects the operation, and the others select among the objects
that exist at that point, so most steps act on existing objects.
"""

import stat as mode_bits
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any

import attrs
from hypothesis import strategies as st
lazy from hypothesis.strategies import SearchStrategy

from volgraph.graph import host

from ..payloads import payload

type ModelStep = tuple[Any, ...]

NAMES = (
    b"a",
    b"b",
    b"c",
    b"n" * 255,
    b"long" * 64,  # one byte too long
    "ü".encode() * 127,
    b"new\nline",
    b"...",
    b"..a",
    b" ",
    b"\xff\xfe\x80",
    b".glusterfs",
    b"-rf",
)
MODES = (0o644, 0o755, 0o600, 0o444, 0o400, 0o555, 0o000, 0o777, 0o640, 0o4755, 0o2755, 0o1777, 0o6711, 0o2770, 0o311)
OPEN_TO_THE_OWNER = (0o644, 0o755, 0o600, 0o700, 0o777, 0o640, 0o711)
KINDS = (mode_bits.S_IFIFO, mode_bits.S_IFSOCK, mode_bits.S_IFREG, 0)
DEVICES = ((mode_bits.S_IFCHR, host.makedev(1, 3)), (mode_bits.S_IFBLK, host.makedev(7, 200)))
OFFSETS = (0, 1, 5, 100, 4095, 4096, 4097, 8192, 65536, 200_000, -1)
SIZES = (0, 1, 3, 10, 100, 4096, 5000, 70_000)
DATA = (b"", b"A", b"B" * 3, b"C" * 10, b"D" * 100, payload(4096, 1), payload(5000, 64), payload(70_000, 128))
"""One value for each of `SIZES`. The short ones keep reports readable; the long ones cover the byte values."""
OPEN_MODES = ("rb", "r+b", "wb", "w+b", "ab", "a+b", "xb", "x+b")
TIMES = (0, 1, 10**9 + 1, 981_173_106_123_456_789)
"""Nanoseconds, all before `RECENT_NS`."""
XATTRS = (
    *["user.a"] * 6,
    "user.b",
    "user.b",
    "user.\udcff",
    "user." + "x" * 250,
    "user." + "x" * 251,
    "user.",
    "plain",
    "other.a",
)
VALUES = (b"", b"1", b"TWO", b"\x00\n\xff", b"L" * 1000, b"M" * 65_537)
SLOTS = 3
STREAMS = 2
PATH_BYTES_MAX = 900
STEPS_OF_A_PLAN = (40, 80)


@attrs.define
class Scene:
    """What a step can choose from: the names in use, and the paths of existing directories and other objects."""

    names: Sequence[bytes]
    directories: Sequence[bytes]
    others: Sequence[bytes]
    modes: Sequence[int]
    devices: bool
    owners: Sequence[int]
    slots: Sequence[int] = ()
    """The slots with an open file."""
    streams: Sequence[int] = ()
    """The slots with an open listing."""


class Dice:
    def __init__(self, numbers: bytes, scene: Scene) -> None:
        self._numbers = iter(numbers)
        self.scene = scene

    def pick[T](self, choices: Sequence[T]) -> T:
        return choices[next(self._numbers, 0) % len(choices)]

    # --- paths -------------------------------------------------------------------------------------------------------

    def existing(self) -> bytes:
        """Pick an existing path. Half the time it is one of the first three, so that steps hit the same objects."""
        paths = [*self.scene.others, *self.scene.directories]
        return self.pick(self.pick((paths, paths[:3])))

    def directory(self) -> bytes:
        return self.pick(self.scene.directories)

    def file(self) -> bytes:
        """Pick a path that is usually not a directory."""
        return self.pick(self.scene.others or self.scene.directories) if self.pick(range(4)) else self.path()

    def directory_path(self) -> bytes:
        """Pick a path that is usually a directory."""
        return self.directory() if self.pick(range(4)) else self.path()

    def beside(self) -> bytes:
        """Pick a name, used or unused, in an existing directory. A few end in a slash or a dot."""
        path = self._joined(self.directory(), self.pick(self.scene.names))
        return path + self.pick((b"",) * 14 + (b"/", b"/."))

    def path(self) -> bytes:
        """Pick a path that usually exists, and is occasionally unusual."""
        return self.pick(
            (self.existing, self.existing, self.existing, self.existing, self.beside, self.beside, self.odd)
        )()

    def odd(self) -> bytes:
        """Pick a path that passes through a file or symlink, contains `..` or `.`, or ends in a slash."""
        path = self.existing()
        forms = (path + b"/" + self.pick(self.scene.names), path + b"/../" + path, b"./" + path, path + b"/")
        odd = self.pick(forms)
        return odd if path and len(odd) <= PATH_BYTES_MAX else path

    @staticmethod
    def _joined(directory: bytes, name: bytes) -> bytes:
        path = directory + b"/" + name if directory else name
        return path if len(path) <= PATH_BYTES_MAX else name

    # --- other arguments ---------------------------------------------------------------------------------------------

    def target(self) -> bytes:
        """Pick a symlink target: beside, below or above the link, or dangling."""
        name, path = self.pick(self.scene.names), self.existing()
        nowhere = b"/nowhere/at/all"
        down, slash = name + b"/" + name, name + b"/"
        return self.pick((name, path or b".", b"../" + name, b"./" + name, down, slash, nowhere, b"T" * 4000))

    def slot(self) -> int:
        return self.pick(self.scene.slots or (0,))

    def offset(self) -> int:
        return self.pick(OFFSETS)

    def size(self) -> int:
        return self.pick(SIZES)

    def follow(self) -> bool:
        return self.pick((True, True, False))


def _mknod(dice: Dice) -> ModelStep:
    kinds = [(kind, 0) for kind in KINDS]
    if dice.scene.devices:
        kinds += DEVICES
    kind, rdev = dice.pick(kinds)
    return dice.beside(), kind | dice.pick(dice.scene.modes), rdev


def _makedirs(dice: Dice) -> ModelStep:
    names = [dice.pick(dice.scene.names) for _ in range(6)]
    return (dice.pick((b"/".join(names[:3]), b"/".join(names))),)


def _chown(dice: Dice) -> ModelStep:
    """Draw a chown that sets at least one of uid and gid.

    With neither, the kernel still clears the set-user-ID bit, whereas the fop does nothing.
    """
    owners = [(uid, gid) for uid in dice.scene.owners for gid in dice.scene.owners if (uid, gid) != (-1, -1)]
    return dice.path(), *dice.pick(owners), dice.follow()


def _length(dice: Dice) -> int:
    return dice.pick((1, 100, 4096, 8192, 70_000, 0))


_DRAWN: dict[str, Callable[[Dice], ModelStep]] = {
    "mkdir": lambda dice: (dice.beside(), dice.pick(dice.scene.modes)),
    "open": lambda dice: (
        dice.pick(range(SLOTS)),
        dice.pick((dice.beside, dice.file))(),
        dice.pick(OPEN_MODES),
        dice.pick(dice.scene.modes),
    ),
    "write_bytes": lambda dice: (dice.pick((dice.beside, dice.file))(), dice.pick(DATA)),
    "makedirs": _makedirs,
    "mknod": _mknod,
    "symlink": lambda dice: (dice.target(), dice.beside()),
    "link": lambda dice: (dice.file(), dice.beside()),
    "rename": lambda dice: (
        dice.pick((dice.file, dice.directory_path))(),
        dice.pick((dice.beside, dice.path, dice.existing))(),
    ),
    "unlink": lambda dice: (dice.file(),),
    "rmdir": lambda dice: (dice.directory_path(),),
    "stat": lambda dice: (dice.path(),),
    "lstat": lambda dice: (dice.path(),),
    "readlink": lambda dice: (dice.file(),),
    "access": lambda dice: (dice.path(), dice.pick(range(8))),
    "statvfs": lambda dice: (dice.path(),),
    "chmod": lambda dice: (dice.path(), dice.pick(dice.scene.modes)),
    "chown": _chown,
    "utime": lambda dice: (dice.path(), dice.pick(TIMES), dice.pick(TIMES), dice.follow()),
    "truncate": lambda dice: (dice.file(), dice.offset()),
    "read_bytes": lambda dice: (dice.file(),),
    "listdir": lambda dice: (dice.directory_path(),),
    "scandir": lambda dice: (dice.directory_path(),),
    "list_start": lambda dice: (dice.pick(range(STREAMS)), dice.directory_path()),
    "list_more": lambda dice: (dice.pick(dice.scene.streams or (0,)), dice.pick((1, 300, 600, 1 << 16))),
    "setxattr": lambda dice: (
        dice.path(),
        dice.pick(XATTRS),
        dice.pick(VALUES),
        dice.pick((0, 0, host.XATTR_CREATE, host.XATTR_REPLACE)),
        dice.follow(),
    ),
    "getxattr": lambda dice: (dice.path(), dice.pick(XATTRS), dice.follow()),
    "listxattr": lambda dice: (dice.path(), dice.follow()),
    "removexattr": lambda dice: (dice.path(), dice.pick(XATTRS), dice.follow()),
    "close": lambda dice: (dice.slot(),),
    "pread": lambda dice: (dice.slot(), dice.size(), dice.offset()),
    "pwrite": lambda dice: (dice.slot(), dice.pick(DATA), dice.offset()),
    "read": lambda dice: (dice.slot(), dice.size()),
    "write": lambda dice: (dice.slot(), dice.pick(DATA)),
    "seek": lambda dice: (dice.slot(), dice.offset(), dice.pick(range(5))),
    "ftruncate": lambda dice: (dice.slot(), dice.offset()),
    "fstat": lambda dice: (dice.slot(),),
    "fchmod": lambda dice: (dice.slot(), dice.pick(dice.scene.modes)),
    "futime": lambda dice: (dice.slot(), dice.pick(TIMES), dice.pick(TIMES)),
    "fsync": lambda dice: (dice.slot(), dice.pick((False, True))),
    "reserve": lambda dice: (dice.slot(), dice.pick((False, True)), dice.offset(), _length(dice)),
    "punch": lambda dice: (dice.slot(), dice.offset(), _length(dice)),
    "zero": lambda dice: (dice.slot(), dice.offset(), _length(dice)),
    "copy": lambda dice: (dice.slot(), dice.offset(), dice.slot(), dice.offset(), _length(dice)),
    "umask": lambda dice: (dice.pick((0o022, 0o077, 0o000, 0o027)),),
}

NEEDS_A_FILE = frozenset(("close", "pread", "pwrite", "read", "write", "seek", "copy", "reserve", "punch", "zero"))
NEEDS_A_FILE |= {"ftruncate", "fstat", "fchmod", "futime", "fsync"}

ALWAYS = ("mkdir", "open", "write_bytes")
"""Operations enabled in every example, because the other steps need the files and directories they create."""
OPERATIONS = tuple(_DRAWN)
_FIRST_OF = {"getxattr": "setxattr", "listxattr": "setxattr", "removexattr": "setxattr", "list_more": "list_start"}
"""Maps an operation to the one that determines whether it is enabled."""
WHERE_OWNERS_COUNT = ("chown",)
"""Operations excluded if the stack lets an unprivileged user do what the kernel forbids."""

_BYTES_PER_STEP = 16


@attrs.frozen
class Plan:
    """The drawn data of one example: the operations and names in use, and the random bytes of each step."""

    use: int
    names: Sequence[bytes]
    steps: Sequence[bytes]

    @classmethod
    def drawn(cls, random: Random) -> Plan:
        use = random.getrandbits(64)
        if random.random() < 0.7:
            use &= random.getrandbits(64)
        names = random.sample(NAMES, random.choice((2, 3, 4, 5, 9)))
        count = random.randint(*STEPS_OF_A_PLAN)
        return cls(use, names, [random.randbytes(_BYTES_PER_STEP) for _ in range(count)])

    def operations(self, possible: Sequence[str]) -> list[str]:
        used = {each for number, each in enumerate(OPERATIONS) if self.use >> number & 1}
        return [each for each in possible if _FIRST_OF.get(each, each) in used or each in ALWAYS]

    def play(self, possible: Sequence[str], scene: Callable[[], Scene]) -> Iterator[ModelStep]:
        """Yield the steps. Each is chosen just before it runs."""
        operations = self.operations(possible)
        for drawn in self.steps:
            operation, now = operations[drawn[0] % len(operations)], scene()
            if operation in NEEDS_A_FILE and not now.slots:
                operation = "open"
            elif operation == "list_more" and not now.streams:
                operation = "list_start"
            yield (operation, *_DRAWN[operation](Dice(drawn[1:], now)))


def plans() -> SearchStrategy[Plan]:
    """Return a strategy for plans in which Hypothesis draws only the seed of a random generator.

    If Hypothesis drew the plan itself, it would mutate earlier plans, and its examples would be too similar. It need
    not shrink plans either, because `check_against_directory` shrinks the steps.
    """
    return st.randoms(use_true_random=True).map(Plan.drawn)
