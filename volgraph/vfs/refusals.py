"""The evidence that a failed call of a volume has changed nothing.

The error of a fop is no evidence: any translator may have taken several steps before it failed, here or behind a
server. So every changing fop counts as applied, unless it had no way to any brick (`is_cut_off`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from functools import wraps
from typing import Any, ParamSpec, TypeVar, cast

from volgraph.graph import Graph, State, Translator
from volgraph.graph.admin import Replicating
from volgraph.graph.plugins.class_checks import plugin_classes
from volgraph.graph.translator import implementation_of

P = ParamSpec("P")
R = TypeVar("R")
Method = TypeVar("Method", bound=Callable[..., Coroutine[Any, Any, Any]])


def nothing_changed(error: BaseException) -> bool:
    """Return True if a change was refused: no step of the call that raised `error` has taken effect, or still can.

    This applies to the methods of volumes and unbuffered files that change entries, contents or attributes, in both
    APIs. False means that the outcome is unknown. That is also the result for reads, `flush`, `fsync` and `close`, for
    fsspec, and for any other exception, such as a timeout.
    """
    return vars(error).get("_nothing_changed") is True


def has_verdict(error: OSError) -> bool:
    """Return whether a call of a volume has raised this error."""
    return "_nothing_changed" in vars(error)


def note_possible_change(error: OSError) -> None:
    """Make `nothing_changed` false. This is final, because several calls may raise the same error object."""
    vars(error)["_nothing_changed"] = False


def note_refusal(error: OSError) -> OSError:
    """Make `nothing_changed` true, unless the error has another verdict. Return the error."""
    vars(error).setdefault("_nothing_changed", True)
    return error


class Attempt:
    """One call of the application, including its retries, nested calls and tasks."""

    may_have_changed = False


current_attempt: ContextVar[Attempt | None] = ContextVar("volgraph.attempt", default=None)


def reports_refusal(method: Method) -> Method:
    """Decorate a method of a volume or file, so that its errors have a verdict for `nothing_changed`.

    Each of its changing fops must go through `Caller.changing`. Only the outermost method gives the verdict, so one
    that combines several changes needs this decorator too.
    """

    @wraps(method)
    async def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        if current_attempt.get() is not None or not self._caller.reports_refusals:
            return await method(self, *args, **kwargs)
        current_attempt.set(attempt := Attempt())
        try:
            return await method(self, *args, **kwargs)
        except OSError as error:
            if attempt.may_have_changed or current_attempt.get() is not attempt:
                note_possible_change(error)
            else:
                note_refusal(error)
            raise
        finally:
            if current_attempt.get() is attempt:  # the garbage collector closes a coroutine in any context
                current_attempt.set(None)

    return cast(Method, run)


def is_cut_off(node: Translator) -> bool:
    """Return whether every change must pass a mirror without quorum, or a client without a connection.

    Being down is not enough: a pool still writes to open files, and a plugin may store a change anywhere.
    """
    while not plugin_classes(type(node)) and not getattr(node, "defers_changes", False):
        if (node.remote and not node.below) or implementation_of(node, Replicating) is not None:
            return node.state is State.DOWN
        if len(node.below) != 1:
            break
        node = node.below[0]
    return False


async def wind_while_down(
    graph: Graph, attempt: Attempt, fop: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
) -> R:
    """Call a changing fop. It counts as applied unless it fails, and the graph was cut off from start to end."""
    was_cut_off, state_change, is_refused = is_cut_off(graph.top), graph.upcoming_change(), False
    try:
        return await fop(*args, **kwargs)
    except OSError:
        is_refused = was_cut_off and not state_change.settled
        raise
    finally:
        attempt.may_have_changed |= not is_refused
