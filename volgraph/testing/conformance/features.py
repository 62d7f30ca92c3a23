"""Contracts for the fast paths: each must give the same results as the plain fops that it replaces.

They catch a translator that opts in to a feature which bypasses its own work.
"""

import errno
import stat as mode_bits
from functools import partial

from volgraph.graph import NULL_GFID, ROOT_GFID, Fd, Gfid, Loc, features_of
from volgraph.graph.features import NO_OBJECT, InlineFile, PathQuery, lookup_path, resolve, resolve_cached

from .harness import Chapter, FopBench, at, same

fast_paths = Chapter()


async def _check_resolve(bench: FopBench, parent: Gfid, path: bytes, *, in_place: bool = True) -> None:
    """Compare both modes of `resolve` with a lookup. None is always allowed, and required if the parent has moved."""
    query, name = PathQuery(parent, path), path.rpartition(b"/")[2]
    exists = await bench.found(name, parent) is not None
    wanted = (await bench.top.lookup(bench.call(), at(parent, name))).iatt if exists else NO_OBJECT
    for found in (resolve_cached(bench.top, bench.call(), query), *await resolve(bench.top, bench.call(), [query])):
        if not in_place:
            same(found, None, f"resolve of {path!r} after its directory has moved")
        elif found is not None:
            same(found.gfid, wanted.gfid, f"gfid from resolve of {path!r}")
            same((found.mode, found.size), (wanted.mode, wanted.size), f"mode and size from resolve of {path!r}")


@fast_paths()
async def resolve_never_contradicts_a_lookup(bench: FopBench) -> None:
    directory = await bench.directory(b"directory")
    await bench.file(b"file", b"0123", directory)
    await _check_resolve(bench, directory, b"directory/file")
    await _check_resolve(bench, directory, b"directory/free")
    await bench.top.rename(bench.call(), at(ROOT_GFID, b"directory"), at(ROOT_GFID, b"moved"))
    await _check_resolve(bench, directory, b"directory/file", in_place=False)
    await _check_resolve(bench, directory, b"moved/file")


@fast_paths()
async def path_hint_is_valid_until_directory_is_renamed(bench: FopBench) -> None:
    directory = await bench.directory(b"directory")
    file = await bench.file(b"file", b"0123", directory)
    lookup = partial(lookup_path, bench.top, bench.call())
    ancestor = Loc(directory, ROOT_GFID, b"directory")
    found = (await lookup([ancestor, at(directory, b"file")])).iatt
    same((found.gfid, found.size), (file, 4), "gfid and size from a lookup with a path hint")
    await bench.refuses(errno.ENOENT, lookup, [ancestor, at(directory, b"free")])
    await bench.top.rename(bench.call(), at(ROOT_GFID, b"directory"), at(ROOT_GFID, b"moved"))
    await bench.refuses(errno.ESTALE, lookup, [ancestor, at(directory, b"file")])


@fast_paths(optional=True)
async def inline_contents_match_plain_reads_and_writes(bench: FopBench) -> None:
    written = await bench.file(b"written", b"SMALL")
    if not features_of(bench.top).inline_contents:
        return
    unopened = await bench.top.readv(bench.call(), Fd(written), 6, 0)
    same(bytes(unopened.data), b"SMALL", "contents read without an open")
    call = bench.call(xdata={"gfid-req": bench.new_gfid(), **InlineFile(b"SMALL").xdata})
    made = await bench.top.mknod(call, Loc(NULL_GFID, ROOT_GFID, b"inline"), mode_bits.S_IFREG | 0o644, 0, 0)
    same(await bench.contents(made.iatt.gfid), b"SMALL", "contents of a file created with inline contents")
