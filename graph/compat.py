"""What keeps released plugins working: retired members, and members that were added after their release.

Nothing here is needed to understand or write a translator.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from types import FunctionType, MethodType
from typing import Any, ClassVar

from .errors import is_outcome_unknown, outcome_unknown
from .features import (
    MASKED_BY,
    Features,
    HintedLoc,
    PathHint,
    PathQuery,
    Resolved,
    lookup_components,
    lookup_path,
    masked_features,
    unresolved,
)
from .fops import FOPS
from .plugins.class_checks import warn_of_ignored_hook
from .replies import LookedUp
from .runtime.futures import ReadyReply, ReplyFuture
from .types import Call, Gfid, Iatt, Loc

Coming = ReplyFuture
Done = ReadyReply
in_doubt = outcome_unknown
is_in_doubt = is_outcome_unknown

# --- added members ----------------------------------------------------------------------------------------------------
# A released plugin may use one of these names for a field or method of its own. So the framework never reads them as
# plain attributes, and takes a plugin's method for an override only if it has the hook's parameter.

ADDED_HOOKS = {"features": "inherited", "implementation": "protocol", "wrap_fops": "fops"}
"""The name of each hook's only parameter."""
ADDED_MEMBERS = frozenset((*ADDED_HOOKS, "exclusive", "listens"))


def find_hook(node: object, name: str) -> tuple[Callable[[Any], Any], type]:
    """Return a node's method for one of `ADDED_HOOKS`, and the class that defines it. Warn of skipped methods."""
    wanted = (ADDED_HOOKS[name],)
    own = vars(node).get(name)
    if isinstance(own, FunctionType | MethodType | partial) and _parameters(own) == wanted:
        return own, type(node)
    if callable(own):
        _warn_of_skipped_hook(type(node), name, own)
    for cls in type(node).__mro__:
        method = vars(cls).get(name)
        if isinstance(method, FunctionType) and _cached_parameters(method)[1:] == wanted:
            return MethodType(method, node), cls
        if callable(method) or isinstance(method, classmethod):
            _warn_of_skipped_hook(cls, name, method)
    raise AttributeError(name)


def _warn_of_skipped_hook(cls: type, name: str, method: object) -> None:
    warn_of_ignored_hook(cls, name, method, f"define it as {name}(self, {ADDED_HOOKS[name]})")


def _parameters(function: Callable[..., Any]) -> tuple[str, ...]:
    return tuple(name.lstrip("_") for name in inspect.signature(function).parameters)


_cached_parameters = lru_cache(maxsize=256)(_parameters)


# --- retired members of `Translator` ----------------------------------------------------------------------------------
# Reading one gives the corresponding feature. Overriding or setting one changes that feature.

RETIRED_FEATURES = {
    "glance": "resolve",
    "glances": "resolve",
    "takes_glances": "batched_resolve",
    "lookup_along": "checked_lookup",
    "checks_free_paths": "checked_create",
    "refuses_others": "checked_rename",
    "whole_files": "inline_contents",
    "flush_only_unlocks": "noop_flush",
    "locks_at_once": "local_locks",
    "bytes_at_once": "max_write",
    "listed_at_once": "readdir_size",
}


class _RetiredFlag:
    """A retired flag or size. Its value ignores the node's other retired hooks, so an override may call `super()`."""

    def __set_name__(self, cls: type, name: str) -> None:
        self._name = name

    def __get__(self, node: Any, cls: type | None = None) -> Any:
        if node is None:
            return self
        if self._name in vars(node):
            return vars(node)[self._name]
        return getattr(_enabled_features(node), RETIRED_FEATURES[self._name])

    def __set__(self, node: Any, value: object) -> None:
        vars(node)[self._name] = value
        node._feature_source = None

    def __delete__(self, node: Any) -> None:
        del vars(node)[self._name]
        node._feature_source = None


def _enabled_features(node: Any) -> Features:
    """Return a node's features without the effect of its own retired hooks."""
    features: Features = node._declared_features()
    return features if node._graph is None else features.without(*node._graph.options.disabled_features)


