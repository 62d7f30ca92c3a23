"""How one client of a volume hears of what the others change, so that it can drop what it has cached.

A node whose changes are wanted tells of each one that is made through it. A change by another machine is told by its
server, and rises as an event. Where no client wants to hear, this costs nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from .fops import FOPS, FopKind
from .futures import ReadyReply, ReplyFuture
from .missed import MISSED_KEY
from .translator import ChangesWanted, ObjectsChanged, Translator
from .types import NULL_GFID, Fd, Loc

R = TypeVar("R")

KINDS = (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)
CHANGING = frozenset(name for name, kind in FOPS.items() if kind in KINDS) - {"fsync", "xattrop", "fxattrop"}
"""The fops that change what applications see."""
BLAMING = frozenset(("xattrop", "fxattrop"))
"""These do so if they say that a copy has missed a change: a reader may have taken its old bytes until then."""


def hear_changes(node: Translator, heard: Callable[[ObjectsChanged], None], client: str = "") -> None:
    """From now on, call `heard` with each change of the volume, but for those of this `client`."""
    if not node.hearers:
        for name in CHANGING | BLAMING:
            node.__dict__[name] = _telling(node, getattr(node, name), name in BLAMING)
    node.hearers[heard] = client
    node.notify(ChangesWanted(node))


def hear_no_more(node: Translator, heard: Callable[[ObjectsChanged], None]) -> None:
    del node.hearers[heard]
    if not node.hearers:
        for name in CHANGING | BLAMING:
            node.__dict__[name] = node.__dict__[name].__wrapped__


def _telling(node: Translator, fop: Callable[..., Awaitable[R]], only_blame: bool) -> Callable[..., Awaitable[R]]:
    hearers = node.hearers

    def telling(call: Any, *args: Any, **kwargs: Any) -> Awaitable[R]:
        if call.client and len(hearers) == 1 and not node.parents and call.client in hearers.values():
            return fop(call, *args, **kwargs)  # no other client is there to hear of it
        answer = fop(call, *args, **kwargs)
        if only_blame and call.asked(MISSED_KEY) is None:
            return answer
        if isinstance(answer, ReadyReply):
            _tell(node, call.client, args)
        elif isinstance(answer, ReplyFuture):
            answer.when_settled(lambda: _tell(node, call.client, args))
        else:
            return _followed(node, call.client, args, answer)
        return answer

    telling.__wrapped__ = fop  # type: ignore[attr-defined]
    return telling


async def _followed(node: Translator, client: str, args: tuple[Any, ...], answer: Awaitable[R]) -> R:
    """A fop that fails may have changed something, too."""
    try:
        return await answer
    finally:
        _tell(node, client, args)


def _tell(node: Translator, client: str, args: tuple[Any, ...]) -> None:
    objects = []
    for each in args:
        if isinstance(each, Loc):
            if each.name:
                objects.append((each.parent, each.name))
            if each.gfid != NULL_GFID:
                objects.append((each.gfid, b""))
        elif isinstance(each, Fd) and each.gfid != NULL_GFID:  # that of a `create` is told by its name
            objects.append((each.gfid, b""))
    node.rise(ObjectsChanged(node, tuple(objects), client))
