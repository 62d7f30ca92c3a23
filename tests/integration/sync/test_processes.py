"""A blocking volume connects once in each process: after a fork, or lazily."""

import errno
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from textwrap import dedent
from types import SimpleNamespace

import pytest

import volgraph
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.scenarios.serving import served_mirror
from tests.support.scripts import run_script
from tests.support.waiting import HANG_SECONDS
from volgraph.translators import Client, Memory

PRELUDE = """
    import ctypes, errno, multiprocessing, os, sys, threading, volgraph

    def attempt(call, *args):
        try:
            print(call(*args), flush=True)
        except OSError as error:
            print(errno.errorcode[error.errno], flush=True)
"""


@pytest.fixture
def spec(tmp_path):
    RECOMMENDED.make_directories(tmp_path)
    (tmp_path / "m.vol").write_text(RECOMMENDED.disk_volfile())
    return tmp_path / "m.vol"


def test_child_connects_again_and_leaves_files_and_locks_to_its_parent(spec):
    code = """
        with volgraph.open_sync("m.vol") as vol, vol.open("/f", "a") as file, file.lock():
            (text := vol.open("/f", "at")).write("once")
            next(entries := vol.scandir("/"))
            os.remove("m.vol")
            for _ in range(2):
                if not os.fork():
                    os.chdir("/")
                    attempt(vol.listdir, "/")
                    attempt(file.write, b"child")
                    attempt(next, entries)
                    attempt(vol.open("/f", "r+").lock(wait=False).__enter__)
                    sys.exit()
                assert os.wait()[1] == 0
    """
    assert run_script(spec.parent, PRELUDE, code).split() == ["['f']", "ENOTCONN", "ENOTCONN", "EAGAIN"] * 2
    assert (spec.parent / "a/f").read_text() == "once"


def test_child_uses_the_spec_that_its_parent_has_reloaded(spec):
    code = """
        vol = volgraph.connect_sync("m.vol", reloadable=True)
        vol.reconfigure(open("m.vol").read().replace("type cluster/afr", "type cluster/afr\\n option read-subvolume b"))
        os.wait() if os.fork() else attempt(vol.listdir, "/")
    """
    assert run_script(spec.parent, PRELUDE, code) == "[]\n"


@pytest.mark.parametrize("lazy", [False, True])
def test_child_refuses_a_volume_in_its_parents_memory(tmp_path, lazy):
    code = f"""
        vol = volgraph.connect_sync({RECOMMENDED.memory_volfile()!r}, lazy={lazy})
        os.wait() if os.fork() else vol.exists("/")
    """
    assert "forked process: a (storage/memory) may keep its files only in" in run_script(tmp_path, PRELUDE, code)


def test_worker_closes_its_volume_after_its_last_thread(spec):
    code = """
        def write_late():
            threading.main_thread().join()
            file.write("late")

        def work(name):
            global file
            file = vol.open(name, "wt")
            file.write("now") if name == "now" else threading.Thread(target=write_late).start()

        vol = volgraph.connect_sync("m.vol", lazy=True)
        for name in ("now", "late"):
            worker = multiprocessing.get_context("fork").Process(target=work, args=[name])
            worker.start()
            worker.join()
    """
    assert run_script(spec.parent, PRELUDE, code) == ""
    assert [(spec.parent / "a" / name).read_text() for name in ("now", "late")] == ["now", "late"]
    assert b"clean 1" in (spec.parent / "a/.glusterfs/volgraph.owner").read_bytes()


def test_fork_hooks_run_once_in_a_child_that_was_forked_in_c(tmp_path):
    code = """
        volgraph.graph.host.register_at_fork(after_in_child=lambda: print("hook"))
        if ctypes.PyDLL(None).fork():
            os.wait()
        for _ in range(2):
            volgraph.connect_sync(volgraph.translators.Memory("m")).close()
    """
    assert run_script(tmp_path, PRELUDE, "import volgraph.graph.host", code) == "hook\n"