class RetiredHooks:
    """The retired members of `Translator`."""

    waits_in_any_task: ClassVar[bool] = False
    gives_back_fds: ClassVar[bool] = False

    takes_glances = _RetiredFlag()
    checks_free_paths = _RetiredFlag()
    refuses_others = _RetiredFlag()
    whole_files = _RetiredFlag()
    flush_only_unlocks = _RetiredFlag()
    locks_at_once = _RetiredFlag()
    bytes_at_once = _RetiredFlag()
    listed_at_once = _RetiredFlag()

    def __dir__(self) -> Iterable[str]:
        return _without_members(super().__dir__(), RetiredHooks)

    @property
    def kept_out(self) -> Mapping[str, str]:
        """The quarantined children by name, each with the reason. `Diagnosable` replaces this."""
        return {}

    @property
    def way_back(self) -> str:
        """The remedy for a node that is down. `Diagnosable` replaces this."""
        return ""

    def glance(self: Any, call: Call, loc: Loc, path: bytes) -> Iatt | None:
        resolver = _enabled_features(self).resolve
        if resolver is None:
            return None
        reply: Any = resolver(call, [PathQuery(loc.parent, path, loc.gfid)], True)
        found: Iatt | None = reply.value[0]
        return found

    def glances(self: Any, call: Call, paths: Sequence[tuple[Gfid, bytes]]) -> Awaitable[Resolved]:
        resolver, queries = _enabled_features(self).resolve, [PathQuery(*each) for each in paths]
        return unresolved(queries) if resolver is None else resolver(call, queries, False)

    def lookup_along(self: Any, call: Call, way: PathHint) -> Awaitable[LookedUp]:
        # `lookup_path` would lead an override that calls `super()` back to itself.
        return (lookup_components if _overrides(self, "lookup_along") else lookup_path)(self, call, way)

    def detours(self) -> Mapping[str, Callable[..., Awaitable[Any]]]:
        fops = {name: getattr(self, name) for name in FOPS}
        return {**fops, **find_hook(self, "wrap_fops")[0](fops)}


def _without_members(names: Iterable[str], retired: type) -> list[str]:
    return [name for name in names if name.startswith("_") or name not in vars(retired)]


def _overrides(node: object, name: str) -> bool:
    return name in vars(node) or getattr(type(node), name) != getattr(RetiredHooks, name)


def retired_overrides(node: object) -> frozenset[str]:
    """Return the retired fast-path hooks that a node overrides or has set."""
    _mask_retired_hooks(type(node))
    return frozenset(name for name in RETIRED_FEATURES if _overrides(node, name))


def _mask_retired_hooks(cls: type) -> None:
    """Apply `MASKED_BY` to the retired hooks that a class inherits from a plugin.

    This resets them in the class, because another released plugin may read them directly.
    """
    for base in cls.__mro__[1 : cls.__mro__.index(RetiredHooks)]:
        for name in vars(base).keys() & RETIRED_FEATURES:
            is_inherited = inspect.getattr_static(cls, name) is vars(base)[name]
            if is_inherited and RETIRED_FEATURES[name] in masked_features(cls, base):
                setattr(cls, name, vars(RetiredHooks)[name])


def with_retired_hooks(node: Any, features: Features, overridden: Iterable[str]) -> Features:
    """Return a node's features as changed by the retired hooks that it overrides."""
    changes: dict[str, Any] = {}
    for name in overridden:
        feature = RETIRED_FEATURES[name]
        if feature == "resolve":
            changes[feature] = partial(_resolve_by_glances, node)
        elif feature in MASKED_BY:
            changes[feature] = bool(getattr(node, name))
        elif size := getattr(node, name):  # 0 stands for the inherited size
            changes[feature] = size
    return features._replace(**changes)


def _resolve_by_glances(node: Any, call: Call, queries: Sequence[PathQuery], cached: bool) -> Awaitable[Resolved]:
    if not cached:
        reply: Awaitable[Resolved] = node.glances(call, [(query.parent, query.path) for query in queries])
        return reply
    locs = [Loc(query.directory, query.parent, query.path.rpartition(b"/")[2]) for query in queries]
    return ReadyReply([node.glance(call, loc, query.path) for loc, query in zip(locs, queries, strict=True)])


def hinted_lookup_wrapper(node: Any) -> Mapping[str, Callable[..., Awaitable[Any]]]:
    """Return a `lookup` that passes path hints to the node's own `lookup_along`, if it has one."""
    if "lookup_along" not in retired_overrides(node):
        return {}
    plain = node.lookup

    def lookup(call: Call, loc: Loc) -> Any:
        return node.lookup_along(call, loc.hint) if isinstance(loc, HintedLoc) else plain(call, loc)

    return {"lookup": lookup}


def fop_wrapper(node: Any) -> Callable[[Any], Any]:
    """Return a node's `wrap_fops`, or its `detours` if it overrides that."""
    return (lambda _: node.detours()) if _overrides(node, "detours") else find_hook(node, "wrap_fops")[0]


# --- retired members of `Graph` ---------------------------------------------------------------------------------------


def _option(name: str) -> Any:
    return property(lambda graph: getattr(graph.options, name), lambda graph, on: setattr(graph.options, name, on))


class RetiredOptions:
    """The members of `Graph` that have become fields of `OpenOptions`."""

    __slots__ = ()

    has_door = _option("control_socket")
    brief = _option("one_shot")
    patient = _option("wait_for_servers")

    def __dir__(self) -> Iterable[str]:
        return _without_members(super().__dir__(), RetiredOptions)
