"""The registry of translator types: built-in ones, and entry points of the group `volgraph.translators`.

Classes are imported on first use. A spec can name only types, never modules.
"""

import re
import traceback
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib import import_module
lazy from importlib.metadata import EntryPoint, entry_points

from ..plugins.class_checks import TranslatorClassError, reject_undecorated
from ..translator import Translator

# --- built-in types ---------------------------------------------------------------------------------------------------
# `pyproject.toml` also declares these as entry points, for other tools. volgraph does not read them there, because
# scanning all installed packages takes longer than importing a translator.

BUILT_IN = {
    "cluster/afr": "cluster.afr:Afr",
    "cluster/distribute": "cluster.distribute:Distribute",
    "cluster/replicate": "cluster.afr:Afr",
    "cluster/unify": "cluster.unify:Unify",
    "debug/delay-gen": "debug.delay_gen:DelayGen",
    "debug/error-gen": "debug.error_gen:ErrorGen",
    "debug/io-stats": "debug.io_stats:IoStats",
    "debug/trace": "debug.trace:Trace",
    "features/barrier": "performance.pass_through:PassThrough",
    "features/changelog": "performance.pass_through:PassThrough",
    "features/cipher": "features.cipher:Cipher",
    "features/follow": "features.follow:Follow",
    "features/index": "features.index:Index",
    "features/locks": "features.locks:Locks",
    "features/posix-locks": "features.locks:Locks",
    "features/read-only": "features.read_only:ReadOnly",
    "features/shard": "features.shard:Shard",
    "features/snapview-client": "features.snapview_client:SnapviewClient",
    "features/trash": "features.trash:Trash",
    "features/utime": "features.utime:Utime",
    "meta": "performance.pass_through:PassThrough",
    "performance/io-cache": "performance.pass_through:PassThrough",
    "performance/io-threads": "performance.pass_through:PassThrough",
    "performance/md-cache": "performance.pass_through:PassThrough",
    "performance/nl-cache": "performance.pass_through:PassThrough",
    "performance/open-behind": "performance.pass_through:PassThrough",
    "performance/quick-read": "performance.pass_through:PassThrough",
    "performance/read-ahead": "performance.read_ahead:ReadAhead",
    "performance/readdir-ahead": "performance.pass_through:PassThrough",
    "performance/write-behind": "performance.write_behind:WriteBehind",
    "protocol/client": "protocol.client:Client",
    "protocol/server": "protocol.server:Server",
    "protocol/spec-watch": "protocol.spec_watch:SpecWatch",
    "storage/memory": "storage.memory:Memory",
    "storage/posix": "storage.posix:Posix",
}
"""Maps a type name to `module:Class`, relative to `volgraph.translators`."""

ALIASES = {
    "cluster/dht": "cluster/distribute",
    **dict.fromkeys(("performance/stat-prefetch", "testing/performance/stat-prefetch"), "performance/md-cache"),
    # Types that only tune speed or collect statistics. Like their target, they forward every fop, with a warning.
    **dict.fromkeys(("performance/booster", "performance/decompounder", "performance/symlink-cache"), "meta"),
    **dict.fromkeys(("features/changetimerecorder", "features/namespace", "testing/performance/symlink-cache"), "meta"),
}
"""Maps other GlusterFS type names to built-in ones. They are not listed, and yield to a plugin of the same name."""

OVERRIDABLE = frozenset(("features/cipher", "features/follow", "features/trash"))
"""Built-in types that yield to an installed plugin of the same name, which may have stored data in its own format."""


# --- type lookup ------------------------------------------------------------------------------------------------------

GROUP = "volgraph.translators"

KNOWN_TO_GLUSTERFS = frozenset(
    (
        *("cluster/ha", "debug/sink"),
        *("features/" + name for name in ("access-control", "bit-rot", "bitrot-stub")),
        *("features/" + name for name in ("filter", "fixed-id", "leases", "mac-compat", "marker")),
        *("features/" + name for name in ("quiesce", "quota", "sdfs", "selinux", "simple-quota")),
        *("features/" + name for name in ("snapview-server", "upcall", "worm")),
        *("mgmt/glusterd", "mount/fuse", "nfs/server", "storage/bd", "storage/bdb", "system/posix-acl"),
    )
)
"""GlusterFS types that volgraph does not implement. A plugin may provide one."""

SPREAD = "each file is stored on only some of its subvolumes"
NO_CONTENTS = "its brick stores metadata but no file contents"
CODED = "its brick stores encoded data"
DATA_LAYOUT_TYPES: Mapping[str, str] = {
    **dict.fromkeys(("cluster/nufa", "cluster/switch", "cluster/map", "cluster/random"), SPREAD),
    "cluster/disperse": "each brick holds a part of each file",
    "cluster/stripe": "each brick holds a part of each file",
    "features/cloudsync": "files may have moved to another store, and the bricks then hold empty stubs",
    "features/arbiter": NO_CONTENTS,
    "features/thin-arbiter": NO_CONTENTS,
    "features/cdc": "the bricks send compressed bytes (network.compression)",
    **dict.fromkeys(("encryption/crypt", "encryption/rot-13"), CODED),
}
"""Unimplemented types that must not be omitted from a spec, with reasons: files would look empty or corrupt."""
USE_GLUSTERFS = "mount the volume with GlusterFS; without this translator files would appear empty or corrupt"


