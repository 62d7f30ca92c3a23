"""Contract: the answer to `volgraph.drift` is optional, but `no` never hides an out-of-band edit."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Loc, Translator, children_first
from volgraph.graph.drift import CHANGED, DRIFT_KEY, OUT_OF_BAND, UNCHANGED

from .contract import Chapter
from .fop_bench import FopBench, at, holds

drift = Chapter()

DATA = b"0123456789ABCDEF" * 512


@drift()
async def a_file_edited_on_its_brick_is_not_reported_as_unchanged(bench: FopBench) -> None:
    """The edit goes to the file itself, and then to another piece if the translator stores one file as several."""
    with suppress(OSError):
        await bench.top.lookup(bench.asking("trusted.afr.dirty"), ROOT_LOC)  # as a mirror identifies itself
    bricks = [node for node in children_first(bench.top) if not node.below]
    gfid = await bench.file(b"first", DATA)
    if UNCHANGED not in await _answers(bench, gfid, b"first") or any(node.remote for node in bricks):
        return
    if await _append(bricks, gfid):
        holds(UNCHANGED not in await _answers(bench, gfid, b"first"), f"{DRIFT_KEY} is 'no' after an edit on the brick")

    before = await _sizes(bricks)
    gfid = await bench.file(b"second", DATA)
    pieces = {each: size for each, size in (await _sizes(bricks)).items() if each not in before}
    if pieces.pop(gfid, 0) < len(DATA) and pieces:
        await _append(bricks, max(pieces, key=pieces.__getitem__))
        holds(
            UNCHANGED not in await _answers(bench, gfid, b"second"),
            f"{DRIFT_KEY} is 'no' after an edit of one piece of the file: remove this key from the replies",
        )


async def _answers(bench: FopBench, gfid: Gfid, name: bytes) -> list[object]:
    """Ask by stat, fstat and lookup. An error counts as no answer, since a translator may refuse an edited file."""
    top, call, answers = bench.top, bench.asking(DRIFT_KEY), list[object]()
    for fop in (
        partial(top.stat, call, Loc(gfid)),
        partial(top.fstat, call, Fd(gfid)),
        partial(top.lookup, call, at(ROOT_GFID, name)),
    ):
        with suppress(OSError):
            answer = ((await fop()).xdata or {}).get(DRIFT_KEY)
            holds(answer in (None, UNCHANGED, CHANGED), f"{DRIFT_KEY}: found {answer!r}, wanted b'no' or b'yes'")
            answers.append(answer)
    return answers


async def _sizes(bricks: list[Translator]) -> dict[Gfid, int]:
    """Return the sizes of all non-empty files on the bricks."""
    sizes: dict[Gfid, int] = {}
    for brick in map(FopBench, bricks):
        directories = [ROOT_GFID]
        while directories:
            for entry in await brick.listed(directories.pop(), plus=True):
                if entry.iatt is not None and entry.iatt.is_dir:
                    directories.append(entry.iatt.gfid)
                elif entry.iatt is not None and entry.iatt.is_file and entry.iatt.size:
                    sizes[entry.iatt.gfid] = entry.iatt.size
    return sizes


async def _append(bricks: list[Translator], gfid: Gfid) -> bool:
    """Append a byte to the file on every brick that has its contents. Return whether there was such a brick."""
    edited = False
    for brick in bricks:
        if size := (await _sizes([brick])).get(gfid):
            await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid, os.O_RDWR), b"X", size)
            edited = True
    return edited
