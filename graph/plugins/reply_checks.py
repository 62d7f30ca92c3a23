"""Runtime checks of plugin fops, with errors that point the author to the bug.

If a fop lacks a `return`, an `await` or an `async`, or returns the wrong type, the caller gets a descriptive error when
it uses the reply. If a lock fop raises anything but an OSError, the lock is released.

Only classes from outside volgraph are wrapped; mypy checks the others.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import lru_cache, partial
from inspect import isawaitable, iscoroutinefunction
from traceback import walk_tb
from types import CoroutineType, FunctionType
from typing import Any, NoReturn, get_args

import attrs

from .. import replies
from ..errors import normalize_errno
from ..fops import FOPS, Fops
from ..logs import get_logger, log_ignored
from ..runtime.futures import ReadyReply
from ..translator import Translator
from ..types import EntryLockCommand, Iatt, LockCommand, LockType, as_buffer
from .class_checks import is_plugin, plugin_classes, signature_of

log = get_logger()

# --- error messages ---------------------------------------------------------------------------------------------------


class InvalidReply(AttributeError, TypeError):
    """A fop returned an invalid reply, and the caller used it. The message names the node, the fop and the class."""


def describe_fault(bug: BaseException) -> str:
    """Describe an unexpected exception in one line, naming the innermost plugin method in its traceback, if any."""
    if isinstance(bug, InvalidReply):
        return str(bug)
    what = message = f"{type(bug).__name__}: {bug}"
    for frame, line in walk_tb(bug.__traceback__):
        if is_plugin(frame.f_globals.get("__name__", "")) and isinstance(
            node := frame.f_locals.get("self"), Translator
        ):
            code = frame.f_code
            message = f"{node.name}: {code.co_name} of {type(node).__name__} raised {what} ({code.co_filename}:{line})"
    return message


# --- leaked locks -----------------------------------------------------------------------------------------------------
# A lock call that hits a plugin bug has an unknown outcome. The caller treats it as failed and never unlocks. If the
# child granted the lock anyway, or missed an unlock, all other clients would wait forever.

INTERNAL_LOCK_FOPS = frozenset(("inodelk", "finodelk", "entrylk", "fentrylk"))
"""Excludes `lk`, whose unlock would also drop what the application held before. Closing the file releases those."""


def may_leave_lock(name: str, error: Exception) -> bool:
    return name in INTERNAL_LOCK_FOPS and not isinstance(error, OSError)


async def release_leaked_lock(
    node: Translator, name: str, method: Callable[..., Awaitable[Any]], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Release the lock that a failed call of `method` may have left.

    Try the node first, since it may lock something else below, and its children if that hits a bug too. Never raise:
    the caller is about to get the original exception.
    """
    try:
        unlock = _unlock(name, args, kwargs)
        try:
            await method(*unlock)
        except OSError:
            return  # it was not held
        except Exception:
            for child in node.below:
                try:
                    await getattr(child, name)(*unlock)
                except Exception as error:
                    log_ignored(log, error)
    except Exception as error:
        log_ignored(log, error)


