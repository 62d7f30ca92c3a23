"""Watches with real servers and processes, the blocking API, `volgraph watch`, and docs/guide/watch.md."""

import errno
import os
import signal
import subprocess
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.commands import VOLGRAPH, command, command_process, shell_environment
from tests.support.docs import code_blocks
from tests.support.mirror_kinds import on_both_kinds, on_recommended
from tests.support.waiting import HANG_SECONDS, until
from tests.support.watching import TreeCopy, read_tree
from volgraph import Graph
from volgraph.translators import Cipher, Client, Posix, Server

EXAMPLES = dict(code_blocks("docs/guide/watch.md"))


@pytest.fixture
def spec(tmp_path, monkeypatch, mirror_kind):
    monkeypatch.chdir(tmp_path)
    volgraph.to_spec(mirror_kind.on_disks(tmp_path, name="m")).save("mirror.vol")
    return "mirror.vol"


@pytest.fixture
def key(tmp_path):
    assert command("keygen", "key", cwd=tmp_path).returncode == 0
    return str(tmp_path / "key")


def wait_for(changes, path):
    while path not in (paths := changes.get(HANG_SECONDS)):
        assert paths


@pytest.mark.anyio
@on_both_kinds
async def test_watcher_follows_other_client_of_encrypted_mirror_of_servers(tmp_path, key, mirror_kind):
    servers = {}

    def stack():
        clients = [
            Client(name, remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=name)
            for name, server in servers.items()
        ]
        return Cipher("cipher", [mirror_kind.of(clients)], key_file=key)

    async with AsyncExitStack() as running:
        for name in "abc":
            (tmp_path / name).mkdir()
            brick = Posix(name, directory=str(tmp_path / name))
            servers[name] = Server("s", [brick], listen_port=0, bind_address="127.0.0.1", auth={name: "127.0.0.1"})
            await running.enter_async_context(Graph(servers[name]))
        vol, other = [await running.enter_async_context(volgraph.open(stack(), wait=HANG_SECONDS)) for _ in range(2)]
        copy = TreeCopy(vol, "/")
        async with anyio.create_task_group() as tasks:
            await tasks.start(copy.follow)
            for method, *args in [
                (other.mkdir, "/d"),
                (other.write_text, "/d/f", "1"),
                (other.rename, "/d", "/e"),
                (other.write_text, "/e/f", "2"),
                (other.rmtree, "/e"),
            ]:
                await method(*args)
                expected = await read_tree(other, "/")
                await until(lambda expected=expected: copy.tree == expected)
            tasks.cancel_scope.cancel()
        assert set(copy.reported) <= {"/", "/d", "/d/f", "/e", "/e/f"}


def test_guide_example_prints_changed_path(spec, capsys):
    exec(EXAMPLES["python"], {})
    assert capsys.readouterr().out in ("{'/inbox/order.txt'}\n", "{'/inbox'}\n")


@on_recommended
def test_owner_sees_other_process_after_reload(spec):
    with volgraph.open_sync(spec, reloadable=True) as vol, vol.watch("/") as changes:
        Path(spec).write_text(Path(spec).read_text() + "volume top\n type debug/trace\n subvolumes m\nend-volume\n")
        vol.reconfigure(spec)
        wait_for(changes, "/")
        assert command_process("mkdir", f"{spec}:/d").returncode == 0
        wait_for(changes, "/d")


def test_blocking_watch_fails_once_volume_is_closed(spec):
    with volgraph.open_sync(spec) as vol, vol.watch("/") as changes:
        vol.close()
        with pytest.raises(OSError, match="closed") as raised:
            next(changes)
    assert raised.value.errno == errno.ENOTCONN


def test_replica_of_another_process_is_refused(spec):
    with volgraph.open_sync(spec):
        done = command_process("watch", "--top", "a", spec)
    assert (done.returncode, done.stdout) == (1, "")


def test_command_rejects_max_entries_of_zero(spec):
    assert command("watch", "--max-entries", "0", spec).returncode == 2


@on_recommended
@pytest.mark.parametrize(
    ("style", "first", "second"),
    [
        ("lines", b"/inbox\n", b"'/inbox/a'$'\\n\\377'\n"),
        ("null", b"/inbox\0", b"/inbox/a\n\xff\0"),
        ("json", b'["/inbox"]\n', b'["/inbox/a\\n\\udcff"]\n'),
    ],
    ids=["lines", "null", "json"],
)
def test_command_prints_owners_changes_unambiguously(spec, style, first, second):
    with volgraph.open_sync(spec) as vol, ExitStack() as running:
        vol.mkdir("/inbox")
        argv = [*VOLGRAPH, *EXAMPLES["sh"].split()[1:], "--format", style]
        process = running.enter_context(subprocess.Popen(argv, stdout=subprocess.PIPE, env=shell_environment()))
        running.callback(process.kill)
        assert process.stdout.read(len(first)) == first
        vol.mkdir(b"/inbox/a\n\xff")
        assert os.read(process.stdout.fileno(), 1000) == second
        process.terminate()
        assert process.wait(HANG_SECONDS) == 128 + signal.SIGTERM
