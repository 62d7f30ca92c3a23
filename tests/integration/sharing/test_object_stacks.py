"""A stack of objects is shared between processes like a spec, and survives the exit of its owner."""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.forked.process import forked_command
from tests.support.paths import ROOT
from tests.support.reloading import service
from tests.support.sharing import stacks
from tests.support.sharing.client_processes import client_process
from tests.support.sharing.stacks import built_by, owner_pid, stop_successor
from tests.support.waiting import wait_until
from volgraph.translators import Posix, Server

PLUGIN = ("--plugin", f"{stacks.__name__}:Upper")


@pytest.fixture
def root(tmp_path):
    for name in "abc":
        (tmp_path / name).mkdir()
    yield tmp_path
    stop_successor(tmp_path / "a")


def owner(root, factory):
    return client_process(str(root), built_by(factory))


def stored(root, name):
    return {(root / brick / name).read_bytes() for brick in "ab"}


def is_closed_cleanly(root):
    return all("clean 1" in (root / brick / ".glusterfs/volgraph.owner").read_text() for brick in "ab")


@pytest.mark.parametrize(("factory", "how"), [(stacks.mirror, "finish"), (stacks.recommended, "kill")])
def test_keeper_takes_over_stack_of_built_in_types(root, factory, how, caplog):
    with owner(root, factory) as first, volgraph.open_sync(factory(root)) as vol:
        assert not caplog.messages
        with vol.open("/f", "wb") as file:
            file.write(b"one")
            getattr(first, how)()
            file.write(b"two")

        assert owner_pid(root / "a") not in (first.pid, os.getpid())
        assert stored(root, "f") == {b"onetwo"}


@pytest.mark.anyio
@pytest.mark.both_loops
@pytest.mark.parametrize(
    ("factory", "how", "warning"),
    [
        (stacks.with_plugin, "kill", None),
        (stacks.with_argument, "finish", "'transform'"),
        (stacks.with_local_class, "kill", "Local"),
    ],
)
async def test_client_takes_over_with_its_own_plugin(root, factory, how, warning, caplog):
    with owner(root, factory) as first:
        async with volgraph.open(factory(root)) as vol, vol.open("/f", "wb") as file:
            assert [warning in message for message in caplog.messages] == ([True] if warning else [])
            await file.write(b"one")
            await anyio.to_thread.run_sync(getattr(first, how))
            await file.write(b"two")
            assert owner_pid(root / "a") == os.getpid()

    assert stored(root, "f") == {b"ONETWO"}
    assert is_closed_cleanly(root)


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_cancelled_client_releases_the_bricks_that_it_took_over(root):
    with owner(root, stacks.with_plugin) as first, anyio.CancelScope() as scope:
        async with volgraph.open(stacks.with_plugin(root)) as vol:
            first.kill()
            await vol.write_bytes("/f", b"one")
            scope.cancel()
            await anyio.sleep_forever()

    assert is_closed_cleanly(root)


def test_first_open_does_not_warn(root, caplog):
    with volgraph.open_sync(stacks.with_local_class(root)):
        assert not caplog.messages


def test_client_that_cannot_take_over_warns(root, caplog):
    with owner(root, stacks.on_worker_threads), volgraph.open_sync(stacks.on_worker_threads(root)):
        assert "ENOTCONN" in caplog.text


def test_ownership_passes_from_client_to_client(root):
    start = partial(owner, root, stacks.with_argument)
    with start() as first, start() as second, start() as third:
        running = {each.pid: each for each in (first, second, third)}
        while running:
            for each in running.values():
                assert each.evaluate("vol.read_text('/hello')") == "HELLO"
            running.pop(owner_pid(root / "a")).kill()


def test_client_takes_over_with_the_reloaded_spec(root):
    path, types = root / "saved.vol", {"features/upper": stacks.Upper}
    volgraph.to_spec(stacks.with_plugin(root)).save(path)
    changed = volgraph.to_spec(stacks.Upper("upper", [stacks.mirror(root, io_timeout=77)]))
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with (
        service("keep", path, *PLUGIN, cwd=root, env=environment) as keep,
        volgraph.open_sync(path, types=types, reloadable=True) as vol,
    ):
        changed.save(path)
        vol.reconfigure(path)
        keep.kill()
        keep.wait()
        vol.write_bytes("/f", b"one")

        assert owner_pid(root / "a") == os.getpid()
        assert forked_command("cat", f"{path}:/f", *PLUGIN, cwd=ROOT).stdout == "ONE"


