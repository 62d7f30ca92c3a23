"""The inputs of the workloads. Each generator takes a seeded `Random` and the number of items."""

import pickle
import posixpath
import string
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

import attrs

TREE, FILE = "/tree", "/tree/data"
SUFFIXES = (".txt", ".csv", ".py", ".jpg")
FILES_PER_DIRECTORY = 8  # on average
DEPTH_MAX = 3  # directories below TREE
MEDIAN_BYTES, BYTES_MAX = 2 << 10, 128 << 10
MIB = 1 << 20


class Entry(NamedTuple):
    path: str
    data: bytes
    """New contents, which differ from the stored ones."""
    target: str
    """A free path in another directory. The files of one directory share theirs."""


@attrs.frozen
class Inputs:
    files: dict[str, bytes]
    """What is stored before the workload begins."""
    entries: Sequence[Entry] = ()
    """The stored files, one directory after the other."""
    scattered: Sequence[Entry] = ()
    """The same in any order."""
    directories: Sequence[str] = (TREE,)
    """Parents come first. In a tree, the third is two levels below TREE."""
    chunks: Sequence[bytes] = ()
    """The lines, records or blocks of FILE."""
    offsets: Sequence[int] = ()
    """Random positions in FILE."""
    source: Path = Path()
    """A local copy of TREE."""
    out: Path = Path()
    """An empty local directory."""


def _names(random: Random, count: int) -> list[str]:
    stems = ("".join(random.choices(string.ascii_lowercase, k=random.randint(2, 16))) for _ in range(count))
    return [f"{stem}_{number}" for number, stem in enumerate(stems)]


def _contents(random: Random) -> bytes:
    return random.randbytes(min(1 + int(MEDIAN_BYTES * random.lognormvariate(0, 1.2)), BYTES_MAX))


def tree(random: Random, count: int) -> Inputs:
    """Return files of log-normal sizes in directories of random depth."""
    directories = [TREE]
    for number, name in enumerate(_names(random, max(count // FILES_PER_DIRECTORY, 2))):
        shallow = [each for each in directories if each.count("/") <= DEPTH_MAX]
        parent = directories[-1] if number < 2 else random.choice(shallow)
        directories.append(f"{parent}/{name}")
    visited = random.sample(directories, len(directories))
    entries, previous = [], dict(zip(visited, [visited[-1], *visited], strict=False))
    homes = sorted(random.choices(range(len(visited)), k=count))
    for home, stem in zip(homes, _names(random, count), strict=True):
        directory, name = visited[home], stem + random.choice(SUFFIXES)
        entries.append(Entry(f"{directory}/{name}", _contents(random), f"{previous[directory]}/{name}"))
    files = {entry.path: _contents(random) for entry in entries}
    return Inputs(files, entries, random.sample(entries, count), directories)


def one_directory(random: Random, count: int) -> Inputs:
    return Inputs({f"{TREE}/{name}": b"" for name in _names(random, count)})


def deep_path(random: Random, count: int) -> Inputs:
    """Return one file below `count` levels of directories."""
    directories = [TREE]
    for name in _names(random, count):
        directories.append(posixpath.join(directories[-1], name[-6:]))
    return Inputs({f"{directories[-1]}/data": b""}, directories=directories)


def _one_file(random: Random, chunks: list[bytes]) -> Inputs:
    """The chunks are in another order than in the file, so that writing them changes it."""
    data = b"".join(chunks)
    return Inputs({FILE: data}, chunks=chunks[::-1], offsets=random.choices(range(len(data)), k=len(chunks)))


def lines(random: Random, count: int) -> Inputs:
    return _one_file(random, [random.randbytes(random.randint(5, 45)).hex().encode() + b"\n" for _ in range(count)])


def pickles(random: Random, count: int) -> Inputs:
    return _one_file(random, [pickle.dumps({name: random.random()}) for name in _names(random, count)])


def records(random: Random, count: int) -> Inputs:
    return _one_file(random, [_contents(random) for _ in range(count)])


def blocks(random: Random, count: int) -> Inputs:
    return _one_file(random, [random.randbytes(MIB) for _ in range(count)])
