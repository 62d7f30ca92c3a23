"""Bugs in translators, told so that the author knows where to look."""

from __future__ import annotations

from traceback import walk_tb

from .origins import is_plugin
from .translator import Translator


class WrongReply(AttributeError, TypeError):
    """The reply of a fop was used, and is none. The message names the node, the fop and the class."""


def fault_in_words(bug: BaseException) -> str:
    """One line for an exception that is no OSError. It names the lowest method of a plugin that the exception has
    passed, if there is one."""
    if isinstance(bug, WrongReply):
        return str(bug)
    what = said = f"{type(bug).__name__}: {bug}"
    for frame, line in walk_tb(bug.__traceback__):
        if is_plugin(frame.f_globals.get("__name__", "")) and isinstance(
            node := frame.f_locals.get("self"), Translator
        ):
            code = frame.f_code
            said = f"{node.name}: {code.co_name} of {type(node).__name__} raised {what} ({code.co_filename}:{line})"
    return said
