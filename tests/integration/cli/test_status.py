"""The output of status, df and tree."""

import errno
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import anyio
import attrs
import pytest

import volgraph
from tests.support.commands import Runner, run_printed, runner
from tests.support.mirror_kinds import on_both_kinds, on_recommended
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.status import commands, findings, printed_commands
from tests.support.waiting import HANG_SECONDS
from volgraph import Health, NodeStatus, Volume
from volgraph.admin.health import judge
from volgraph.fuse.mountpoint import TYPE, MountPoint
from volgraph.graph.admin import Diagnosable
from volgraph.graph.status import Code, Problem
from volgraph.graph.status.tree import row_text
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.text import SpecWords, human
from volgraph.translators import Memory, Posix

NEW = "new mirror"


@pytest.fixture
def run(mirror_directory: Path, capsys: pytest.CaptureFixture[str]) -> Runner:
    return runner(capsys, "--set", f"dir={mirror_directory}")


def status_by_name(run: Runner) -> dict[str, dict[str, Any]]:
    """The JSON status: every node by its name."""
    nodes, todo = {}, [json.loads(run("status", "--format", "json", "m.vol")[1])]
    while todo:
        node = todo.pop()
        nodes[node["name"]] = node
        todo += node["children"]
    return nodes


def health(run: Runner, *words: str) -> Health:
    return Health.from_json(json.loads(run("status", "--format", "json", *(words or ["m.vol"]))[1]))


def tree(out: str) -> list[str]:
    """The lines of the tree: the verdict and the hints are above it."""
    return out.split("\n\n")[1].splitlines()


# --- status ----------------------------------------------------------------------------------------------------------


@on_recommended
def test_status_shows_state_latency_and_free_space_per_brick(run: Runner, tmp_path: Path) -> None:
    status, out, error = run("status", "m.vol")
    top, *bricks = tree(out)
    nodes = status_by_name(run)
    space = os.statvfs(tmp_path)

    assert status == 0
    assert NEW in error
    assert top == "mirror (cluster/afr) up, 0 to be healed"
    for line in bricks:
        assert " (storage/posix) up, " in line
        assert " ms, " in line
        assert line.endswith(" free")
    assert nodes["mirror"]["latency"] is None
    for name in "ab":
        assert 0 < nodes[name]["latency"] < 10
        assert nodes[name]["size"] == space.f_blocks * space.f_frsize
        assert 0 < nodes[name]["free"] <= nodes[name]["size"]


@on_recommended
def test_status_shows_offline_brick_with_reason_and_pending_count(run: Runner, tmp_path: Path) -> None:
    run("mkdir", "m.vol:/d")
    (tmp_path / "b").rename(tmp_path / "away")
    run("mkdir", "m.vol:/e")
    status, out, _ = run("status", "m.vol")
    nodes = status_by_name(run)

    assert status == 0
    (b,) = (line for line in out.splitlines() if line.startswith("├── b (storage/posix) down: "))
    assert f"{tmp_path}/b" in b
    assert nodes["mirror"]["pending"] >= 1
    assert nodes["b"]["state"] == "down"
    assert nodes["b"]["latency"] is None
    (tmp_path / "a").rename(tmp_path / "gone")
    assert run("status", "m.vol")[0] == 1


@on_recommended
def test_status_shows_which_replica_is_stale(run: Runner, tmp_path: Path) -> None:
    run("mkdir", "m.vol:/d")
    (tmp_path / "b").rename(tmp_path / "away")
    run("mkdir", "m.vol:/e")
    (tmp_path / "away").rename(tmp_path / "b")
    nodes = status_by_name(run)

    assert nodes["a"]["health"] == []
    assert nodes["b"]["health"] == [f"misses {nodes['mirror']['pending']}"]
    assert nodes["mirror"]["pending"] >= 1
    _, _, b, _ = tree(run("status", "m.vol")[1])
    assert b.startswith(f"├── b (storage/posix) up, misses {nodes['mirror']['pending']}, ")


