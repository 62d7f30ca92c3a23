"""A class may offer shortcuts: ways to a result that pass some of its fops by. A subclass with such a fop of its own
wants to see each call of it, so it inherits no such shortcut. Otherwise a cipher would miss a small file."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from .fops import FOPS

PASSING_BY = frozenset(("glance", "glances", "lookup_along"))
"""The methods that tell what a lookup would find, without a lookup of each name."""
FOPS_ON_FILES = ("create", "open", "readv", "writev", "flush", "setattr", "fsetattr", "setxattr", "fsetxattr")
"""The fops that are saved, or come without an open before, where `whole_files` is true."""

RELIES_ON: Mapping[str, Collection[str]] = {
    **dict.fromkeys(PASSING_BY, ("lookup",)),
    "takes_glances": ("lookup",),
    "checks_free_paths": ("lookup", "create", "mknod", "relay"),
    "whole_files": FOPS_ON_FILES,
    "gives_back_fds": ("create", "open", "opendir", "relay"),
    "flush_only_unlocks": ("flush", "relay"),
    "refuses_others": ("lookup", "rename", "relay"),
    "locks_at_once": ("inodelk", "finodelk"),
    "waits_in_any_task": FOPS,
}
"""By each attribute of `Translator` that offers a shortcut, the methods that its author has to know."""


def withdraw_shortcuts(cls: type, base: type) -> None:
    """Put back what `base` says, wherever a method comes before the offer: from the class itself, from a mixin, or from
    a decorator."""
    for offer, methods in RELIES_ON.items():
        for each in cls.__mro__:
            if offer in vars(each):
                break
            if not vars(each).keys().isdisjoint(methods):
                setattr(cls, offer, vars(base)[offer])
                break
