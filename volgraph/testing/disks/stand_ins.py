"""Temporarily monkeypatch functions throughout the process."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

Function: TypeAlias = Callable[..., Any]


@contextmanager
def standing_in(others: Mapping[Function, Function]) -> Iterator[None]:
    """Replace each key of `others` by its value in every loaded module, for the duration of the block.

    All modules are patched because `from os import fsync` creates a separate binding. On exit the originals are
    restored, including in modules that were imported in the meantime. The restore runs twice, in case Ctrl-C interrupts
    the first attempt.
    """
    back = {other: function for function, other in others.items()}
    try:
        try:
            _exchange(others)
            yield
        finally:
            _exchange(back)
    finally:
        _exchange(back)


def _exchange(others: Mapping[Function, Function]) -> None:
    by_id = {id(function): other for function, other in others.items()}
    for module in list(sys.modules.values()):
        if isinstance(module, ModuleType):
            names = vars(module)
            for name, value in list(names.items()):
                if id(value) in by_id:
                    names[name] = by_id[id(value)]
    for method in _methods_of_tempfile():
        defaults = method.__defaults__ or ()
        if any(id(value) in by_id for value in defaults):
            method.__defaults__ = tuple(by_id.get(id(value), value) for value in defaults)
    for supporting in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        for function, other in others.items():
            if function in supporting:  # shutil checks these sets before it passes a dir_fd
                supporting.remove(function)
                supporting.add(other)


def _methods_of_tempfile() -> Iterator[FunctionType]:
    """Yield the methods of tempfile's classes. One of them deletes its file through a default argument, `os.unlink`."""
    for value in list(vars(tempfile).values()):
        if isinstance(value, type):
            yield from (function for function in list(vars(value).values()) if isinstance(function, FunctionType))
