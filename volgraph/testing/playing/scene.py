"""The text format of a scene, which says who does what and when.

    0   one put x
    10  one loses b;  10  two loses a
    20  one put x;    20  two put x

Events are separated by newlines or `;`, and each has the form `SECONDS WHO DOES [WHAT]`. A failure prints this text,
and both `play` and pytest's `--volgraph-replay` accept it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import repeat
from string import ascii_lowercase

import attrs

CLIENTS = ("one", "two", "three", "four")
DISKS = ascii_lowercase
COPIES_MAX = 9
OPERATIONS = ("put", "get")
OF_CONNECTIONS = ("loses", "silent", "finds")
OF_CLIENTS = (*OPERATIONS, *OF_CONNECTIONS, "dies")
OF_DISKS = ("power", "dies", "back", "full", "room", "sick", "well")
KEY = re.compile(r"\w{1,20}")


@attrs.frozen
class Line:
    """One timed event of a scene, such as `one put x`, `one loses b` or `b power`."""

    seconds: float
    who: str
    does: str
    what: str = ""

    def __str__(self) -> str:
        return " ".join(filter(None, (f"{self.seconds:g}", self.who, self.does, self.what)))


def text_of(scene: Sequence[Line]) -> str:
    return "; ".join(map(str, scene))


def disks_of(copies: int) -> str:
    """Return the names of the first `copies` disks."""
    if not 1 <= copies <= COPIES_MAX:
        raise ValueError(f"copies={copies}: choose 1 to {COPIES_MAX} disks")
    return DISKS[:copies]


def read(text: str, copies: int) -> list[Line]:
    """Parse a scene into lines sorted by time. A `ValueError` names the invalid line and what was expected."""
    __tracebackhide__ = True
    parts = [" ".join(part.split()) for part in re.split("[;\n]", text)]
    lines = map(_line, filter(None, parts), repeat(disks_of(copies)))
    return sorted(lines, key=lambda line: line.seconds)


def _line(text: str, disks: str) -> Line:
    __tracebackhide__ = True
    for wrong in _wrong(text.split(), disks):
        raise ValueError(f"{text!r}: {wrong}")
    seconds, who, does, *what = text.split()
    return Line(float(seconds), who, does, *what)


def _wrong(words: list[str], disks: str) -> Iterator[str]:
    if len(words) < 3:
        yield "write it like '0 one put x' or '10 a power'"
    seconds, who, does, *what = words
    if not re.fullmatch(r"\d{1,6}(\.\d+)?", seconds):
        yield f"begin with the seconds, such as 10; {seconds!r} are none"
    if who in CLIENTS:
        if does not in OF_CLIENTS:
            yield f"a client does {_either(OF_CLIENTS)}, not {does!r}"
        if does in OF_CONNECTIONS and what not in [[disk] for disk in disks]:
            yield f"name the disk: {_either(disks)}"
        if does in OPERATIONS and not (len(what) == 1 and KEY.fullmatch(what[0])):
            yield "name one key, in letters and digits, such as x"
        if does == "dies" and what:
            yield f"{does!r} is the last word"
    elif who in list(disks):
        if does not in OF_DISKS:
            yield f"a disk does {_either(OF_DISKS)}, not {does!r}"
        if what:
            yield f"{does!r} is the last word"
    else:
        yield f"there is no {who!r}: a client is {_either(CLIENTS)}, a disk {_either(disks)}"


def _either(words: Sequence[str]) -> str:
    return " or ".join(filter(None, (", ".join(words[:-1]), words[-1])))
