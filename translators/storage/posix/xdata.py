"""Replies to the requests in a call's xdata."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import lru_cache
from typing import Any

from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Iatt, Xdata
from volgraph.graph.drift import DRIFT_KEY
from volgraph.graph.keys import CONTENT_KEY, SUSPECT_KEY
from volgraph.graph.lazy_attrs import define

from ..heal_index import COUNT_KEY, COUNT_VALUE, XATTROP
from ..leaf import is_pattern, matching
from ..name_rules import XATTR_NAMESPACES, check_xattr_name, is_bookkeeping
from . import access_checks
from .life import PosixLife
from .objects import Objects
from .places import Place, Where

CONTENT_MAX = 1 << 20
"""The size of the largest file whose contents a lookup returns inline (`glusterfs.content`)."""

ALL = "*"


@define
class Question:
    """The keys of a call's xdata, grouped by how they are answered."""

    attributes: frozenset[str]
    """The xattrs requested by exact name."""
    patterns: tuple[str, ...]
    """Glob patterns that request all matching xattrs. `list-xattr` counts as `*`."""
    others: tuple[str, ...]
    only: str
    """The xattr name if the request consists of exactly one, or ""."""


@lru_cache(maxsize=1024)
def _question(keys: tuple[str, ...]) -> Question:
    named = [key for key in keys if key.startswith(XATTR_NAMESPACES)]
    patterns = tuple(filter(is_pattern, named)) + ((ALL,) if "list-xattr" in keys else ())
    plain = [key for key in named if key not in patterns]
    attributes = frozenset(filter(_may_be_told, plain))
    only = keys[0] if len(keys) == 1 and attributes else ""
    return Question(attributes, patterns, tuple(key for key in keys if key not in named), only)


def _may_be_told(key: str) -> bool:
    try:
        check_xattr_name(key)
    except OSError:
        return False
    return not is_bookkeeping(key)


@define(eq=False)
class XdataAnswers:
    """Builds the reply xdata for an object."""

    node: PosixLife
    objects: Objects

    def about(self, call: Call, iatt: Iatt, at: Where, place: Place | None = None) -> Xdata | None:
        """Return the values of the xdata keys that a call requests, omitting unknown keys.

        `place` is the location at which a lookup or a listing found the object.
        """
        asked, node = call.xdata, self.node
        if not asked:
            return {SUSPECT_KEY: 1} if node.suspect and iatt.gfid == ROOT_GFID else None
        node.mirrors.observe(call, asked)
        question = _question(tuple(asked))
        if question.only and not call.uid and iatt.gfid != ROOT_GFID:  # fast path: may run for each entry of a listing
            only = node.brick.metadata.get(iatt.gfid, at, question.only)
            return None if only is None else {question.only: only}
        answers: dict[str, Any] = self._xattrs(call, iatt.gfid, at, question)
        for key in question.others:
            value = self._other(call, iatt, at, place, key)
            if value is not None:
                answers[key] = value
        if iatt.gfid == ROOT_GFID and node.suspect:
            answers[SUSPECT_KEY] = 1
        return answers or None

    def _xattrs(self, call: Call, gfid: Gfid, at: Where, question: Question) -> dict[str, bytes]:
        brick, metadata = self.node.brick, self.node.brick.metadata
        found: dict[str, bytes] = {}
        if question.patterns:
            every = metadata.all(gfid, at)
            if ALL in question.patterns and access_checks.exempt(brick, call):
                return every
            for pattern in question.patterns:
                found.update(access_checks.visible_xattrs(brick, call, at, matching(every, pattern)))
        if question.attributes:
            named = metadata.some(gfid, at, question.attributes)
            found |= access_checks.visible_xattrs(brick, call, at, named, by_name=True) if call.uid else named
        return found

    def _other(self, call: Call, iatt: Iatt, at: Where, place: Place | None, key: str) -> object:
        """Return the value for a key that is not an xattr name, or None if it has none."""
        node, brick, value = self.node, self.node.brick, call.asked(key)
        if key == CONTENT_KEY:
            wanted = iatt.is_file and isinstance(value, int) and iatt.size <= min(value, CONTENT_MAX)
            return self._content(iatt, at) if wanted and access_checks.may_read(brick, call, at) else None
        if key == DRIFT_KEY:
            st = iatt.st
            return brick.stamps.drift(iatt.gfid, st) if iatt.is_file and isinstance(st, os.stat_result) else None
        if key == COUNT_KEY:
            return len(brick.index.listed[XATTROP]) if value == COUNT_VALUE else None
        if key.startswith("glusterfs."):
            return node._count(iatt.gfid, key, value, brick.opens.get(iatt.gfid, 0), place)
        return None

    def _content(self, iatt: Iatt, at: Where) -> bytes:
        if isinstance(at, int):
            with suppress(OSError):  # the descriptor may be write-only
                return self.node.disk.pread(at, iatt.size, 0)
        with self.objects.anonymous(Call(), Fd(iatt.gfid), os.O_RDONLY) as slot:
            return self.node.disk.pread(slot.fd, iatt.size, 0)
