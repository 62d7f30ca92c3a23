"""Resolve lazy imports early, in a process that may outlive the files from which it imports.

A lazy import runs at the first use of its name, which is often the moment at which a disk has failed. It fails if
volgraph is installed on that disk, or if an earlier entry of `sys.path`, such as the script's directory, is on a dead
mount. Through a mount that this process serves, it deadlocks. After an upgrade in place, it mixes two releases.

For the same reasons, nothing here is done twice: a second search for a missing extra would visit `sys.path` again.
"""

import os
import sys
from contextlib import suppress
from importlib import import_module
from types import LazyImportType, ModuleType

from volgraph.graph.logs import best_effort, get_logger

log = get_logger()

EVERYTHING = ("volgraph.", "traceback.")  # `traceback` formats the errors that are logged
REPLICATION = ("volgraph.translators.cluster.",)
UNNEEDED = ("testing",)
"""Names that stay lazy: no open volume needs the kit."""
AFR = "volgraph.translators.cluster.afr"

_visited = {"volgraph.translators"}
"""The modules that are skipped from now on. Resolving `volgraph.translators` would load every translator."""


def resolve_lazy_imports(prefixes: tuple[str, ...] = EVERYTHING) -> None:
    """Resolve the lazy imports of all modules in or below some packages, including the modules that this loads."""
    omitted = _omitted(prefixes)
    while due := sorted(name for name in sys.modules.copy().keys() - _visited - omitted if _is_in(name, prefixes)):
        _visited.update(due)
        for name in due:
            if not name.startswith("volgraph.testing"):  # the kit would load trio and fsspec
                with suppress(ImportError):  # another thread has just failed to import it
                    _resolve(import_module(name))  # waits if another thread is still importing it


def resolve_imports_at_risk() -> None:
    """Resolve what an open volume could otherwise fail to import, since resolving everything slows short scripts.

    The root file system outlives every process. Even there, a mirror must be healed by the release that opened it.
    """
    has_resolved_everything = "volgraph" in _visited  # as a mount has, whose loop must not stat a path inside it
    if has_resolved_everything or not all(map(_is_on_root, (__file__, *sys.path))):
        resolve_lazy_imports()
    else:
        resolve_lazy_imports(REPLICATION)


def _omitted(prefixes: tuple[str, ...]) -> set[str]:
    """Return the modules that would load a replication protocol which the process does not need.

    A mirror that is up has loaded the one that it follows. One that is still down may yet fall back to the other.
    """
    if prefixes == REPLICATION:
        return {AFR, f"{AFR}.afr"}
    has_mirror = any(f"{AFR}.{package}.protocol" in sys.modules for package in ("strict", "blame"))
    return set() if has_mirror else {f"{AFR}.afr"}


def _is_in(module: str, prefixes: tuple[str, ...]) -> bool:
    return f"{module}.".startswith(prefixes)


def _resolve(module: ModuleType) -> None:
    # trio is slow to import, and only an application that has imported it runs on it.
    unneeded = UNNEEDED if "trio" in sys.modules else (*UNNEEDED, "trio")
    for name, value in vars(module).copy().items():
        if type(value) is LazyImportType and name not in unneeded:
            # The code that uses the name reports a missing extra, a module of another system, or a dead mount.
            with suppress(ImportError), best_effort(log):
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
