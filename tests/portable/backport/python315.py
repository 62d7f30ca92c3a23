"""Give Python 3.14 the builtins of 3.15, and the two functions whose calls `rewrite.py` inserts."""

import builtins
import sys
import types
from functools import cache, partial
from importlib import import_module

from typing_extensions import sentinel


def load(scope, name, origin):
    module = import_module(origin or name, scope["__package__"])
    if vars(module) is scope:  # a package exports its own submodule
        return import_module(f".{name}", module.__name__)
    return getattr(__import__(module.__name__, fromlist=[name]), name) if origin else module


def bind(scope, imports):
    scope |= {key: Pending(resolve=cache(partial(load, scope, *source))) for key, source in imports.items()}
    sys.modules[scope["__name__"]].__class__ = Module


types.LazyImportType = Pending = type("lazy_import", (types.SimpleNamespace,), {})
builtins.__resolve__ = resolve = lambda value: value.resolve() if type(value) is Pending else value
Module = type("module", (type(sys),), {"__getattribute__": lambda *args: resolve(type(sys).__getattribute__(*args))})
builtins.frozendict = type("frozendict", (dict,), {"__hash__": lambda self: hash(frozenset(self.items()))})
builtins.__lazy__, builtins.sentinel = bind, sentinel
