"""Scenes: the text format that says who does what and when.

    0   one put x
    10  one loses b;  10  two loses a
    20  one put x;    20  two put x

Events are separated by newlines or `;`, and each has the form `SECONDS WHO DOES [WHAT]`. A write may add a size, as in
`0 one replace d/x 150K`, and a fault may wait for a call, as in `5 b power before rename`. A failure prints this text,
and both `replay=` and pytest's `--volgraph-replay` accept it.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from string import ascii_lowercase
from typing import NamedTuple

import attrs

from volgraph.graph import FOPS, FopKind

CLIENTS = ("one", "two", "three", "four")
LAST = "last"
"""The name of the client that reads everything at the end, after all faults are cleared."""
DISKS = ascii_lowercase
COPIES_MAX = 9

WRITES = ("put", "append", "replace")
ERASURES = ("truncate", "remove")
"""The changes after which a get returns nothing."""
IN_PLACE = ("put", "append", "truncate")
OPERATIONS = ("put", "get", "append", "replace", *ERASURES)
OF_CONNECTIONS = ("loses", "silent", "finds")
RETRIES = "retries"
"""The event of a client that repeats its last operation with the same value, if that failed and was no append."""
IDLES = "idles"
"""The event that keeps a client running. Otherwise it exits after its last operation."""
OF_CLIENTS = (*OPERATIONS, RETRIES, IDLES, *OF_CONNECTIONS, "dies", "pauses", "resumes", "clock")
OF_DISKS = ("power", "dies", "back", "full", "room", "sick", "well")
DESTROYED = "destroyed"
"""The event of a disk that never returns."""
OF_HOSTS = ("fails", "evicts", "hangs", "exhausted", "short", "snapshot", "rollback", DESTROYED, "clock")
UNDONE_BY = {
    **dict.fromkeys(("loses", "silent"), "finds"),
    **dict.fromkeys(("power", "dies"), "back"),
    **dict.fromkeys(("sick", "fails", "hangs", "exhausted", "short"), "well"),
    "full": "room",
}
WRITEBACK = "writeback"
PARTIAL_LOSSES = ("prefix", "subset", "torn", "sizes")
"""The power losses that keep some of the unsynced changes. `Keep` defines them."""
TRIGGERED = {
    "before": ("power", "dies", "loses", "sick", "short", "hangs", "fails"),
    "after": ("power", "dies", "loses", "sick", "silent"),
}
"""The faults that can wait for a call."""
CHANGING_FOPS = frozenset(
    fop for fop, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY) or fop == "fsyncdir"
)
SHORT_FOPS = ("writev", "readv", "readdir", "readdirp")
KEY = re.compile(r"(\w{1,20}/){0,3}\w{1,20}")
UNLINKED = "unlinked/"
"""A key with this prefix is a file that its client removes and keeps open. It ends with that client's process."""
SIZE = re.compile(r"[1-9]\d{0,3}K( zeros)?")


class Trigger(NamedTuple):
    """The call for which a fault waits. "after" means that the disk has executed it, but its reply has not arrived."""

    when: str
    fop: str
    number: int = 1

    def __str__(self) -> str:
        return f"{self.when} {self.fop} {self.number}".removesuffix(" 1")


@attrs.frozen
class Line:
    """One timed event of a scene, such as `one put x`, `one loses b` or `b power`."""

    seconds: float
    who: str
    does: str
    what: str = ""
    trigger: Trigger | None = None
    kib: int = 0
    """The size that a write adds to its value."""
    zeros: bool = False
    """Whether it adds zeros instead of random bytes. A stack may share or skip such blocks."""

    @property
    def tears(self) -> bool:
        """Whether this fault can leave a part of a write on a disk."""
        is_partial_loss = self.does == "power" and bool(self.what)
        return self.does == "short" or is_partial_loss or (self.does, self.what) == ("fails", WRITEBACK)

    def __str__(self) -> str:
        size = self.kib and f"{self.kib}K" + " zeros" * self.zeros
        words = f"{self.seconds:.10g}", self.who, self.does, self.what, self.trigger, size
        return " ".join(str(word) for word in words if word)


def text_of(scene: Sequence[Line]) -> str:
    return "; ".join(map(str, scene))


def disks_of(copies: int) -> str:
    """Return the names of the first `copies` disks."""
    if not 1 <= copies <= COPIES_MAX:
        raise ValueError(f"copies={copies}: choose 1 to {COPIES_MAX} disks")
    return DISKS[:copies]


def clients_of(clients: int) -> Sequence[str]:
    """Return the names of the first `clients` clients."""
    if not 1 <= clients <= len(CLIENTS):
        raise ValueError(f"clients={clients}: choose 1 to {len(CLIENTS)}")
    return CLIENTS[:clients]


def read(text: str, copies: int) -> list[Line]:
    """Parse a scene into lines sorted by time. A `ValueError` names the invalid line and what was expected."""
    __tracebackhide__ = True
    disks, lines = disks_of(copies), []
    for part in re.split("[;\n]", text):
        if words := part.split():
            lines.append(_line(words, disks))
    for wrong in key_errors(lines):
        raise ValueError(wrong)
    return sorted(lines, key=lambda line: line.seconds)