POOL = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import volgraph
from volgraph.translators import Afr, Posix

class Mine(volgraph.Translator):
    pass

def stack(plugin):
    mirror = Afr("mirror", [Posix(name, directory=Path(name).resolve()) for name in "ab"])
    return Mine("mine", [mirror]) if plugin else mirror

def volume():
    return volgraph.open_sync(stack("plugin" in sys.argv), wait=60)

def work(number):
    with volume() as vol:
        for _ in range(20):
            vol.write_text(f"/{number}", str(number))

if __name__ == "__main__":
    with volume() if "held" in sys.argv else nullcontext():
        with ProcessPoolExecutor(3, multiprocessing.get_context(sys.argv[1])) as pool:
            list(pool.map(work, range(9)))
"""


@pytest.mark.parametrize(
    "case",
    [
        "fork",
        nightly("spawn plugin"),
        nightly("spawn plugin held"),
        soak("spawn"),
        soak("fork plugin"),
        soak("forkserver plugin"),
    ],
)
def test_each_task_of_a_process_pool_opens_the_stack(root, case):
    (root / "pool.py").write_text(POOL)

    done = subprocess.run(
        [sys.executable, "pool.py", *case.split()], cwd=root, capture_output=True, text=True, timeout=300
    )

    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert [stored(root, str(number)) for number in range(9)] == [{b"%d" % number} for number in range(9)]


SCRIPT = """
import subprocess, sys, volgraph
from volgraph.translators import Posix

class Mine(volgraph.Translator):
    limit = 1

if __name__ == "__main__":
    stack = Mine("mine", [Posix("a", directory=sys.argv[1])])
    with volgraph.open_sync(stack):
        volgraph.to_spec(stack).save("saved.vol")
        for plugin in ("script:Mine", "edited:Mine"):
            print(subprocess.call([sys.executable, "-m", "volgraph", "ls", "saved.vol:/", "--plugin", plugin]))
"""


def test_class_in_the_main_script_matches_only_the_same_code(root):
    (root / "script.py").write_text(SCRIPT)
    (root / "edited.py").write_text(SCRIPT.replace("limit = 1", "limit = 2"))

    assert subprocess.check_output([sys.executable, "script.py", root / "a"], cwd=root).split() == [b"0", b"1"]


@pytest.mark.parametrize(("factory", "options"), [(stacks.recommended, ()), (stacks.with_plugin, PLUGIN)])
def test_saved_spec_serves_commands_while_stack_is_open(root, factory, options):
    spec = str(root / "saved.vol")
    with owner(root, factory) as first, volgraph.open_sync(factory(root)) as vol:
        first.evaluate(f"volgraph.to_spec(source).save({spec!r})")
        assert forked_command("status", "--check", spec, *options, cwd=ROOT).returncode == 0

        (root / "b/hello").unlink()
        assert forked_command("scrub", spec, *options, cwd=ROOT).returncode == 0
        assert stored(root, "hello") == {vol.read_bytes("/hello")}

        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        with service("keep", spec, "--http", "0", *options, cwd=root, env=environment) as keep:
            first.finish()
            vol.write_bytes("/f", b"1")
            assert owner_pid(root / "a") == keep.pid
            vol.close()


def test_password_appears_only_in_private_spec_file(root, caplog, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(root))
    server = Server(
        "server",
        [Posix("b", directory=root / "b")],
        listen_port=0,
        auth_login={"b": "me"},
        auth_password={"me": stacks.PASSWORD},
        strict_auth_accept=True,
    )
    with volgraph.open_sync(server):
        (root / "port").write_text(str(server.port))
        stack = stacks.with_password(root)
        with owner(root, stacks.with_password) as first, volgraph.open_sync(stack) as vol:
            volgraph.to_spec(stack).save(root / "saved.vol")
            first.finish()
            vol.write_bytes("/f", b"one")
            wait_until(lambda: vol.health().verdict == "healthy", "the successor to log in")
            assert stored(root, "f") == {b"one"}

            process = [Path(f"/proc/{owner_pid(root / 'a')}/{name}") for name in ("cmdline", "environ")]
            files = [path for path in root.rglob("*") if path.is_file()]
            holders = [path for path in process + files if stacks.PASSWORD.encode() in path.read_bytes()]

    assert [(path.name, path.stat().st_mode & 0o777) for path in holders] == [("saved.vol", 0o600)]
    assert stacks.PASSWORD not in caplog.text
