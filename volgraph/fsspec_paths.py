"""URLs and paths of the fsspec filesystem."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator
from glob import escape, has_magic
from pathlib import PurePosixPath

from .fetching import SCHEME

PROTOCOL = "volgraph"


def divided(url: str) -> tuple[str | None, str]:
    """Spec and path of a URL. The first `:/` divides them; in `gluster://HOST/ID:/path`, which needs no `volgraph://`
    in front, it is the second. `SPEC:` alone is the root: programs put `/path` behind it."""
    prefix = f"{PROTOCOL}://"
    if not url.startswith((prefix, SCHEME)):
        return None, url
    rest = url.removeprefix(prefix)
    scheme = SCHEME if rest.startswith(SCHEME) else ""
    rest = rest.removeprefix(scheme)
    spec, colon, path = (rest if ":/" in rest or not rest.endswith(":") else f"{rest}/").partition(":/")
    return (scheme + spec, path) if colon else (None, scheme + rest)


def url_of(spec: str, path: str) -> str:
    """The text of a spec has no place in a URL."""
    return f"{PROTOCOL}://{path}" if "\n" in spec else f"{PROTOCOL}://{spec}:{path}"


def whole(spec: object) -> str:
    """A path that means the same in every process; the text of a spec and `gluster://` do already. TypeError."""
    if not isinstance(spec, str | bytes | os.PathLike):
        raise TypeError(
            f"spec is a path, the text of a spec, or gluster://HOST/VOLUME: write 'mirror.vol', not {spec!r:.80}"
        )
    spec = os.fsdecode(spec)
    return spec if "\n" in spec or spec.startswith(SCHEME) else os.path.abspath(os.path.expanduser(spec))


def is_same(spec: object, other: object) -> bool:
    """Do the two name one volume? A relative path and an absolute one may, and a symlink."""
    return os.path.realpath(whole(spec)) == os.path.realpath(whole(other))


def spec_of_chain(url: str) -> str | None:
    """The spec in a URL that may have other filesystems on top: `simplecache::volgraph://SPEC:/path`."""
    return next((spec for each in url.split("::") if (spec := divided(each)[0]) is not None), None)


class SpecOfUrl(str):
    """The spec that a URL names. If the caller gives the option `spec`, too, fsspec asks whether the two differ, and a
    difference would end in a TypeError that names neither."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __ne__(self, other: object) -> bool:
        if other is not None and is_same(other, self):
            return False
        raise OSError(
            errno.EINVAL, f"The URL names this spec, and the option spec is {other}: leave one out", str(self)
        )


def outermost(paths: Iterable[str]) -> list[str]:
    """Without those that lie below another one, as they are moved or removed with that."""
    found: dict[str, None] = {}
    for path in sorted(paths):
        if not any(str(above) in found for above in PurePosixPath(path).parents):
            found[path] = None
    return list(found)


def looks_like_a_pattern(path: object) -> bool:
    return isinstance(path, str) and has_magic(path)


def only_stars(pattern: str) -> str:
    """The pattern in which `?` and `[` stand for themselves."""
    return "*".join(map(escape, pattern.split("*")))


def with_named_directory(pattern: str) -> Iterator[tuple[str, str]]:
    """Each directory in a pattern that may be a name though it looks like a pattern, the longest first; and the pattern
    in which it stands for itself."""
    above = pattern
    while has_magic(above := above.rpartition("/")[0]):
        if "*" not in above:
            yield above, escape(above) + pattern.removeprefix(above)


def copied_to(top: str, sources: list[str], target: str, into: bool) -> list[str]:
    """The new path of each of the `sources`, which are `top` and what lies below it. `into`: the target is the
    directory that gets `top`."""
    new_top = os.path.join(target, os.path.basename(top)) if into else target.rstrip("/")
    return [new_top + each.removeprefix(top) or "/" for each in sources]


def refuse_loss(sources: list[str], targets: list[str]) -> None:
    """Before anything is moved. EINVAL: two files would get one name, or one the name of another that is still to be
    moved. Either way one of them would be lost."""
    moved = [(old, new) for old, new in zip(sources, targets, strict=True) if old != new]
    taken = set(sources)
    for _, new in moved:
        if new in taken:
            raise OSError(errno.EINVAL, "Two files would get this name, and one of them would be lost", new)
        taken.add(new)
