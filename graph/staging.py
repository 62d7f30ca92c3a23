"""The names of staged files: the temporary files that replace a whole file by a rename.

`vfs.dirs` omits them from listings, and `vfs.expiry` removes those that a failed call has left behind.
"""

import re
import zlib
from abc import ABC, abstractmethod
from random import Random

from .graph import Graph
from .translator import Translator
from .types import Gfid

PREFIX = b".volgraph-put-"
"""A name continues with a checksum of the rest, random digits, a hyphen, a part of its target's name, and `ENDING`."""
CHECKSUM_DIGITS, RANDOM_DIGITS = 8, 16
STAGED_GLOB = f"{PREFIX.decode()}{'[0-9a-f]' * (CHECKSUM_DIGITS + RANDOM_DIGITS)}-*"
TARGET_OFFSET = len(PREFIX) + CHECKSUM_DIGITS + RANDOM_DIGITS + len("-")
HEAD_BYTES, TAIL_BYTES = 32, 64
"""How much of a long target's name is kept, because pools and mirrors may place a file by its prefix or suffix."""
NAME_TRIES = 256
"""How many random names are tried for one that hashes to the target's child."""
ENDING = b".tmp"
"""Hides the file from globs such as `*.csv`. The checksum covers it; stored names may lack it."""
ABANDONED_NS = 24 * 3600 * 10**9
"""How long a temporary file must have been idle before a scrub or `rmdir` removes it."""
LEFTOVER = re.compile(rb"\..+\.[0-9a-f]{12}(\.removed)?", re.DOTALL)
"""An entry that an fsspec transaction has removed or, without the suffix, a write that one of 0.6.0 has deferred."""


class HashesNames(ABC):
    """A node that chooses a file's child by a hash of its whole name, which other clients must compute alike."""

    @abstractmethod
    def _hashed_child(self, directory: Gfid, name: bytes) -> Translator | None:
        """Return the child for a name without any I/O, or None if that is unknown."""


def choose_staged_name(graph: Graph, directory: Gfid, target: bytes) -> bytes:
    """Return a name that this graph places where it places the target, so that it needs no other child online."""
    wanted = {node: node._hashed_child(directory, target) for node in graph.nodes if isinstance(node, HashesNames)}
    for _ in range(NAME_TRIES):
        name = staged_name(target, graph.seams.random)
        if all(node._hashed_child(directory, name) is child for node, child in wanted.items()):
            break
    return name


def staged_name(target: bytes, random: Random) -> bytes:
    return _with_checksum(b"%016x-%s%s" % (random.getrandbits(64), _shortened(target), ENDING))


def _shortened(target: bytes) -> bytes:
    if len(target) > HEAD_BYTES + TAIL_BYTES:
        target = target[:HEAD_BYTES] + target[-TAIL_BYTES:]
    return target.decode(errors="ignore").encode()


def placement_name(name: bytes) -> bytes:
    """Return the name by which to place a file: for a temporary one, what it keeps of its target's name."""
    return name[TARGET_OFFSET:].removesuffix(ENDING) if is_staged(name) else name


def is_staged(name: bytes) -> bool:
    """Return whether `staged_name` has made this name. The checksum rules out similar ones, such as `NAME.saved`."""
    return name.startswith(PREFIX) and name == _with_checksum(name[len(PREFIX) + CHECKSUM_DIGITS :])


def is_staged_for(name: bytes, target: bytes) -> bool:
    return is_staged(name) and placement_name(name) == _shortened(target)


def _with_checksum(rest: bytes) -> bytes:
    return b"%s%08x%s" % (PREFIX, zlib.crc32(rest), rest)


def resembles_leftover(name: bytes) -> bool:
    """Return whether a transaction may have left this entry. It could also be a user's file, or the only copy."""
    return LEFTOVER.fullmatch(name) is not None