def test_worker_with_the_pid_of_its_exited_ancestor_connects(tmp_path):
    own_pids = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*own_pids, "true"], capture_output=True).returncode:
        pytest.skip("needs a pid namespace")
    code = """
        if launcher := os.fork():  # this is init, which inherits the daemon
            os.waitpid(launcher, 0)
            sys.exit(os.wait()[1] != 0)
        import fsspec
        launcher, vol = os.getpid(), volgraph.connect_sync("data.vol")
        (fs := fsspec.filesystem("volgraph", spec="data.vol")).pipe("/f", b"")
        if os.fork():
            os._exit(0)
        while os.path.exists(f"/proc/{launcher}"):
            os.sched_yield()
        with open("/proc/sys/kernel/ns_last_pid", "w") as last:  # as if the pids had wrapped around
            last.write(str(launcher - 1))
        if os.fork():
            sys.exit(os.wait()[1] != 0)
        print(os.getpid() == launcher, vol.listdir("/"), fs.find("/"))
    """
    with served_mirror(tmp_path):
        argv = [*own_pids, sys.executable, "-c", dedent(PRELUDE) + dedent(code)]
        done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert (done.returncode, done.stdout) == (0, "True ['f'] ['/f']\n"), done.stderr


def test_child_with_its_parents_pid_connects(spec):
    """The first processes of two pid namespaces both have pid 1."""
    code = """
        os.getpid = lambda pid=os.getpid(): pid
        vol = volgraph.connect_sync("m.vol")
        file = vol.open("/f", "w")
        os.wait() if os.fork() else [attempt(vol.listdir, "/"), attempt(file.write, b"child")]
    """
    assert run_script(spec.parent, PRELUDE, code).split() == ["['f']", "ENOTCONN"]


def test_child_keeps_the_connection_that_an_earlier_fork_hook_has_made(spec):
    code = """
        import os
        files = []
        os.register_at_fork(after_in_child=lambda: files.append(vol.open("/f", "w")))
    """
    use = """
        vol = volgraph.connect_sync("m.vol")
        os.wait() if os.fork() else attempt(files[0].write, b"child")
    """
    assert run_script(spec.parent, code, PRELUDE, use) == "5\n"


def test_lazy_volume_raises_enotconn_until_it_can_connect(tmp_path):
    """ENOENT would pass for a missing file."""
    spec = f"volume a\n type storage/posix\n option directory {tmp_path}/a\nend-volume\n"
    with volgraph.open_sync(spec, lazy=True) as vol:
        assert repr(vol) == "<open VolumeSync 'a'>"
        with pytest.raises(OSError, match="No such file") as caught:
            vol.write_text("/f", "")
        assert (caught.value.errno, volgraph.nothing_changed(caught.value)) == (errno.ENOTCONN, True)
        (tmp_path / "a").mkdir()
        assert vol.listdir("/") == []


def test_threads_share_the_first_connection_of_a_lazy_volume():
    with volgraph.open_sync(RECOMMENDED.memory_volfile(), lazy=True) as vol, ThreadPoolExecutor(4) as threads:
        list(threads.map(vol.mkdir, "abcd"))
        assert sorted(vol.listdir("/")) == list("abcd")


def test_closed_lazy_volume_never_connects(spec):
    vol = volgraph.connect_sync(spec, lazy=True)
    vol.close()
    with pytest.raises(OSError, match="the volume is closed"):
        vol.exists("/")
    assert vol.closed
    assert not list((spec.parent / "a").iterdir())


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("/no/such.vol", FileNotFoundError),
        ("volume m\n type no/such\nend-volume\n", volgraph.SpecError),
        ("gluster://", OSError),
        (Memory("m"), TypeError),
    ],
)
def test_lazy_volume_rejects_a_bad_source_immediately(source, error):
    with pytest.raises(error):
        volgraph.connect_sync(source, lazy=True)


@pytest.mark.parametrize("lazy", [False, True])
def test_gevent_is_refused_by_name(spec, monkeypatch, lazy):
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched={"threading"}.__contains__))
    with pytest.raises(OSError, match="gevent") as caught:
        volgraph.connect_sync(spec, lazy=lazy)
    assert caught.value.errno == errno.EOPNOTSUPP


def test_volume_that_is_not_lazy_fails_while_its_server_is_down():
    with socket.socket() as unused, pytest.raises(OSError, match="far is not up"):
        unused.bind(("127.0.0.1", 0))
        volgraph.connect_sync(Client("far", remote_host=f"127.0.0.1:{unused.getsockname()[1]}", remote_subvolume="x"))


def test_lazy_volume_can_connect_in_an_exit_handler(spec):
    code = "import atexit, volgraph; atexit.register(volgraph.connect_sync('m.vol', lazy=True).write_text, '/f', 'x')"
    subprocess.run([sys.executable, "-c", code], cwd=spec.parent, check=True, timeout=HANG_SECONDS)
    assert (spec.parent / "a/f").read_text() == "x"