def _line(words: list[str], disks: str) -> Line:
    __tracebackhide__ = True
    event, suffix = _split(words)
    for wrong in _syntax_errors(event, suffix, disks):
        raise ValueError(f"{' '.join(words)!r}: {wrong}")
    seconds, who, does, *what = event
    line = Line(float(seconds), who, does, "".join(what))
    if not suffix:
        return line
    if does in WRITES:
        return attrs.evolve(line, kib=int(suffix[0].removesuffix("K")), zeros="zeros" in suffix)
    when, fop, *number = suffix
    return attrs.evolve(line, trigger=Trigger(when, fop, *map(int, number)))


def _split(words: list[str]) -> tuple[list[str], list[str]]:
    """Separate an event from its size or its trigger."""
    if len(words) > 2 and words[2] in OPERATIONS:  # a key may be called "before"
        at = 4 if words[2] in WRITES else len(words)
    else:
        at = next((at for at, word in enumerate(words) if at > 2 and word in TRIGGERED), len(words))
    return words[:at], words[at:]


def _syntax_errors(event: list[str], suffix: list[str], disks: str) -> Iterator[str]:
    if len(event) < 3:
        yield "write it like '0 one put x' or '10 a power'"
    seconds, who, does, *what = event
    if not re.fullmatch(r"\d{1,6}(\.\d+)?", seconds):
        yield f"start with the time in seconds, such as 10, not {seconds!r}"
    if who in CLIENTS:
        if does not in OF_CLIENTS:
            yield f"a client does {_either(OF_CLIENTS)}, not {does!r}"
    elif who in list(disks):
        if does not in OF_DISKS + OF_HOSTS:
            yield f"a disk does {_either(OF_DISKS + OF_HOSTS)}, not {does!r}"
    else:
        yield f"there is no {who!r}: a client is {_either(CLIENTS)}, a disk {_either(disks)}"
    yield from _argument_errors(does, " ".join(what), disks)
    if suffix and does not in WRITES:
        yield from _trigger_errors(does, *suffix)
    elif suffix and not SIZE.fullmatch(" ".join(suffix)):
        yield "only a size may follow the key, such as '5K' or '5K zeros'"


def _argument_errors(does: str, what: str, disks: str) -> Iterator[str]:
    if does in OF_CONNECTIONS:
        if what not in list(disks):
            yield f"name the disk: {_either(disks)}"
    elif does in OPERATIONS:
        if not KEY.fullmatch(what):
            yield "name one key, in letters and digits, such as x or d/x"
    elif does == "fails":
        if what not in (*FOPS, WRITEBACK):
            yield f"name one fop, such as writev, or {WRITEBACK}"
    elif does == "clock":
        if not re.fullmatch(r"[-+]?\d{1,9}", what):
            yield "give the skew in whole seconds, such as +3600 or -5"
    elif does == "power":
        if what not in ("", *PARTIAL_LOSSES):
            yield f"'power' takes no argument but {_either(PARTIAL_LOSSES)}, and a call such as 'before fsync'"
    elif what:
        yield f"{does!r} takes no argument"


def _trigger_errors(does: str, when: str, fop: str = "", *number: str) -> Iterator[str]:
    if does not in TRIGGERED[when]:
        yield f"only {_either(TRIGGERED[when])} can strike {when} a call"
    if fop not in FOPS or not re.fullmatch(r"([1-9]\d{0,3})?", " ".join(number)):
        yield f"name one fop, as in '{when} writev', or '{when} writev 2' for its second call"
    if does == "short" and fop not in SHORT_FOPS:
        yield f"only {_either(SHORT_FOPS)} can be short"
    if (does, when) == ("sick", "after") and fop not in CHANGING_FOPS:
        yield f"only a change or a sync can fail after its effect; write 'before {fop}'"
    if does == "hangs" and fop == "lookup":  # a server resolves a path without waiting
        yield "a lookup cannot hang; hold its reply, as in '5 one silent b after lookup'"


def key_errors(lines: Sequence[Line]) -> Iterator[str]:
    """Yield the reasons why a get could not tell a key's values apart."""
    by_key: defaultdict[str, list[Line]] = defaultdict(list)
    for line in lines:
        if line.does in OPERATIONS:
            by_key[line.what].append(line)
    for key, own in by_key.items():
        ways, sizes = {line.does for line in own}, {line.kib for line in own if line.does in WRITES}
        if "put" in ways and ("append" in ways or len(sizes) > 1):
            yield f"{key}: a key with puts must have one size and no appends, because a put may overwrite in place"
        if key.startswith(UNLINKED) and (ways - {"put", "get"} or len({line.who for line in own}) > 1):
            yield f"{key}: only one client has a removed file open, and it can only put and get"
        if any(other.startswith(f"{key}/") for other in by_key):
            yield f"{key}: a key cannot also be a directory"


def _either(words: Sequence[str]) -> str:
    return " or ".join(filter(None, (", ".join(words[:-1]), words[-1])))
