"""Hints for a missing path: a similar one that exists, or the directory to create first."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from unicodedata import combining, normalize

from ..paths import components
from ..shell_words import quoted
from ..volume import Volume
from .arguments import VolumePath

NOT_MADE = "No such directory (mkdir makes it)"
NOT_MADE_ABOVE = "The directory above it does not exist (mkdir -p makes it)"
COMPARED_MAX = 5000
"""In larger directories fuzzy matching would take seconds, so only differences in case or accents are found."""


async def say_what_is_meant(volume: Volume, where: VolumePath, error: OSError) -> None:
    """If `error` is an ENOENT for this path, add a suggestion to its message."""
    if error.errno != errno.ENOENT or await _is_there(volume, where.path):
        return
    if meant := await _meant(volume, where.path):
        error.strerror = f"No such file or directory (did you mean {quoted(f'{where.spec}:{meant}')}?)"
    elif set("*?") & set(where.path):
        error.strerror = "No such file or directory (a shell finds no names in a volume: write each, or mount it)"


@asynccontextmanager
async def saying_what_is_meant(volume: Volume, where: VolumePath) -> AsyncIterator[None]:
    try:
        yield
    except OSError as error:
        await say_what_is_meant(volume, where, error)
        raise


async def say_what_to_make(volume: Volume, new: VolumePath, error: OSError) -> None:
    """If a new path failed because its directory is missing, say so in the error's message."""
    path = new.path.rstrip("/")
    if error.errno == errno.ENOTDIR and path != new.path and not await volume.exists(path):
        error.strerror = NOT_MADE
    elif error.errno == errno.ENOENT and not await volume.exists(os.path.dirname(path)):
        error.strerror = NOT_MADE_ABOVE


async def _meant(volume: Volume, path: str) -> str:
    """Return an existing path that differs in one component, or ""."""
    here, names = "/", [os.fsdecode(name) for name in components(os.fsencode(path))]
    for depth, name in enumerate(names, 1):
        below = os.path.join(here, name)
        if not await _is_there(volume, below):
            like = _like(name, await volume.listdir(here))
            found = os.path.join(here, like, *names[depth:])
            return found if like and await _is_there(volume, found) else ""
        here = below
    return ""


async def _is_there(volume: Volume, path: str) -> bool:
    try:
        await volume.lstat(path)
    except OSError:
        return False
    return True


def _like(name: str, others: Sequence[str]) -> str:
    from difflib import get_close_matches

    plain = {_plain(other): other for other in others}
    if _plain(name) in plain:
        return plain[_plain(name)]
    found = get_close_matches(_plain(name), plain, 1, 0.7) if len(plain) <= COMPARED_MAX else ()
    return plain[found[0]] if found else ""


def _plain(name: str) -> str:
    """Fold case and strip accents."""
    return "".join(char for char in normalize("NFKD", name) if not combining(char)).casefold()
