"""Server-side renaming that lets a served mirror be one replica of a client's mirror.

An afr keeps its changelog in xattrs and its locks in a lock domain. Translators above it must not use the same names.
Within one graph the names differ, but a client does not know what is behind its server: both mirrors use
`trusted.afr.dirty` by default, and mirrors and their replicas often have the same names.

The server therefore renames any name from a client that a served afr also uses: the client's `trusted.afr.dirty`
becomes `trusted.afr.above.dirty` in the volume. A name that an intermediate server has already renamed gets another
`above.`, so distinct names never collide.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, TypeVar

import attrs

from volgraph.graph import Call, Capability, Entries, Translator, Xattrs, children_first
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.missed import MISSED_KEY, STOOD_KEY, copy_tag, part_with_copies, with_copies

V = TypeVar("V")

AFR = "trusted.afr."
ABOVE = "above."
LEVELS_MAX = 16
"""Maximum number of stacked mirrors with a server between each pair."""


@frozen
class NestedNames:
    """The mapping between a client's xattr keys and lock domains and those used in the served volume.

    `keys` and `domains` return whether a served afr uses a name itself. `copies` holds the keys under which the afrs
    blame their replicas. The change journal has a tag for each of these (`graph/missed.py`).
    """

    keys: Callable[[str], bool]
    domains: Callable[[str], bool]
    copies: Collection[str] = ()
    _tags_below: Mapping[str, str] = attrs.field(init=False)
    _tags_above: Mapping[str, str] = attrs.field(init=False)

    @_tags_below.default
    def _find_tags_below(self) -> Mapping[str, str]:
        tags: dict[str, str] = {}
        for key in self.copies:
            for _ in range(LEVELS_MAX):
                below = _raised(key, AFR, self.keys)
                tags[copy_tag(key)] = copy_tag(below)
                key = below
        return tags

    @_tags_above.default
    def _find_tags_above(self) -> Mapping[str, str]:
        return {below: above for above, below in self._tags_below.items()}

    # --- from the client ---------------------------------------------------------------------------------------------

    def rename_request(self, call: Call, args: list[Any], locks: bool) -> None:
        """Translate a call and its arguments to the volume's names, in place.

        A string argument is a lock domain if `locks` is true, and an xattr key otherwise.
        """
        if call.xdata:
            call.xdata = self._below(call.xdata)
            if MISSED_KEY in call.xdata and self.copies:
                counts = any(isinstance(value, dict) for value in args)
                record = (with_copies if counts else part_with_copies)(call.xdata[MISSED_KEY], self._tags_below)
                call.xdata = {**call.xdata, MISSED_KEY: record}
        for at, value in enumerate(args):
            if isinstance(value, dict):
                args[at] = self._below(value)
            elif isinstance(value, str):
                args[at] = _raised(value, "", self.domains) if locks else _raised(value, AFR, self.keys)

    def _below(self, values: Mapping[str, V]) -> dict[str, V]:
        return {_raised(name, AFR, self.keys): value for name, value in values.items()}

    # --- to the client -----------------------------------------------------------------------------------------------

    def rename_answer(self, answer: Any) -> None:
        """Translate a reply to the client's names, in place."""
        if answer.xdata:
            answer.xdata = self._above(answer.xdata)
        if isinstance(answer, Xattrs):
            answer.values = self._above(answer.values)
        elif isinstance(answer, Entries):
            for entry in answer.entries:
                if entry.xdata:
                    entry.xdata = self._above(entry.xdata)

    def _above(self, values: Mapping[str, V]) -> dict[str, V]:
        found = {_lowered(name, AFR, self.keys): value for name, value in values.items()}
        for key in (MISSED_KEY, STOOD_KEY) if self.copies else ():
            if key in found:
                found[key] = with_copies(found[key], self._tags_above)  # type: ignore[arg-type, assignment]
        return found

    def client_domain(self, below: str) -> str:
        """Return the client's name for a lock domain."""
        return _lowered(below, "", self.domains)


def _raised(name: str, prefix: str, owned: Callable[[str], bool]) -> str:
    rest = name.removeprefix(prefix)
    return f"{prefix}{ABOVE}{rest}" if _is_own(name, prefix, owned) else name


def _lowered(name: str, prefix: str, owned: Callable[[str], bool]) -> str:
    rest = name.removeprefix(prefix)
    return prefix + rest.removeprefix(ABOVE) if rest.startswith(ABOVE) and _is_own(name, prefix, owned) else name


def _is_own(name: str, prefix: str, owned: Callable[[str], bool]) -> bool:
    """Return whether a served afr uses this name, ignoring any `above.` prefixes that other servers added."""
    if not name.startswith(prefix):
        return False
    rest = name.removeprefix(prefix)
    while rest.startswith(ABOVE):
        rest = rest.removeprefix(ABOVE)
    return owned(prefix + rest)


def nested_names(volume: Translator) -> NestedNames | None:
    """Return the name mapping for a volume, or None if it contains no afr.

    Importing afr takes about 0.1 s, so it is imported only if the volume may contain one.
    """
    nodes = [node for node in children_first(volume) if Capability.XATTROP in node.needs]
    if not nodes:
        return None
    from ..cluster.afr.replica_set import ReplicaSet

    afrs = [node for node in nodes if isinstance(node, ReplicaSet)]
    domains = {domain for afr in afrs for domain in (afr.name, afr.healing_domain)}
    if not afrs:
        return None
    copies = [key for afr in afrs for key in afr.copies.keys.pending]
    return NestedNames(lambda name: any(afr.copies.keys.owned(name) for afr in afrs), domains.__contains__, copies)
