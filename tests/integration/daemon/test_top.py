"""`volgraph top`, and the traffic on the status page and in the metrics."""

import json
import re
import subprocess
import sys
from contextlib import asynccontextmanager
from itertools import accumulate

import anyio
import pytest
from anyio.to_thread import run_sync

import volgraph
from tests.support.commands import VOLGRAPH, command
from tests.support.daemon.kept_mirror import PLAN
from tests.support.daemon.profiles import fetch, page_url, samples
from tests.support.reloading import service
from tests.support.waiting import HANG_SECONDS, until, wait_until
from volgraph.cli.main import main
from volgraph.daemon import reloads
from volgraph.daemon.daemon import kept
from volgraph.daemon.metrics import metrics
from volgraph.daemon.traffic import RECENT_SECONDS, SAMPLE_SECONDS, Traffic, recorded
from volgraph.testing import simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, DelayGen, Memory
from volgraph.translators.common.protocol_number import PROTOCOL

pytestmark = pytest.mark.anyio

MEMORY = "volume brick\n type storage/memory\nend-volume\n"
ONE_FRAME = ("top", "--interval", "0.1", "-n", "1")


@asynccontextmanager
async def running(spec, role="keeper"):
    """Run a volume as `keep` does, but in this process."""
    spec.write_text(MEMORY)
    async with (
        volgraph.open(spec, reloadable=True) as vol,
        kept(vol.graph, PLAN),
        reloads.accepting_reloads(vol.graph, role),
    ):
        yield vol


def start_top(spec):
    line = [*VOLGRAPH, "top", "--json", "--interval", "0.1", spec]
    return subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.fixture
def top(capsys, monkeypatch):
    """Return an async function that shows one frame, and returns the exit status, stdout and stderr."""
    monkeypatch.setattr("volgraph.cli.top.run", anyio.run)  # only the main thread may handle signals

    async def call(spec, *options):
        return await run_sync(main, [*ONE_FRAME, *options, str(spec)]), *capsys.readouterr()

    return call


async def test_profile_is_on_only_until_the_last_top_is_killed(tmp_path, top):
    async with running(spec := tmp_path / "m.vol") as vol:
        profiles = vol.graph.change_listeners  # each running profile has one
        assert not profiles
        with start_top(spec) as process:
            try:
                await until(lambda: profiles)
                assert (await top(spec))[0] == 0
                assert profiles
            finally:
                process.kill()
        await until(lambda: not profiles)


def test_top_and_metrics_follow_a_server_through_a_reload_until_it_exits(tmp_path):
    (tmp_path / "brick").mkdir()
    export, spec = "/srv/private", tmp_path / "server.vol"
    spec.write_text(
        f"volume brick\n type storage/posix\n option directory {tmp_path}/brick\nend-volume\n"
        f"volume {export}\n type debug/delay-gen\n option delay-duration 1\n subvolumes brick\nend-volume\n"
        "volume server\n type protocol/server\n option listen-port 0\n option bind-address 127.0.0.1\n"
        f" option auth.addr.{export}.allow 127.0.0.1\n subvolumes {export}\nend-volume\n"
    )
    with service("serve", spec, "--http", "0", cwd=tmp_path) as server, start_top(spec) as watcher:
        try:
            url, address = page_url(server.line), server.stdout.readline().decode().split()[-1]
            options = f"option remote-host {address}\n option remote-subvolume {export}"
            assert json.loads(watcher.stdout.readline())["role"] == "server"
            with volgraph.open_sync(f"volume c\n type protocol/client\n {options}\nend-volume\n") as vol:
                vol.write_bytes("/private", b"x" * 1000)
                before = samples(fetch(url + "metrics"))
                spec.write_text(spec.read_text().replace("duration 1", "duration 2"))
                assert [command("reload", str(spec)).returncode for _ in range(2)] == [0, 0]
                write_in_place(vol, "/private", b"x" * 500)
                after = samples(text := fetch(url + "metrics"))
                (client,) = json.loads(fetch(url + "profile.json"))["nodes"][0]["clients"]
                assert client.startswith("127.0.0.1:")
                assert client in command(*ONE_FRAME, str(spec)).stdout
            totals = accumulate(json.loads(line)["nodes"][-1]["bytes_written"] for line in watcher.stdout)
            wait_until(lambda: next(totals) == 1500)
            server.terminate()
            _, errors = watcher.communicate(timeout=HANG_SECONDS)
        finally:
            watcher.kill()
    assert (watcher.returncode, errors.count(f"pid {server.pid}")) == (1, 1)
    assert after['volgraph_fop_bytes_total{node="brick",fop="writev"}'] == 1500
    assert after['volgraph_fop_seconds_bucket{node="brick",fop="writev",le="+Inf"}'] == 2
    assert after['volgraph_clients{node="server"}'] == 1
    assert all(after[name] >= value for name, value in before.items() if re.search("fop_seconds|_total", name))
    assert not [secret for secret in ("private", "127.0.0.1", str(tmp_path)) if secret in text]


