"""URLs, paths and storage options of the fsspec file system."""

import errno
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from glob import escape, has_magic
from pathlib import PurePath, PurePosixPath
from typing import Any

from fsspec.utils import stringify_path

from volgraph.graph import host
from volgraph.graph.options import boolean
from volgraph.volspec.fill import texts_of
from volgraph.volspec.reading import partition_spec

from ..opening import SCHEME, seconds

PROTOCOL = "volgraph"


def path_text(path: Any) -> Any:
    """Like fsspec's `stringify_path`, for a volume path: a `Path` is joined with slashes on Windows too."""
    if getattr(path, "protocol", None) in (PROTOCOL, SCHEME.removesuffix("://")):
        return str(path)  # a `UPath`; fsspec would take its `path`, and forget the volume
    return host.fspath(path) if isinstance(path, PurePath) else stringify_path(path)


def divided(url: str) -> tuple[str | None, str]:
    """Split a URL into spec (None if absent) and path.

    `gluster://HOST/ID:/path` needs no `volgraph://` prefix. A bare `SPEC:` is the root, because applications append
    `/path` to it.
    """
    prefix = f"{PROTOCOL}://"
    if not url.startswith((prefix, SCHEME)):
        return None, url
    rest = url.removeprefix(prefix)
    if rest.startswith("/") and os.path.splitdrive(rest[1:3])[0].endswith(":"):
        rest = rest[1:]  # a slash before the drive, as in file:///C:/dir
    spec, colon, path = partition_spec(rest)
    if not colon and rest.endswith(":"):
        spec, colon, path = partition_spec(f"{rest}/")
    return (spec, path) if colon else (None, rest)


def url_of(spec: str, path: str) -> str:
    """Build the URL of a path. A spec given as text is omitted."""
    return f"{PROTOCOL}://{path}" if "\n" in spec else f"{PROTOCOL}://{spec.replace(os.sep, '/')}:{path}"


def whole(spec: object) -> str:
    """Make a spec's path absolute. Spec text and `gluster://` URLs are unchanged; other types raise TypeError."""
    if not isinstance(spec, str | bytes | os.PathLike):
        raise TypeError(
            f"spec must be a path, the text of a spec, or gluster://HOST/VOLUME, such as 'mirror.vol', not {spec!r:.80}"
        )
    spec = host.fsdecode(spec)
    return spec if "\n" in spec or spec.startswith(SCHEME) else os.path.abspath(os.path.expanduser(spec))


def is_same(spec: object, other: object) -> bool:
    """Return whether two specs are the same, after resolving relative paths and symlinks."""
    return os.path.realpath(whole(spec)) == os.path.realpath(whole(other))


def spec_of_chain(url: str) -> str | None:
    """Return the spec in a possibly chained URL, such as `simplecache::volgraph://SPEC:/path`."""
    return next((spec for each in url.split("::") if (spec := divided(each)[0]) is not None), None)


class SpecOfUrl(str):
    """The spec named by a URL.

    If the caller also passes the `spec` option, fsspec compares the two. A mismatch would end in a TypeError that names
    neither, so the comparison raises a clearer error.
    """

    __slots__ = ()
    __hash__ = str.__hash__

    def __ne__(self, other: object) -> bool:
        if other is not None and is_same(other, self):
            return False
        raise OSError(
            errno.EINVAL, f"The URL names this spec, but the option spec is {other}: omit one of them", str(self)
        )


def outermost(paths: Iterable[str]) -> list[str]:
    """Drop the paths that are below another one, since they are moved or removed with it."""
    found: dict[str, None] = {}
    for path in sorted(paths):
        if not any(str(above) in found for above in PurePosixPath(path).parents):
            found[path] = None
    return list(found)


def looks_like_a_pattern(path: object) -> bool:
    return isinstance(path, str) and has_magic(path)


def only_stars(pattern: str) -> str:
    """Escape a pattern so that only `*` is special."""
    return "*".join(map(escape, pattern.split("*")))


def with_named_directory(pattern: str) -> Iterator[tuple[str, str]]:
    """Yield each directory prefix that could be a literal name, longest first, and the pattern with it escaped."""
    above = pattern
    while has_magic(above := above.rpartition("/")[0]):
        if "*" not in above:
            yield above, escape(above) + pattern.removeprefix(above)


# --- storage options --------------------------------------------------------------------------------------------------
# fsspec's configuration files give every option as a string, so strings are parsed where that is unambiguous.


def flag(name: str, value: object) -> bool:
    """Convert a value to bool. Raise TypeError for a string that is not a boolean."""
    try:
        return boolean.read(value) if isinstance(value, str) else bool(value)
    except ValueError:
        raise TypeError(f"{name} must be True or False, not {value!r:.80}") from None


def _top(value: Any) -> str:
    try:
        return host.fsdecode(value)
    except TypeError:
        raise TypeError(f"top must be the name of a volume in the spec, such as 'mirror', not {value!r:.80}") from None


_READERS: frozendict[str, Callable[[Any], object]] = frozendict(
    spec=lambda value: str(whole(value)),
    top=_top,
    params=texts_of,
    wait=seconds,
    auto_mkdir=lambda value: flag("auto_mkdir", value),
    asynchronous=lambda value: flag("asynchronous", value),
    uid=lambda value: host.parse_id("uid", value),
    gid=lambda value: host.parse_id("gid", value),
)
OPTIONS = tuple(_READERS)
"""The option names, in the order of the constructor's parameters."""


def usable(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert each known option to its type. Raise TypeError if that is ambiguous or impossible."""
    return {
        name: value if value is None or name not in _READERS else _READERS[name](value)
        for name, value in options.items()
    }
