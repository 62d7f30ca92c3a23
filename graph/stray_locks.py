"""A lock call that ends in a bug of a plugin has an unknown outcome. Its caller takes it for a failure, and never gives
the lock back. If the child has granted it all the same, or has missed an unlock, everybody else would wait for ever."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs

from .translator import Translator
from .types import EntryLockCommand, LockCommand, LockType

LOCKS_OF_TRANSLATORS = frozenset(("inodelk", "finodelk", "entrylk", "fentrylk"))
"""Not `lk`: its unlock would also take what the application held before. Those locks end when the file is closed."""


def may_leave_lock(name: str, error: Exception) -> bool:
    return name in LOCKS_OF_TRANSLATORS and not isinstance(error, OSError)


async def give_back(
    node: Translator, name: str, method: Callable[..., Awaitable[Any]], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Unlock what a call of `method` was about. The node is asked first, as it may lock something else below. If it has
    a bug there, too, its children are. Raises nothing: the caller is about to get the first bug."""
    with suppress(Exception):
        unlock = _unlock(name, args, kwargs)
        try:
            await method(*unlock)
        except OSError:
            return  # it was not held
        except Exception:
            for child in node.below:
                with suppress(Exception):
                    await getattr(child, name)(*unlock)


def _unlock(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """The arguments of the unlock that belongs to a call."""
    given = inspect.signature(getattr(Translator, name)).bind(None, *args, **kwargs).arguments
    if "flock" in given:
        given |= {"command": LockCommand.SET, "flock": attrs.evolve(given["flock"], type=LockType.UNLOCK)}
    else:
        given["command"] = EntryLockCommand.UNLOCK
    return list(given.values())[1:]
