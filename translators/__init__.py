"""The built-in translators. Each module is imported when its class is first used."""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .cluster.afr import Afr
    from .cluster.distribute import Distribute
    from .cluster.unify import Unify
    from .debug.delay_gen import DelayGen
    from .debug.error_gen import ErrorGen
    from .debug.io_stats import IoStats
    from .debug.trace import Trace
    from .features.cipher import Cipher
    from .features.follow import Follow
    from .features.index import Index
    from .features.locks import Locks
    from .features.read_only import ReadOnly
    from .features.shard import Shard
    from .features.snapview_client import SnapviewClient
    from .features.trash import Trash
    from .features.utime import Utime
    from .performance.pass_through import PassThrough
    from .performance.read_ahead import ReadAhead
    from .performance.write_behind import WriteBehind
    from .protocol import Client, Server, SpecWatch
    from .storage.memory import Memory
    from .storage.posix import Posix

# In a checkout this package is reached through a link. A debugger must see the real paths, or no breakpoint stops.
__path__[:] = map(os.path.realpath, __path__)

_HOMES = {
    "Afr": ".cluster.afr",
    "Cipher": ".features.cipher",
    "Client": ".protocol.client",
    "DelayGen": ".debug.delay_gen",
    "Distribute": ".cluster.distribute",
    "ErrorGen": ".debug.error_gen",
    "Follow": ".features.follow",
    "Index": ".features.index",
    "IoStats": ".debug.io_stats",
    "Locks": ".features.locks",
    "Memory": ".storage.memory",
    "PassThrough": ".performance.pass_through",
    "Posix": ".storage.posix",
    "ReadAhead": ".performance.read_ahead",
    "ReadOnly": ".features.read_only",
    "Server": ".protocol.server",
    "Shard": ".features.shard",
    "SnapviewClient": ".features.snapview_client",
    "SpecWatch": ".protocol.spec_watch",
    "Trace": ".debug.trace",
    "Trash": ".features.trash",
    "Unify": ".cluster.unify",
    "Utime": ".features.utime",
    "WriteBehind": ".performance.write_behind",
}

__all__ = [
    "Afr",
    "Cipher",
    "Client",
    "DelayGen",
    "Distribute",
    "ErrorGen",
    "Follow",
    "Index",
    "IoStats",
    "Locks",
    "Memory",
    "PassThrough",
    "Posix",
    "ReadAhead",
    "ReadOnly",
    "Server",
    "Shard",
    "SnapviewClient",
    "SpecWatch",
    "Trace",
    "Trash",
    "Unify",
    "Utime",
    "WriteBehind",
]


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
        value = globals()[name] = getattr(import_module(_HOMES[name], __name__), name)
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