@pytest.mark.parametrize("is_terminal", [False, True])
async def test_top_redraws_only_on_a_terminal_and_escapes_peer_text(tmp_path, top, monkeypatch, is_terminal):
    hostile = "\x1b]0;title\x07"

    def traffic(graph, snapshot):
        return Traffic(snapshot, {"brick": hostile}, {hostile: (hostile,)}, {"brick": "offline"}, False)

    monkeypatch.setattr(Traffic, "of", traffic)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    monkeypatch.setenv("TERM", "xterm")
    async with running(spec := tmp_path / "m.vol", hostile):
        status, output, _ = await top(spec, "--count", "2")
    assert (status, output.count("offline"), output.count("\x1b[H\x1b[J")) == (0, 2, 2 * is_terminal)
    assert output.replace("\x1b[H\x1b[J", "").replace("\n", "").isprintable()


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        (b'{"protocol": %d}\n' % PROTOCOL, "malformed"),
        (b'{"protocol": %d, "answer": null}\n' % PROTOCOL, "malformed"),
        (b'{"protocol": %d, "answer": {"verdict": "healthy"}}\n' % PROTOCOL, "invalid"),
        (b'{"protocol": %d, "answer": {"traffic": {"snapshot": {}}}}\n' % PROTOCOL, "invalid"),
        (b'{"protocol": %d}\n' % (PROTOCOL + 1), "upgrade volgraph for the client"),
        (b"[\n", "malformed"),
        (b"", "exited"),
    ],
)
async def test_top_reports_a_process_that_sends_no_profile(tmp_path, top, monkeypatch, reply, message):
    async def serve(self, reader, writer):
        writer.write(reply)

    monkeypatch.setattr(reloads.Reloader, "_serve_profile", serve)
    async with running(spec := tmp_path / "m.vol"):
        status, output, errors = await top(spec)
    assert (status, output) == (1, "")
    assert message in errors


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("m.vol", 1),
        ("none.vol", 1),
        (".", 1),
        ("m.vol -n 0", 2),
        ("m.vol --interval 0", 2),
        ("m.vol --interval inf", 2),
    ],
)
def test_top_refuses_bad_arguments_and_a_spec_that_nothing_runs(tmp_path, words, status):
    (tmp_path / "m.vol").write_text(MEMORY)
    done = command("top", *words.split(), cwd=tmp_path)
    assert (done.returncode, done.stdout) == (status, "")


@pytest.mark.virtual_time
async def test_slow_flag_expires_while_the_counters_stay():
    slow = DelayGen("c", [Memory("disk")], delay_percentage=100, delay_duration=400_000, enable="writev")
    async with volgraph.open(Afr.recommended("m", [Memory("a"), Memory("b"), slow]), seams=simulated(1)) as vol:
        with recorded(vol.graph) as history:
            await vol.write_bytes("/f", b"x")
            for pause, flag in (RECENT_SECONDS - 1, 1), (SAMPLE_SECONDS + 2, 0):
                await anyio.sleep(pause)
                found = samples(metrics(await vol.health(), history))
                assert [found[f'volgraph_slow{{node="{name}"}}'] for name in "abc"] == [0, 0, flag]
                assert found.get('volgraph_latency_seconds{node="c",type="DelayGen"}', 0) == pytest.approx(
                    0.4 * flag, 0.01
                )
                assert found['volgraph_fop_seconds_sum{node="c",fop="writev"}'] == pytest.approx(0.4, abs=0.01)


async def test_top_counts_the_calls_that_wait_for_a_quorum(tmp_path, top):
    mirror = "volume m\n type cluster/afr\n option quorum-wait 3600\n subvolumes a b\nend-volume\n"
    (spec := tmp_path / "m.vol").write_text("".join(MEMORY.replace("brick", name) for name in "ab") + mirror)
    async with volgraph.open(spec, reloadable=True) as vol, reloads.accepting_reloads(vol.graph, "mount"):
        for brick in vol.graph.top.children:
            brick.crash()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(vol.mkdir, "/d")
            await until(lambda: vol.graph.waiting_calls)
            assert "quorum: 1 call" in (await top(spec))[1]
            assert json.loads((await top(spec, "--json"))[1])["waiting_calls"] == 1
            tasks.cancel_scope.cancel()
        assert "quorum" not in (await top(spec))[1]