def test_status_names_silent_server_that_blocks_first_use(run: Runner, tmp_path: Path) -> None:
    """The server accepts the connection and never replies."""
    (tmp_path / "m.vol").write_text(
        "volume a\n  type storage/posix\n  option directory ${dir}/a\nend-volume\n"
        "volume far\n  type protocol/client\n  option remote-host 127.0.0.1\n  option remote-port ${port}\n"
        "  option remote-subvolume far\nend-volume\n"
        "volume mirror\n  type cluster/afr\n  subvolumes a far\nend-volume\n"
    )
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        given = ("--set", f"port={silent_server.getsockname()[1]}", "--wait", "0.3", "m.vol")
        found = health(run, *given)
        status, _, error = run("ls", *given)

    assert (status, found.verdict) == (1, "down")
    assert (found.tree.state, found.tree.children[1].state) == ("unknown", "unknown")
    assert findings(found) == [("offline", "mirror"), ("offline", "far")]
    assert "0.3 s" in error
    assert printed_commands(error) == commands(found) == ["volgraph serve SPEC"]


def test_status_lists_each_down_server_on_a_shared_host(run: Runner, tmp_path: Path) -> None:
    with socket.socket() as one, socket.socket() as two:  # reserves two ports without listening
        servers = {}
        for name, taken in (("one", one), ("two", two)):
            taken.bind(("127.0.0.1", 0))
            servers[name] = taken.getsockname()[1]
        clients = "".join(
            f"volume {name}\n  type protocol/client\n  option remote-host 127.0.0.1\n  option remote-port {port}\n"
            "  option remote-subvolume brick\nend-volume\n"
            for name, port in servers.items()
        )
        (tmp_path / "m.vol").write_text(
            f"{clients}volume mirror\n  type cluster/afr\n  subvolumes one two\nend-volume\n"
        )
        found = health(run)

    assert [each.node for each in found.findings] == ["mirror", *servers]
    for finding, port in zip(found.findings[1:], servers.values(), strict=True):
        assert f"127.0.0.1:{port}" in finding.message


def test_empty_replica_beside_populated_one_gets_accept_hint(run: Runner, tmp_path: Path) -> None:
    """The first listing records it."""
    (tmp_path / "a/photos").mkdir()
    found = health(run)

    assert findings(found) == [("empty", "mirror")]
    assert commands(found) == [f"volgraph accept --set dir={tmp_path} m.vol b"]
    assert printed_commands(run("heal", "--info", "m.vol")[1]) == commands(found)
    assert run("ls", "m.vol") == (0, "photos\n", "")
    assert run("heal", "--info", "m.vol")[1].splitlines()[-1] == "0 healed, 1 pending, 0 in conflict, 0 failed"
    assert run("heal", "m.vol")[0] == 0
    assert (tmp_path / "b/photos").is_dir()


@on_both_kinds
def test_rolled_back_replica_is_reported_with_accept_hint(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "new").write_text("last week")
    assert run("cp", "new", "m.vol:/f")[0] == 0
    subprocess.run(["cp", "-a", "b", "backup"], check=True)
    (tmp_path / "new").write_text("today")
    assert run("cp", "new", "m.vol:/f")[0] == 0
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "backup").rename(tmp_path / "b")
    found = health(run)

    assert findings(found) == [("rolled-back", "b")]
    assert commands(found) == [f"volgraph accept --set dir={tmp_path} m.vol b"]
    assert printed_commands(run("heal", "--info", "m.vol")[1]) == commands(found)
    assert run("cat", "m.vol:/f")[1] == "today"
    assert run("accept", "m.vol", "b")[0] == 0
    assert (tmp_path / "b/f").read_text() == "today"
    assert tree(run("status", "m.vol")[1])[0] == "mirror (cluster/afr) up, 0 to be healed"


@on_both_kinds
def test_empty_or_stale_mirror_gets_no_empty_replica_warning(run: Runner, tmp_path: Path) -> None:
    assert NEW in run("ls", "m.vol")[2]
    assert run("ls", "m.vol") == (0, "", "")
    (tmp_path / "b").rename(tmp_path / "away")
    run("mkdir", "m.vol:/d")
    (tmp_path / "away").rename(tmp_path / "b")
    status, out, error = run("heal", "--info", "m.vol")

    assert (status, error) == (1, "")
    assert out.splitlines()[-1] == "0 healed, 2 pending, 0 in conflict, 0 failed"


