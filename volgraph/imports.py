"""Resolve lazy imports early, in a process that may outlive the files from which it imports.

A lazy import runs at the first use of its name, which is often the moment at which a disk has failed. It fails if
volgraph is installed on that disk, or if an earlier entry of `sys.path`, such as the script's directory, is on a dead
mount. Through a mount that this process serves, it deadlocks. After an upgrade in place, it mixes two releases.
"""

import os
import sys
from contextlib import suppress
from types import LazyImportType, ModuleType

EVERYTHING = ("volgraph.", "traceback")  # `traceback` formats the errors that are logged
REPLICATION = ("volgraph.translators.cluster.",)
CHOSEN_AT_START = ("DefaultProtocol", "StrictProtocol")
"""A mirror has resolved the protocol that it follows, and never needs the other."""


def resolve_lazy_imports(prefixes: tuple[str, ...] = EVERYTHING) -> None:
    """Resolve the lazy imports of all modules whose names start with a prefix, including those that this loads."""
    done = set[str]()
    while due := {name for name in [*sys.modules] if name.startswith(prefixes)} - done:
        done |= due
        for name in sorted(due):
            if _serves_open_volumes(name) and (module := sys.modules.get(name)):
                _resolve(module)


def resolve_imports_at_risk() -> None:
    """Resolve what an open volume could otherwise fail to import, since resolving everything slows short scripts.

    The root file system outlives every process. Even there, a mirror must be healed by the release that opened it.
    """
    is_on_root = all(map(_is_on_root, (__file__, *sys.path)))
    resolve_lazy_imports(REPLICATION if is_on_root else EVERYTHING)


def _serves_open_volumes(name: str) -> bool:
    """Return False for the testing kit, and for the package that exports every translator."""
    return name != "volgraph.translators" and not name.startswith("volgraph.testing")


def _resolve(module: ModuleType) -> None:
    unused = CHOSEN_AT_START if "trio" in sys.modules else (*CHOSEN_AT_START, "trio")
    for name, value in vars(module).copy().items():
        if type(value) is LazyImportType and name not in unused:
            with suppress(ImportError):  # of an extra or of another system; the code that uses it reports that
                getattr(module, name)


def _is_on_root(path: str) -> bool:
    if not os.path.isabs(path):  # it follows the working directory
        return False
    try:
        return os.stat(path).st_dev == os.stat("/").st_dev
    except FileNotFoundError:  # such as the archive of the standard library, which is always listed and rarely exists
        return path != os.path.dirname(path) and _is_on_root(os.path.dirname(path))
    except OSError:  # unknown
        return False
