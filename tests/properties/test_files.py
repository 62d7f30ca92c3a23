"""The same seeded calls give the same results on our files as on the built-in ones, alone and concurrently."""

import asyncio
import itertools
import os
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import fsspec
import pytest

import volgraph
from tests.support.cases import nightly
from volgraph.translators import Afr, DelayGen, Memory

MODES = ("rb", "r+b", "wb", "w+b", "ab", "a+b")
CONTENTS = b"one\ntwo\n\na longer line\nno end"


def random_call(rng, mode):
    """Return the name and arguments of a call that the mode permits."""
    size = rng.randrange(20)
    calls = [("tell",), ("flush",), ("seek", size), ("seek", size // 4, os.SEEK_CUR), ("seek", -size, os.SEEK_END)]
    if mode[0] == "r" or "+" in mode:
        calls += [("read", size), ("read",), ("readinto", size), ("readline",), ("next",), ("next",)]
    if mode != "rb":
        data = bytes(rng.choices(b"abc\n", k=size))
        calls += [("write", data), ("write", data), ("write", bytearray(data)), ("truncate",), ("truncate", size)]
    return rng.choice(calls)


def outcome(file, name, *args):
    try:
        if name == "readinto":
            return file.readinto(buffer := bytearray(*args)), buffer
        return next(file, b"") if name == "next" else getattr(file, name)(*args)
    except OSError as error:
        return "error", error.errno


async def async_outcome(file, name, *args):
    try:
        if name == "readinto":
            return await file.readinto(buffer := bytearray(*args)), buffer
        return await (anext(file, b"") if name in ("next", "readline") else getattr(file, name)(*args))
    except OSError as error:
        return "error", error.errno


@contextmanager
def opened(fs, api, mode, buffering):
    """Yield a function that makes calls concurrently, and returns their outcomes."""

    async def gather(calls):
        return await asyncio.gather(*(async_outcome(file._wrapped, *call) for call in calls))

    file = fs.open("/f", mode, buffering) if api == "fsspec" else fs.volume.open("/f", mode, buffering=buffering)
    with file, ThreadPoolExecutor() as threads:
        if api == "async":
            yield lambda calls: fs.volume._wait(gather, calls)
        else:
            yield lambda calls: list(threads.map(lambda call: outcome(file, *call), calls))


def builtin_result(path, mode, buffering, history):
    """Return the final contents if the built-in file gives each call of the history its outcome, or else None."""
    path.write_bytes(CONTENTS)
    with open(path, mode, buffering) as file:
        agrees = all(outcome(file, *call) == result for call, result in history)
    return path.read_bytes() if agrees else None


@pytest.mark.parametrize("seeds", [range(2), nightly(range(2, 12))], ids=["two", "more"])
@pytest.mark.parametrize(
    ("api", "buffering", "width"),
    [
        ("async", 0, 1),
        ("async", 0, 5),
        ("blocking", 0, 1),
        ("blocking", 0, 3),
        ("blocking", 8, 1),
        ("fsspec", 0, 3),
        ("fsspec", 8, 1),
    ],
)
def test_calls_have_the_outcomes_of_the_builtin_file(tmp_path, monkeypatch, api, buffering, width, seeds):
    """Tasks take their turns in order, and threads in some order."""
    for name in ("vfs.file.IO_BYTES_MAX", "vfs.file.ITERATION_BYTES", "sync.file.IO_BYTES_MAX", "sync.file.LINE_BYTES"):
        monkeypatch.setattr(f"volgraph.{name}", 7)  # so that calls take several steps
    mirror = Afr.recommended("mirror", map(Memory, "abc"))
    spec = volgraph.to_spec(DelayGen("slow", [mirror], delay_percentage=100, delay_duration=100)).to_vol()

    def matches(history, groups, contents):
        result = builtin_result(tmp_path / "f", mode, buffering, history)
        if result is None or not groups:
            return result == contents
        orders = [groups[0]] if api == "async" else itertools.permutations(groups[0])
        return any(matches([*history, *order], groups[1:], contents) for order in orders)

    with closing(fsspec.filesystem("volgraph", spec=spec)) as fs:
        for seed, mode in itertools.product(seeds, MODES):
            rng, groups = random.Random(f"{seed} {mode} {api} {width}"), []
            fs.pipe("/f", CONTENTS)
            if api == "fsspec" and mode[0] == "w" and not buffering:
                fs.rm("/f")  # a replacement always has a buffer of `io`, whose `tell` is not atomic among threads
            with opened(fs, api, mode, buffering) as run:
                for _ in range(20 // width):
                    calls = [random_call(rng, mode) for _ in range(width)]
                    groups.append(list(zip(calls, run(calls), strict=True)))
            assert matches([], groups, fs.cat("/f")), (seed, mode, groups)
