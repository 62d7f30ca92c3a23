"""Seeded orders of opening, using and closing one volume through every interface, compared with a dict."""

import random
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import fsspec
import pytest
from anyio.from_thread import start_blocking_portal

import volgraph
from tests.support.cases import nightly
from tests.support.init import remote, serving, succeeds
from tests.support.sharing.client_processes import client_process

STEPS = 24
WITHOUT_KEEP = "sys.frozen = True"


class Client(NamedTuple):
    put: Callable[[str, bytes], object]
    read: Callable[[str], bytes]


@contextmanager
def on_a_loop(backend, spec):
    with start_blocking_portal(backend) as portal, portal.wrap_async_context_manager(volgraph.open(spec)) as vol:
        yield Client(partial(portal.call, vol.put), partial(portal.call, vol.read_bytes))


@contextmanager
def on_an_ending_loop(spec):
    """The end of the loop closes the volume."""
    with start_blocking_portal() as portal:
        vol = portal.call(volgraph.connect, spec)
        yield Client(partial(portal.call, vol.put), partial(portal.call, vol.read_bytes))


@contextmanager
def blocking(spec):
    with volgraph.open_sync(spec) as vol:
        yield Client(vol.put, vol.read_bytes)


@contextmanager
def file_system(spec):
    with closing(fsspec.filesystem("volgraph", spec=spec)) as fs:
        yield Client(fs.pipe, fs.cat)


@contextmanager
def in_a_process(before, spec):
    with client_process(spec, before) as process:
        yield Client(
            lambda path, data: process.evaluate(f"vol.put({path!r}, {data!r})"),
            lambda path: process.evaluate(f"vol.read_text({path!r})").encode(),
        )


@pytest.mark.parametrize(
    ("local", "served", "seed", "has_keep"),
    [
        ("ab", "", 0, False),
        ("abc", "", 1, False),
        ("a", "b", 2, False),
        *(nightly(*stack, seed, seed == 3) for stack in (("ab", ""), ("abc", ""), ("a", "b")) for seed in range(3, 7)),
    ],
)
def test_every_client_reads_the_last_write(tmp_path, monkeypatch, local, served, seed, has_keep):
    """Without `volgraph keep`, which is slow to start, a client of any kind becomes the next owner."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "frozen", not has_keep, raising=False)
    interfaces = {
        "asyncio": partial(on_a_loop, "asyncio"),
        "trio": partial(on_a_loop, "trio"),
        "connect": on_an_ending_loop,
        "blocking": blocking,
        "fsspec": file_system,
        "process": partial(in_a_process, "" if has_keep else WITHOUT_KEEP),
    }
    for name in local:
        Path(name).mkdir()
    succeeds("init", "m.vol", *local, *remote(*served))
    spec, choose = str(tmp_path / "m.vol"), random.Random(seed)
    files, clients, stacks = {}, {}, {}
    with serving(*served), ExitStack() as cleanup:
        if served:
            succeeds("init", "--resume", "m.vol")
        for step in range(STEPS):
            name = choose.choice(list(interfaces))
            print(step, name, "is open" if name in clients else "opens")
            if name not in clients:
                stacks[name] = cleanup.enter_context(ExitStack())
                clients[name] = stacks[name].enter_context(interfaces[name](spec))
            assert {path: clients[name].read(path) for path in files} == files
            path = f"/{choose.randrange(3)}"
            files[path] = b"%d" % step
            clients[name].put(path, files[path])
            if choose.random() < 0.4:
                print(step, name := choose.choice(list(clients)), "closes")
                del clients[name]
                stacks[name].close()
        cleanup.close()
        with volgraph.open_sync(spec) as vol:
            assert {path: vol.read_bytes(path) for path in files} == files
            assert vol.health().verdict == "healthy"