class Types(Mapping[str, type[Translator]]):
    """Translator classes by type name.

    The caller's classes take precedence, then built-in ones, then entry points. Only `OVERRIDABLE` and `ALIASES`
    yield to an entry point.
    """

    def __init__(self, own: Mapping[str, type[Translator]] | None = None) -> None:
        try:
            self._own = dict(own or {})
        except TypeError, ValueError:
            message = f"types must map type names to classes: write {{'my/type': MyClass}}, not {own!r:.80}"
            raise TypeError(message) from None

    def __getitem__(self, name: str) -> type[Translator]:
        own = self._own.get(name)
        if own is not None:
            if not _is_translator_class(own):
                raise TypeError(f"the values of types must be classes: write {{{name!r}: MyClass}}, not {own!r:.80}")
            return _checked(own)
        if is_built_in(name):
            module, _, cls = BUILT_IN[ALIASES.get(name, name)].partition(":")
            return getattr(import_module(f"volgraph.translators.{module}"), cls)  # type: ignore[no-any-return]
        return _load(*_entry_points()[name])

    def __iter__(self) -> Iterator[str]:
        return iter(sorted({*self._own, *BUILT_IN, *_entry_points()}))

    def __len__(self) -> int:
        return len({*self._own, *BUILT_IN, *_entry_points()})

    def __contains__(self, name: object) -> bool:
        return name in self._own or name in BUILT_IN or name in ALIASES or name in _entry_points()


def load_class(reference: str) -> type[Translator]:
    """Load the class `module:Class`, for `--plugin`. Raise ValueError with the reason if that fails."""
    module, _, name = reference.partition(":")
    if not module or not name:
        raise ValueError(f"'{reference}' is not a class reference: write module:Class")
    return _load(EntryPoint(name=reference, value=reference, group=GROUP))


def type_name(cls: type[Translator]) -> str:
    """Return a plugin's `type_name`, or derive one from its class: `UpperCase` becomes `features/upper-case`."""
    kebab = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "-", cls.__name__).lower()
    return cls.declared_type or f"features/{kebab}"


def installed_name(cls: type[Translator], preferred: str = "") -> str | None:
    """Return a type name under which every process finds this class, or None. No other package is imported."""
    package = cls.__module__.partition(".")[0]
    if package == "volgraph":
        names = [name for name, reference in BUILT_IN.items() if reference.endswith(f":{cls.__name__}")]
    else:
        names = [name for name, entries in _entry_points().items() if entries[0].module.partition(".")[0] == package]
    for name in sorted(names, key=lambda name: name != preferred):
        with suppress(ValueError):  # a broken entry point is an error only for specs that use it
            if Types()[name] is cls:
                return name
    return None


def also_declared(name: str) -> list[str]:
    """Return the classes of other packages that have the same name as a built-in type."""
    return [entry.value for entry in _entry_points().get(name, ())] if name in BUILT_IN else []


def is_built_in(name: str) -> bool:
    """Return whether a type name selects one of volgraph's own classes."""
    return name not in _entry_points() if name in ALIASES else name in BUILT_IN and not is_overridden(name)


def is_overridden(name: str) -> bool:
    """Return whether an installed plugin takes precedence over the built-in type of this name."""
    return name in OVERRIDABLE and bool(also_declared(name))


@cache
def _entry_points() -> dict[str, tuple[EntryPoint, ...]]:
    """Return the entry points of plugins by type name. A duplicate is an error only for specs that use that type."""
    found: dict[str, tuple[EntryPoint, ...]] = {}
    for entry in entry_points(group=GROUP):
        others = found.get(entry.name, ())
        is_ours = entry.name in BUILT_IN and entry.value.startswith("volgraph.translators.")
        if not is_ours and entry.value not in (other.value for other in others):
            found[entry.name] = (*others, entry)
    return found


def _load(entry: EntryPoint, *others: EntryPoint) -> type[Translator]:
    if others:
        values = ", ".join(each.value for each in (entry, *others))
        raise ValueError(f"several packages declare the type {entry.name}: {values}")
    try:
        loaded = entry.load()
    except Exception as error:  # a plugin may raise anything
        raise ValueError(f"cannot load {entry.value}: {_in_one_line(error)}") from error
    if not _is_translator_class(loaded):
        raise ValueError(f"{entry.value} is not a Translator class")
    return _checked(loaded)


def _is_translator_class(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Translator)


def _checked(cls: type[Translator]) -> type[Translator]:
    try:
        reject_undecorated(cls)
    except TranslatorClassError as error:
        raise ValueError(str(error)) from None
    return cls


def _in_one_line(error: Exception) -> str:
    """Describe a plugin's exception in one line, with the place where it was raised."""
    message = (str(error) or type(error).__name__).splitlines()[0]
    if isinstance(
        error, ImportError | AttributeError | SyntaxError | TranslatorClassError
    ):  # their messages name the place
        return message
    place = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {message} ({place.filename}:{place.lineno})"