def _unlock(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """Return the arguments of the unlock that matches a lock call."""
    given = signature_of(getattr(Translator, name)).bind(None, *args, **kwargs).arguments
    if "flock" in given:
        given |= {"command": LockCommand.SET, "flock": attrs.evolve(given["flock"], type=LockType.UNLOCK)}
    else:
        given["command"] = EntryLockCommand.UNLOCK
    return list(given.values())[1:]


# --- reply validation -------------------------------------------------------------------------------------------------


class NoReply:
    """A placeholder for a missing reply or awaitable, which raises `InvalidReply` when used.

    Callers that ignore the reply, as most do for `flush`, are unaffected. So are callers that read only attributes of
    `instead`, the reply of another fop that was returned by mistake.
    """

    def __init__(self, why: str, instead: object = None) -> None:
        self._why, self._instead = why, instead

    def __await__(self) -> NoReturn:
        raise InvalidReply(self._why)

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("_") and hasattr(self._instead, name):
            return getattr(self._instead, name)
        raise InvalidReply(self._why)


type Fop = Callable[..., Any]


def checked_fops(node: Translator) -> dict[str, Callable[..., Awaitable[Any]]]:
    """Return checking wrappers, by fop name, for the fops that plugin code implements.

    Each wrapper is one small object, because searches build thousands of graphs.
    """
    wrappers: dict[str, Callable[..., Awaitable[Any]]] = {}
    cls = type(node)
    if not plugin_classes(cls):
        return wrappers
    for name in FOPS:
        method = getattr(cls, name)
        if method is getattr(Translator, name):
            method = cls.relay  # it receives every fop that the class does not override
        if isinstance(method, FunctionType) and (check := _wrapper_for(method)):
            wrappers[name] = partial(check, node, name, getattr(node, name))
    return wrappers


@lru_cache(maxsize=1024)
def _wrapper_for(method: FunctionType) -> Fop | None:
    if not is_plugin(method.__module__):
        return None
    return _check_async if iscoroutinefunction(method) else _check_sync


async def _check_async(node: Translator, name: str, method: Fop, /, *args: Any, **kwargs: Any) -> Any:
    try:
        reply = await method(*args, **kwargs)
    except Exception as error:
        normalize_errno(error)
        if may_leave_lock(name, error):
            await _unlock_and_raise(error, node, name, method, args, kwargs)
        raise
    return _checked_reply(node, name, reply)


def _check_sync(node: Translator, name: str, method: Fop, /, *args: Any, **kwargs: Any) -> Any:
    """Check a fop written as a plain `def`, which may return a child's awaitable."""
    try:
        answer = method(*args, **kwargs)
    except Exception as error:
        normalize_errno(error)
        if may_leave_lock(name, error):
            return _unlock_and_raise(error, node, name, method, args, kwargs)
        raise
    if type(answer) is ReadyReply:
        reply = _checked_reply(node, name, answer.value)
        return answer if reply is answer.value else ReadyReply(reply)
    if type(answer) is CoroutineType and _is_of_plugin(answer):
        return _check_awaited(answer, node, name, method, args, kwargs)
    return answer if isawaitable(answer) else NoReply(_why(node, name, _kind(answer), "async"))


async def _check_awaited(
    answer: Awaitable[object], node: Translator, name: str, method: Fop, args: Any, kwargs: Any
) -> object:
    try:
        return _checked_reply(node, name, await answer)
    except Exception as error:
        normalize_errno(error)
        if may_leave_lock(name, error):
            await _unlock_and_raise(error, node, name, method, args, kwargs)
        raise


async def _unlock_and_raise(
    bug: Exception, node: Translator, name: str, method: Fop, args: Any, kwargs: Any
) -> NoReturn:
    await node.tasks.start(release_leaked_lock(node, name, method, args, kwargs))
    raise bug


def _checked_reply(node: Translator, name: str, reply: object) -> object:
    wanted, is_right = _EXPECTED[name]
    right = isinstance(reply, wanted) and (is_right is None or is_right(reply))
    return reply if right else _recover_or_reject(node, name, reply)


def _is_of_plugin(work: CoroutineType[Any, Any, Any]) -> bool:
    return work.cr_frame is not None and is_plugin(work.cr_frame.f_globals.get("__name__", ""))


def _reply_class(name: str) -> type[Any]:
    (reply,) = get_args(getattr(Fops, name).__annotations__["return"])
    return reply  # type: ignore[no-any-return]


# --- reply contents ---------------------------------------------------------------------------------------------------


def _is_listing(entries: Any) -> bool:
    return isinstance(entries, list | tuple) and all(isinstance(getattr(each, "name", 0), bytes) for each in entries)


def _are_xattrs(values: Any) -> bool:
    return isinstance(values, Mapping) and all(
        isinstance(key, str) and isinstance(value, _BYTES) for key, value in values.items()
    )


_BYTES = (bytes, bytearray, memoryview)
_IS_RIGHT: Mapping[type[Any], Callable[[Any], bool]] = {
    replies.Data: lambda reply: isinstance(reply.data, (bytes, bytearray)) or _is_flat(reply.data),
    replies.Target: lambda reply: isinstance(reply.target, _BYTES),
    replies.Written: lambda reply: hasattr(reply.count, "__index__"),
    replies.Copied: lambda reply: hasattr(reply.count, "__index__"),
    replies.Sought: lambda reply: hasattr(reply.offset, "__index__"),
    replies.LookedUp: lambda reply: isinstance(reply.iatt, Iatt),
    replies.Attributes: lambda reply: isinstance(reply.iatt, Iatt),
    replies.Entries: lambda reply: _is_listing(reply.entries),
    replies.Xattrs: lambda reply: _are_xattrs(reply.values),
}
"""For each reply class, a check of its first field, which holds the result."""
_EXPECTED = {name: (_reply_class(name), _IS_RIGHT.get(_reply_class(name))) for name in FOPS}
_EXPECTED_TYPES = {
    "data": "bytes",
    "target": "bytes",
    "count": "an int",
    "offset": "an int",
    "iatt": "an Iatt",
    "entries": "a list of Entry with bytes as names",
    "values": "a dict of bytes by str",
}


def _is_flat(data: object) -> bool:
    return isinstance(data, memoryview) and as_buffer(data) is data


def _recover_or_reject(node: Translator, name: str, reply: Any) -> Any:
    """Return what the caller gets for a reply that failed the quick check: a usable reply, or a `NoReply`."""
    if isinstance(reply, NoReply):  # from a node below, which it already names
        return reply
    if reply is None or hasattr(reply, "__await__"):
        return NoReply(_why(node, name, _kind(reply), "return" if reply is None else "await"))
    wanted = _reply_class(name)
    fields = [field.name for field in attrs.fields(wanted)]
    if not all(hasattr(reply, field) for field in fields):
        return NoReply(_why(node, name, _kind(reply)), None if type(reply).__module__ == "builtins" else reply)
    if wanted not in _IS_RIGHT or _IS_RIGHT[wanted](reply):
        return reply
    first = getattr(reply, fields[0])
    if wanted is replies.Data and (data := as_buffer(first)) is not None:
        return replies.Data.with_data(reply, data)
    return NoReply(
        f"{node.name}: {name} of {type(node).__name__} returned {wanted.__name__} with {_kind(first)} as"
        f" {fields[0]}: it must be {_EXPECTED_TYPES[fields[0]]}"
    )


def _kind(value: object) -> str:
    return "None" if value is None else f"a {type(value).__name__}"


def _why(node: Translator, name: str, returned: str, forgotten: str = "") -> str:
    wanted = _reply_class(name).__name__
    message = f"{node.name}: {name} of {type(node).__name__} returned {returned}, and must return {wanted}"
    if forgotten:
        return f"{message}: is `{forgotten}` forgotten?"
    return f"{message}: write `return reply.with_data(...)`" if name == "readv" else message
