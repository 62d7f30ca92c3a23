"""An outage as seen by a process that is attached to the owner of a mirror's local brick."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import volgraph
from tests.support.scenarios.serving import ServerProcess, client
from tests.support.sharing.client_processes import client_process
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.graph import State, host
from volgraph.translators import Afr, Posix, Trash


@pytest.mark.parametrize("by_reload", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_attached_process_waits_for_the_quorum_and_learns_of_its_lost_lock(tmp_path, by_reload):
    def save(seconds):
        replicas = [Posix("a", directory=tmp_path / "a"), client("b", b), client("c", c)]
        volgraph.to_spec(Trash("trash", [Afr.recommended("mirror", replicas, quorum_wait=seconds)])).save(spec)

    spec = str(tmp_path / "data.vol")
    for name in "abc":
        (tmp_path / name).mkdir()
    reloadable = (
        "import functools, volgraph; volgraph.open_sync = functools.partial(volgraph.open_sync, reloadable=True)"
    )
    with ServerProcess.brick(tmp_path / "b") as b, ServerProcess.brick(tmp_path / "c") as c:
        save(0 if by_reload else 300)
        with (
            client_process(spec, reloadable),
            ThreadPoolExecutor(1) as pool,
            volgraph.open_sync(spec, reloadable=by_reload) as vol,
            vol.open("/log", "ab") as log,
        ):
            assert vol.graph.top.type_name == "attached"
            if by_reload:
                save(300)
                vol.reconfigure()
            guard = vol.open("/lock", "a")
            (block := guard.lock()).__enter__()
            b.kill()
            c.kill()
            wait_until(lambda: vol.graph.top.state is State.DOWN)
            append = pool.submit(log.write, b"once")
            wait_until(lambda: vol.graph.waiting_calls)
            assert vol.health().verdict == "down"
            b.start()
            c.start()
            append.result(HANG_SECONDS)
            assert vol.read_bytes("/log") == b"once"
            with pytest.raises(OSError) as caught:
                vol.unlink("/log")
            assert caught.value.errno == host.EBADFD
            with suppress(OSError), guard:
                block.__exit__(None, None, None)
