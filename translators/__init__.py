"""The built-in translators. Each module is imported when its class is first used."""

import os

lazy from .cluster.afr import Afr
lazy from .cluster.distribute import Distribute
lazy from .cluster.unify import Unify
lazy from .debug.delay_gen import DelayGen
lazy from .debug.error_gen import ErrorGen
lazy from .debug.io_stats import IoStats
lazy from .debug.trace import Trace
lazy from .features.cipher import Cipher
lazy from .features.follow import Follow
lazy from .features.index import Index
lazy from .features.locks import Locks
lazy from .features.read_only import ReadOnly
lazy from .features.shard import Shard
lazy from .features.snapview_client import SnapviewClient
lazy from .features.trash import Trash
lazy from .features.utime import Utime
lazy from .performance.pass_through import PassThrough
lazy from .performance.read_ahead import ReadAhead
lazy from .performance.write_behind import WriteBehind
lazy from .protocol import Client, Server, SpecWatch
lazy from .storage.memory import Memory
lazy from .storage.posix import Posix

# In a checkout this package is reached through a link. A debugger must see the real paths, or no breakpoint stops.
__path__[:] = map(os.path.realpath, __path__)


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