@pytest.mark.anyio
async def test_probe_reports_brick_flags_from_diagnose_and_lookup_xdata(anyio_backend: str) -> None:
    class Flagged(Memory, Diagnosable):
        def diagnose(self) -> list[Problem]:
            return [Problem(code, self.name, f"{self.name} is {code}") for code in (Code.SUSPECT, Code.FULL)]

    near, far = Flagged("near"), Memory("far")
    real = far.lookup

    def lookup(*args: Any) -> Any:
        reply = real(*args)
        reply.value.xdata = {SUSPECT_KEY: 1}
        return reply

    async with volgraph.open(blame_mirror("mirror", (near, far))) as vol:
        far.lookup = lookup  # type: ignore[method-assign, assignment]
        before = vol.status()
        probed = await vol.probe()

    assert [child.health for child in before.children] == [("suspect", "full"), ()]
    assert [child.health for child in probed.children] == [("suspect", "full"), ("suspect",)]
    assert before.children[0].latency is None
    assert all(child.latency is not None for child in probed.children)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_silent_brick_does_not_block_probe_of_others(anyio_backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("volgraph.graph.status.diagnosis.PROBE_SECONDS", 0.05)
    slow, quick = Memory("slow"), Memory("quick")

    async def never(*args: Any) -> None:
        await anyio.sleep_forever()

    async with volgraph.open(blame_mirror("mirror", (slow, quick))) as vol:
        slow.lookup = never  # type: ignore[method-assign, assignment]
        with anyio.fail_after(HANG_SECONDS):
            probed = await vol.probe()
        del slow.lookup

    assert [child.latency is None for child in probed.children] == [True, False]


def test_status_row_is_one_printable_line() -> None:
    node = NodeStatus("near", "storage/posix", "up", health=("suspect", "full"), latency=0.00123, size=2048, free=1024)
    down = NodeStatus("far", "protocol/client", "down", reason="host: \x1b[31mrefused\n")

    assert row_text(node) == "near (storage/posix) up, suspect, full, lookup 1.2 ms, 1.0 KiB of 2.0 KiB free"
    assert row_text(down) == "far (protocol/client) down: host: ?[31mrefused?"


def test_tiny_latency_is_shown_as_upper_bound() -> None:
    node = NodeStatus("near", "storage/posix", "up")
    rows = [row_text(attrs.evolve(node, latency=seconds)) for seconds in (0.0, 0.00004, 0.0001, 0.25)]

    assert [line.partition(" up, ")[2] for line in rows] == [
        "lookup <0.1 ms",
        "lookup <0.1 ms",
        "lookup 0.1 ms",
        "lookup 250.0 ms",
    ]


def test_sizes_are_formatted_in_binary_units() -> None:
    sizes = {0: "0 B", 1023: "1023 B", 1024: "1.0 KiB", 102_348: "99.9 KiB", 102_400: "100 KiB", 5 << 40: "5.0 TiB"}

    assert {size: human(size) for size in sizes} == sizes
    assert human(1 << 70) == "1048576 PiB"


# --- df --------------------------------------------------------------------------------------------------------------


@on_recommended
def test_df_reports_free_space_as_text_and_json(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "small.vol").write_text("volume m\n  type storage/memory\n  option size-limit 64MB\nend-volume\n")
    status, out, error = run("df", "m.vol", "small.vol:/")
    _, as_json, _ = run("df", "--format", "json", "m.vol", "small.vol")
    posix, memory = json.loads(as_json)
    space = os.statvfs(tmp_path)

    assert status == 0
    assert NEW in error
    lines = [line.split() for line in out.splitlines()]
    assert lines[0] == ["VOLUME", "SIZE", "USED", "FREE", "USED", "%"]
    assert [line[0] for line in lines[1:]] == ["m.vol:/", "small.vol:/"]
    assert lines[2][1:3] == ["64.0", "MiB"]
    assert posix["size"] == space.f_blocks * space.f_frsize
    assert (memory["size"], memory["volume"]) == (64 << 20, "small.vol:/")
    assert memory["used"] + memory["free"] == memory["size"]


# --- tree ------------------------------------------------------------------------------------------------------------


@on_recommended
def test_tree_draws_names_in_order_with_links_and_counts(run: Runner, tmp_path: Path) -> None:
    run("mkdir", "-p", "m.vol:/b/deep/er", "m.vol:/a")
    (tmp_path / "f").write_text("x")
    os.symlink("../f", tmp_path / "link")
    for place in ("m.vol:/b/deep/f", "m.vol:/c"):
        run("cp", "f", place)
    (tmp_path / "t").mkdir()
    os.rename(tmp_path / "link", tmp_path / "t/link")
    run("cp", "-r", "t", "m.vol:/b")

    assert run("tree", "m.vol") == (
        0,
        "m.vol:/\n"
        "├── a\n"
        "├── b\n"
        "│   ├── deep\n"
        "│   │   ├── er\n"
        "│   │   └── f\n"
        "│   └── t\n"
        "│       └── link -> ../f\n"
        "└── c\n"
        "\n"
        "5 directories, 3 others\n",
        "",
    )
    assert run("tree", "m.vol:/b/deep")[1].splitlines()[-1] == "1 directory, 1 other"
    assert run("tree", "m.vol:/c") == (1, "", "volgraph: m.vol:/c: Not a directory\n")


@pytest.mark.anyio
async def test_probe_reports_suspect_posix_brick(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "brick").mkdir()
    top = Posix("p", directory=str(tmp_path / "brick"))
    async with volgraph.open(top) as vol:
        assert isinstance(vol, Volume)
        top.suspect = True
        assert (await vol.probe()).health == ("suspect",)


# --- status --check and --watch ---------------------------------------------------------------------------------------


@on_recommended
def test_status_check_is_silent_unless_unhealthy(run: Runner, tmp_path: Path) -> None:
    run("mkdir", "m.vol:/d")
    healthy = run("status", "--check", "m.vol")
    (tmp_path / "b").rename(tmp_path / "away")
    status, out, error = run("status", "--check", "m.vol")

    assert healthy == (0, "", "")
    assert (status, error) == (1, "")
    assert out == f"m.vol: {health(run).sentence}\n"
    assert run("status", "m.vol")[0] == 0
    assert run("status", "--check", "--format", "json", "m.vol")[0] == 2


def test_may_be_newer_warning_stops_after_degraded_write(
    run: Runner, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise every command would repeat the warning for a dead disk."""
    run("mkdir", "m.vol:/d")
    (tmp_path / "b").rename(tmp_path / "dead")
    for expected in ([("offline", "b"), ("may-be-newer", "b")], [("offline", "b")]):
        caplog.clear()
        run("ls", "m.vol")
        assert findings(health(run)) == expected
        assert len([line for line in caplog.messages[0].splitlines() if not line.startswith("hint: ")]) == len(expected)
        run("mkdir", "-p", "m.vol:/d/e")


def test_empty_replica_warns_that_offline_peer_may_have_files(
    run: Runner, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "a/beach.jpg").write_text("beach")
    assert run("df", "m.vol")[0] == 0  # initializes the mirror, without listing it
    assert findings(health(run)) == [("empty", "mirror")]
    (tmp_path / "a").rename(tmp_path / "away")

    alone = health(run)
    assert findings(alone) == [("offline", "a"), ("may-have-files", "a")]
    assert run("heal", "m.vol")[0] == 1
    run("cat", "m.vol:/beach.jpg")
    assert alone.findings[1].message in caplog.text


@pytest.mark.parametrize("kind", ["cluster/afr", "cluster/replicate"])
def test_replica_omitted_from_spec_degrades_mirror_until_forgotten(
    run: Runner, tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    """The omitted replica may be newer, so every command warns."""
    run("mkdir", "m.vol:/d")
    text = (tmp_path / "m.vol").read_text()
    (tmp_path / "alone.vol").write_text(text.replace("subvolumes a b", "subvolumes b").replace("cluster/afr", kind))

    found = health(run, "alone.vol")
    assert (found.verdict, findings(found)) == ("degraded", [("left-out", "a")])
    caplog.clear()
    run("ls", "alone.vol")
    assert printed_commands(caplog.text) == [f"volgraph forget --set dir={tmp_path} alone.vol a"]
    run(*commands(found)[0].split()[1:])
    assert health(run, "alone.vol").verdict == "healthy"


def test_mirror_built_in_python_warns_about_omitted_replica(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name in "abc":
        (tmp_path / name).mkdir()
    for names in ("abc", "ab"):
        with volgraph.open_sync(disk_mirror(*(tmp_path / name for name in names))) as vol:
            write_in_place(vol, "/f", names.encode())

    assert printed_commands(caplog.text) == ["volgraph forget SPEC c"]


@pytest.mark.parametrize("kind", ["cluster/afr", "cluster/replicate"])
def test_first_use_notice_appears_for_afr_and_replicate_types(run: Runner, tmp_path: Path, kind: str) -> None:
    """The empty directories may be the mount points of unmounted disks."""
    (tmp_path / "m.vol").write_text((tmp_path / "m.vol").read_text().replace("cluster/afr", kind))

    assert NEW in run("ls", "m.vol")[2]


def test_each_unmounted_disk_gets_its_own_mount_command(
    run: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the usual state after a reboot."""
    (tmp_path / "fstab").write_text("".join(f"LABEL={name} {tmp_path / name} ext4 noauto 0 0\n" for name in "ab"))
    monkeypatch.setattr("volgraph.translators.common.mountpoints.FSTAB", str(tmp_path / "fstab"))

    assert printed_commands(run("status", "m.vol")[1]) == [f"mount {tmp_path}/a", f"mount {tmp_path}/b"]


@on_recommended
def test_status_row_marks_only_the_quarantined_replica(run: Runner, tmp_path: Path) -> None:
    run("mkdir", "m.vol:/d")
    (tmp_path / "b").rename(tmp_path / "old")
    (tmp_path / "b").mkdir()
    (tmp_path / ".m.vol.bricks").unlink()  # so that b is online

    assert ["quarantined" in row for row in tree(run("status", "m.vol")[1])] == [False, False, True, False]


@on_recommended
def test_refused_forget_has_hint_and_no_errno_text(run: Runner) -> None:
    run("mkdir", "m.vol:/d")
    status, _, error = run("forget", "m.vol", "b")

    assert status == 1
    assert error.splitlines()[1].startswith("hint: ")
    assert os.strerror(errno.EBUSY) not in error


@on_recommended
def test_status_hint_runs_verbatim_in_a_shell(run: Runner, tmp_path: Path) -> None:
    """The spec's directory has a space and a quote in its name."""
    odd = tmp_path / "it's odd"
    odd.mkdir()
    (odd / "m.vol").write_text((tmp_path / "m.vol").read_text())
    run("mkdir", "m.vol:/d")
    (tmp_path / "b").rename(tmp_path / "away")
    run("mkdir", "m.vol:/e")
    (tmp_path / "away").rename(tmp_path / "b")
    _, out, _ = run("status", f"{odd}/m.vol")
    (line,) = printed_commands(out)
    run_printed(line)

    assert (tmp_path / "b/e").is_dir()
    healed = run("status", "m.vol")[1]
    assert healed.startswith("healthy\n")
    assert re.search(r"last heal: \d\d:\d\d; last comparison of all files: never$", healed)


def test_watch_reports_outage_once_although_its_reason_changes(
    run: Runner, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first poll may see the replica fail. The next finds it missing, and may report that it could be newer."""
    a, spec = NodeStatus("a", "storage/posix", "up"), SpecWords("m.vol", ())
    gone = NodeStatus("b", "storage/posix", "down", reason="it has just gone", away_since=0.0)
    missing = attrs.evolve(gone, reason="there is none", away_since=None, may_be_newer=True)
    polls = [
        judge(NodeStatus("m", "cluster/afr", "up", is_mirror=True, children=(a, b)), spec)
        for b in (gone, missing, attrs.evolve(a, name="b"))
    ]
    monkeypatch.setattr("volgraph.cli.status._health", AsyncMock(side_effect=[*polls, KeyboardInterrupt]))
    monkeypatch.setattr("volgraph.cli.status.WATCH_SECONDS", 0)

    _, out, _ = run("status", "--watch", "m.vol")

    assert [line.split(" ", 2)[2] for line in out.splitlines()] == [polls[0].sentence, "healthy"]


@on_recommended
def test_watch_prints_each_change_once(run: Runner, tmp_path: Path) -> None:
    run("mkdir", "m.vol:/d")
    script = "import volgraph.cli.status as s, volgraph.cli.main as c; s.WATCH_SECONDS = 0.3; c.main()"
    words = [sys.executable, "-c", script, "status", "--watch", "--set", f"dir={tmp_path}", "m.vol"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as watching:
        assert watching.stdout is not None
        first = watching.stdout.readline()
        (tmp_path / "b").rename(tmp_path / "away")
        second = watching.stdout.readline()
        (tmp_path / "away").rename(tmp_path / "b")
        third = watching.stdout.readline()
        watching.terminate()
        assert watching.stdout.read() == ""

    assert [line.split()[2] for line in (first, second, third)] == ["healthy", "degraded:", "healthy"]


# --- the summary, colour and the list of mounts -----------------------------------------------------------------------


def test_down_volume_has_unknown_heal_history_and_replica_count(run: Runner, tmp_path: Path) -> None:
    assert run("scrub", "m.vol")[0] == 0
    for name in "ab":
        (tmp_path / name).rename(tmp_path / f"gone-{name}")

    assert "never" not in run("status", "m.vol")[1].split("\n\n")[-1]
    assert health(run).replicas == (None, 2)


def test_good_replicas_are_counted_through_servers_and_pools() -> None:
    def brick(name: str, state: str = "up", **fields: Any) -> NodeStatus:
        return NodeStatus(name, "storage/posix", state, **fields)

    def mirror(name: str, *children: NodeStatus) -> NodeStatus:
        return NodeStatus(name, "cluster/afr", "up", is_mirror=True, children=children)

    def count(tree: NodeStatus) -> tuple[int | None, int]:
        return judge(tree, SpecWords("m.vol")).replicas

    whole, degraded = mirror("whole", brick("a"), brick("b")), mirror("degraded", brick("c"), brick("d", "down"))
    assert count(mirror("top", brick("east", behind=whole), brick("west", behind=degraded))) == (3, 4)
    assert count(mirror("top", brick("east", behind=whole, misses=1), degraded)) == (1, 4)
    assert count(NodeStatus("pool", "cluster/unify", "up", is_pool=True, children=(whole, degraded))) == (1, 2)


@pytest.mark.parametrize(
    ("is_terminal", "no_color", "coloured"), [(True, "", True), (True, "1", False), (False, "", False)]
)
def test_colour_is_only_for_terminals(
    run: Runner, monkeypatch: pytest.MonkeyPatch, is_terminal: bool, no_color: str, coloured: bool
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", no_color)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)

    assert run("status", "m.vol")[1].splitlines()[0] == ("\x1b[32mhealthy\x1b[0m" if coloured else "healthy")


def test_status_without_spec_lists_mounted_volumes(run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    healthy = health(run)
    points = [MountPoint("0:1", "/", "ext4", "/dev/sda")]

    async def ask(directory: str) -> Health:
        if code := {"/other": errno.EACCES, "/killed": errno.ENOTCONN}.get(directory):
            raise OSError(code, os.strerror(code))
        return healthy

    def mount(directory: str) -> None:
        points.append(MountPoint("0:2", directory, TYPE, "/m.vol"))

    monkeypatch.setattr("volgraph.cli.status.mount_points", lambda: points)
    monkeypatch.setattr("volgraph.cli.status.ask", ask)
    assert run("status", "--format", "json")[:2] == (0, "[]\n")
    mount("/good")
    mount("/other")
    assert run("status")[1].splitlines()[0] == "/good (/m.vol): healthy"
    assert run("status", "--check")[:2] == (0, "")
    mount("/killed")
    status, out, _ = run("status", "--format", "json")
    assert (status, [each["verdict"] for each in json.loads(out)]) == (1, ["healthy", "unknown", "down"])
    assert [line.split()[0] for line in run("status", "--check")[1].splitlines()] == ["/killed"]
    assert run("status", "--watch")[0] == 2
