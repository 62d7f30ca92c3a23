"""Volumes of a GlusterFS cluster, opened by name alongside a real mount.

glusterd writes the specs, and starts the bricks and the self-heal daemon.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import command
from tests.support.docs import FENCE, section
from tests.support.gluster.cluster_volumes import brick_differences, mirrored_with_a_directory, mounted
from tests.support.gluster.glusterd import Cluster, Volume
from tests.support.gluster.trees import fill_shallow, in_child, local_snapshot
from tests.support.gluster.volfiles import replicate_volfile
from tests.support.waiting import wait_until
from volgraph.cli.main import main
from volgraph.graph import ROOT_GFID, Gfid
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.blame.heal.daemon import HealDaemon
from volgraph.volspec import parse

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.fixture(scope="module")
def photos(cluster: Cluster) -> Volume:
    return cluster.volume("photos", "replica", "3", bricks=3)


def test_volgraph_and_glusterfs_share_files_on_replicated_volume(photos: Volume, tmp_path: Path) -> None:
    (plain := tmp_path / "plain").mkdir()
    in_child(fill_shallow, plain)
    expected = local_snapshot(plain)
    with mounted(photos) as mount, volgraph.open_sync(photos.url) as vol:
        vol.copy_in(plain, "/ours")
        assert in_child(local_snapshot, mount.path / "ours") == expected

        (mount.path / "theirs").mkdir()
        in_child(fill_shallow, mount.path / "theirs")
        vol.copy_out("/theirs", tmp_path / "copy")
        assert local_snapshot(tmp_path / "copy") == expected
        assert sorted(vol.listdir("/")) == sorted(os.listdir(mount.path)) == ["ours", "theirs"]


def test_replicated_volume_is_neither_strict_nor_guarded(photos: Volume) -> None:
    with volgraph.open_sync(photos.url) as vol:
        (afr,) = vol.graph.find(Afr)
        assert (afr.is_strict, afr.mode.is_guarded, afr.mode.strict_reads) == (False, False, False)
        assert "weaker-rules" not in {finding.code for finding in vol.health().findings}


OVERWRITES: dict[str, Callable[[volgraph.VolumeSync, str], object]] = {
    "as many bytes": lambda vol, path: _write(vol, path, b"NEW!"),
    "more bytes": lambda vol, path: _write(vol, path, b"longer than before"),
    "emptied": lambda vol, path: vol.truncate(path, 0),
}


def _write(vol: volgraph.VolumeSync, path: str, data: bytes) -> None:
    with vol.open(path, "r+") as file:
        file.write(data)


def test_glusterfs_mount_sees_overwrites_by_volgraph(photos: Volume) -> None:
    """The mount validates cached small files by their times, so it would miss a change that updates none."""
    with mounted(photos, "contents") as mount, volgraph.open_sync(photos.url) as vol:
        for name, overwrite in OVERWRITES.items():
            file = mount.path / name
            file.write_bytes(b"old.")
            assert file.read_bytes() == b"old."
            before = file.stat()
            overwrite(vol, f"/{name}")
            wait_until(lambda file=file: file.read_bytes() != b"old.", f"the mount shows it: {name}")  # type: ignore[misc]

            after = file.stat()
            assert file.read_bytes() == vol.read_bytes(f"/{name}")
            assert after.st_mtime_ns == after.st_ctime_ns == vol.stat(f"/{name}").st_mtime_ns > before.st_mtime_ns
            file.write_bytes(b"back")
            assert vol.read_bytes(f"/{name}") == b"back"


def test_rename_onto_itself_keeps_gfid_handle(photos: Volume) -> None:
    """The kernel never sends such a rename. A GlusterFS brick that receives one drops the file's handle."""
    with volgraph.open_sync(photos.url) as vol:
        vol.write_bytes("/same", b"text")
        vol.rename("/same", "/same")
        assert [(brick / "same").stat().st_nlink for brick in photos.bricks] == [2, 2, 2]


@pytest.mark.parametrize("healer", ["volgraph", nightly("glustershd")])
def test_brick_killed_during_writes_is_healed_by_either_healer(cluster: Cluster, healer: str) -> None:
    volume = cluster.volume(
        f"by-{healer}", "replica", "3", bricks=3, cluster_self_heal_daemon="on" if healer == "glustershd" else "off"
    )
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("/d")
        for number in range(30):
            vol.write_bytes(f"/d/{number}", b"first")
            if number == 15:
                volume.kill_brick(1)
        for number in range(10):
            write_in_place(vol, f"/d/{number}", b"changed")
        vol.rename("/d/10", "/d/moved")
        vol.unlink("/d/11")
        vol.symlink("12", "/d/link")
        vol.makedirs("/d/e/f")
        vol.chmod("/d/12", 0o600)
    with mounted(volume) as mount:
        assert (mount.path / "d/3").read_text() == "changed"
        (mount.path / "d/by the mount").write_text("x")
    with volgraph.open_sync(volume.url) as vol:  # must open although the second brick is offline
        expected = sorted(vol.listdir("/d"))
        assert len(expected) == 32

    volume.start()

    if healer == "volgraph":
        assert main(["heal", volume.url]) == 0
    wait_until(lambda: not brick_differences(volume.bricks), f"{healer} heals")
    assert sorted(os.listdir(volume.bricks[1] / "d")) == expected
    with volgraph.open_sync(volume.url) as vol:
        assert vol.read_bytes("/d/3") == b"changed"


def test_heal_picks_up_files_blamed_after_it_started(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """glustershd creates empty files, blames them, and may leave them for its next crawl.

    To imitate that, the heal's initial candidates are reduced to the directory.
    """
    volume = cluster.volume("marked-later", "replica", "3", bricks=3, cluster_self_heal_daemon="off")
    with volgraph.open_sync(volume.url) as vol:
        vol.write_bytes("/f", b"old")
        volume.kill_brick(1)
        write_in_place(vol, "/f", b"new")
    volume.start()

    async def only_the_root(*_: object) -> set[Gfid]:
        return {ROOT_GFID}

    monkeypatch.setattr(HealDaemon, "candidates", only_the_root)
    with volgraph.open_sync(volume.url) as vol:
        afr = vol.graph.find(Afr)[0]
        wait_until(lambda: len(afr.replicas.up) == 3, "the brick is back")
        vol.heal()
    assert (volume.bricks[1] / "f").read_bytes() == b"new"


@pytest.mark.nightly
def test_volume_stays_usable_after_glusterd_replaces_brick(cluster: Cluster) -> None:
    volume = cluster.volume("replaced", "replica", "3", bricks=3)
    with volgraph.open_sync(volume.url) as vol:
        for number in range(20):
            vol.write_bytes(f"/{number}", b"text")
    old, new = volume.bricks[1], volume.bricks[1].with_name("another-disk")
    cluster.gluster(
        "volume", "replace-brick", volume.name, f"{cluster.host}:{old}", f"{cluster.host}:{new}", "commit", "force"
    )
    volume.bricks[1] = new

    with volgraph.open_sync(volume.url) as vol:
        assert len(vol.listdir("/")) == 20
        vol.unlink("/0")
        vol.write_bytes("/while it is filled", b"x")
        assert {vol.read_bytes(f"/{number}") for number in range(1, 20)} == {b"text"}
        wait_until(lambda: not brick_differences(volume.bricks), "the new brick is filled")


@pytest.mark.parametrize(("quorum_type", "lost"), [("auto", 1), nightly("none", 0)])
def test_pair_needs_both_bricks_until_the_volume_sets_a_quorum_type(
    cluster: Cluster, quorum_type: str, lost: int
) -> None:
    volume = cluster.volume(f"pair-{quorum_type}", "replica", "2", bricks=2)
    with volgraph.open_sync(volume.url) as vol:
        vol.write_bytes("/f", b"old")
    volume.kill_brick(lost)

    refused = command("rm", "--wait", "1", f"{volume.url}:/f")
    assert refused.returncode == 1
    assert "cluster.quorum-type" in refused.stderr
    assert "convert" not in refused.stderr

    volume.set(cluster_quorum_type=quorum_type)
    with volgraph.open_sync(volume.url) as vol:
        assert vol.read_bytes("/f") == b"old"
        write_in_place(vol, "/f", b"new")
    volume.start()
    with mounted(volume) as mount:
        assert (mount.path / "f").read_bytes() == b"new"


def test_running_client_uses_newly_added_brick(cluster: Cluster) -> None:
    volume = cluster.volume("growing", "replica", "2", bricks=2)
    new = volume.bricks[0].with_name("third")
    with volgraph.open_sync(volume.url) as vol:
        vol.write_bytes("/before", b"text")
        with vol.open("/open", "w") as file, file.lock():
            file.write(b"first ")
            cluster.gluster("volume", "add-brick", volume.name, "replica", "3", f"{cluster.host}:{new}", "force")
            wait_until(lambda: "growing-client-2" in str(vol.status()), "glusterd has announced the new brick")
            vol.write_bytes("/after", b"text")
            file.write(b"second")
        assert (new / "after").read_text() == "text"
        assert vol.read_bytes("/open") == b"first second"
    assert main(["heal", volume.url]) == 0  # what either healer had begun
    filled = {"before": "text", "after": "text", "open": "first second"}
    wait_until(lambda: {name: (new / name).read_text() for name in filled} == filled, "the new brick is filled")


SECTION = section("guide/glusterfs.md", "Open an existing volume")


@pytest.mark.nightly
def test_glusterfs_guide_examples_print_documented_output(cluster: Cluster, tmp_path: Path) -> None:
    volume = cluster.volume("album", "replica", "3", bricks=3)
    (tmp_path / "beach.jpg").write_text("sand")
    shell, program, printed = re.findall(r"^```\w+\n(.*?)^```$", SECTION, re.MULTILINE | re.DOTALL)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(*command: str) -> str:
        argv = [word.replace("gluster://server/photos", volume.url) for word in command]
        done = subprocess.run(argv, cwd=tmp_path, env={**os.environ, "PATH": path}, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert "beach.jpg\n" in run("sh", "-e", "-c", shell)
    assert (tmp_path / "copy/beach.jpg").read_text() == "sand"
    assert run(sys.executable, "-c", program) == printed

    (disable,) = re.findall(r"^gluster (volume heal .*)$", section("guide/blame-rules.md", "GlusterFS"), re.MULTILINE)
    cluster.gluster(*disable.replace("photos", volume.name).split())
    assert "granular-entry-heal disable" in volume.volfile


OWN_SPEC = section("reference/glusterfs.md", "Use a volume in your own spec")


@pytest.mark.nightly
def test_guide_example_wraps_cluster_volume_in_own_spec(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    volume = cluster.volume("own", bricks=2)
    with volgraph.open_sync(volume.url) as vol:
        vol.write_bytes("/f", b"text")
    [script] = re.findall(r"^```sh\n(.*?)^```$", OWN_SPEC, re.MULTILINE | re.DOTALL)
    script = script.replace("gluster://server/photos", volume.url).replace("photos-watched", "own-watched")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    done = subprocess.run(
        ["sh", "-e", "-c", script], cwd=tmp_path, env={**os.environ, "PATH": path}, capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (0, "f\n"), done.stderr
    assert "this spec contains a password" in done.stderr
    assert (tmp_path / "album.vol").stat().st_mode & 0o077 == 0
    assert main(["rm", f"{tmp_path}/album.vol:/f"]) == 1
    assert "Read-only file system" in capsys.readouterr().err


@pytest.mark.nightly
def test_documented_tls_setup_works_on_cluster_volume(cluster: Cluster, tmp_path: Path) -> None:
    volume = cluster.volume("secret", bricks=1)
    [(_, make)] = FENCE.findall(section("reference/translators/protocol-server.md", "Certificates of your own"))
    make = make.replace("DNS:$name", f"IP:{cluster.host}")
    subprocess.run(["sh", "-e", "-c", make], cwd=tmp_path, capture_output=True, check=True)
    at_server = {"own_cert": "srv1/glusterfs.pem", "private_key": "srv1/glusterfs.key", "ca_list": "srv1/glusterfs.ca"}
    volume.set(**{f"ssl_{option}": str(tmp_path / file) for option, file in at_server.items()})

    [(_, switch)] = FENCE.findall(section("reference/glusterfs.md", "Connect with TLS"))
    for line in switch.replace("photos", volume.name).splitlines():
        cluster.gluster(*line.split()[1:])

    laptop_spec = volume.volfile.replace("/srv1/", "/laptop/")
    with volgraph.open_sync(volume.url) as vol, volgraph.open_sync(laptop_spec) as laptop, mounted(volume) as mount:
        vol.write_bytes("/f", b"text")
        assert laptop.read_bytes("/f") == (mount.path / "f").read_bytes() == b"text"
    volume.set(auth_ssl_allow="srv1")
    with (
        pytest.raises(OSError, match=r"gluster volume set secret auth.ssl-allow LIST"),
        volgraph.open_sync(laptop_spec),
    ):
        pass


# --- which volumes open ----------------------------------------------------------------------------------------------

COMMON_OPTIONS = {
    "cluster_quorum_type": "auto",
    "cluster_favorite_child_policy": "mtime",
    "cluster_data_self_heal_algorithm": "full",
    "cluster_choose_local": "off",
    "cluster_read_hash_mode": "3",
    "cluster_lookup_optimize": "off",
    "cluster_locking_scheme": "granular",
    "cluster_self_heal_window_size": "16",
    "cluster_use_compound_fops": "on",
    "cluster_halo_enabled": "on",
    "network_ping_timeout": "20",
    "network_remote_dio": "enable",
    "client_event_threads": "4",
    "performance_client_io_threads": "on",
    "performance_readdir_ahead": "on",
    "performance_parallel_readdir": "on",
    "performance_read_ahead": "on",
    "performance_io_cache": "on",
    "performance_nl_cache": "on",
    "performance_cache_size": "256MB",
    "performance_md_cache_timeout": "600",
    "performance_strict_o_direct": "on",
    "features_cache_invalidation": "on",
    "features_uss": "enable",
    "diagnostics_latency_measurement": "on",
    "server_manage_gids": "on",
}


@pytest.mark.nightly
def test_volume_with_common_tuning_options_opens(cluster: Cluster) -> None:
    volume = cluster.volume("tuned", "replica", "2", bricks=2, **COMMON_OPTIONS)
    with mounted(volume) as mount, volgraph.open_sync(volume.url) as vol:
        vol.write_bytes("/f", b"text")
        assert (mount.path / "f").read_bytes() == b"text"
        assert vol.listdir("/") == ["f"]


MAY_DIFFER = {"strict-locks"}
"""Tests of locks need volgraph's own default."""


def test_handwritten_volfiles_include_every_glusterd_option(photos: Volume) -> None:
    """Otherwise tests without glusterd would pass with a client that refuses an option of every real volume."""
    ours = parse(replicate_volfile([(1, str(brick)) for brick in photos.bricks])).volumes.values()
    for type in ("cluster/replicate", "protocol/client"):
        written = {key for volume in ours if volume.type.text == type for key in volume.option_map}
        theirs = [volume for volume in parse(photos.volfile).volumes.values() if volume.type.text == type]
        assert len(theirs) == (1 if type == "cluster/replicate" else 3)
        assert {key for volume in theirs for key in volume.option_map} - MAY_DIFFER <= written


GROUPS = Path("/var/lib/glusterd/groups")
"""Sets of options that GlusterFS comes with, such as `virt` for images of virtual machines."""
SWITCHES = {
    *("performance_quick_read", "performance_io_cache", "performance_nl_cache", "performance_open_behind"),
    *("performance_stat_prefetch", "performance_read_ahead", "performance_readdir_ahead", "performance_write_behind"),
    *("performance_client_io_threads", "performance_parallel_readdir", "performance_cache_invalidation"),
    *("features_uss", "features_shard", "features_ctime", "features_cache_invalidation"),
    *("features_selinux", "network_tcp_window_size", "ctime_noatime"),
}


def options_of_groups() -> dict[str, dict[str, str]]:
    """Return the options of each group, by its name."""
    files = sorted(GROUPS.glob("*")) if GROUPS.is_dir() else []
    lines = {file.name: [line.partition("=") for line in file.read_text().split()] for file in files}
    groups = {name: {key.replace(".", "_", 1): value for key, _, value in pairs} for name, pairs in lines.items()}
    switched = {word: dict.fromkeys(sorted(SWITCHES), word) for word in ("on", "off")}
    for options in switched.values():
        options["network_tcp_window_size"] = "1048576"
    return {**groups, **switched}


@pytest.mark.nightly
def test_volume_opens_with_every_glusterd_option_group(photos: Volume) -> None:
    """The groups are applied in turn, while one client stays open throughout."""
    gluster = photos.cluster.gluster
    with volgraph.open_sync(photos.url) as before:
        for name, options in options_of_groups().items():
            photos.set(**options)
            with volgraph.open_sync(photos.url) as vol:
                vol.write_bytes(f"/{name}", name.encode())
                assert before.read_bytes(f"/{name}") == name.encode()
                vol.unlink(f"/{name}")
            gluster("volume", "reset", photos.name, "force")
        gluster("volume", "quota", photos.name, "enable")
        with volgraph.open_sync(photos.url) as vol:
            vol.write_bytes("/quota", b"x")
            write_in_place(before, "/quota", b"yy")
            assert vol.read_bytes("/quota") == b"yy"
        gluster("volume", "quota", photos.name, "disable")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "options", "why"),
    [
        (("disperse", "3", "redundancy", "1"), {}, "each brick holds a part of each file"),
        (("replica", "3"), {"client_ssl": "on"}, "/etc/ssl/glusterfs.ca"),
    ],
)
def test_unsupported_volume_is_refused_with_reason(
    cluster: Cluster, kind: tuple[str, ...], options: dict[str, str], why: str, capsys: pytest.CaptureFixture[str]
) -> None:
    volume = cluster.volume("no", *kind, bricks=3, start=False)
    try:
        if options:
            volume.set(**options)
        assert main(["ls", volume.url]) == 1
        stderr = capsys.readouterr().err
        assert why in stderr
        assert "leave" not in stderr
    finally:
        cluster.gluster("volume", "delete", volume.name)


def test_status_of_real_bricks_is_healthy(photos: Volume) -> None:
    assert main(["status", photos.url]) == 0


def test_active_glusterfs_writer_does_not_degrade_health(photos: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """Heals are off, as in `volgraph status`. On a busy machine the startup heal would wait for the file."""
    monkeypatch.setattr(HealDaemon, "wake", lambda self: None)
    with mounted(photos) as mount, volgraph.open_sync(photos.url) as vol:
        writes = ["dd", f"of={mount.path}/being-written", "bs=1", "status=none"]
        with subprocess.Popen(writes, stdin=subprocess.PIPE, bufsize=0) as writer:

            def is_dirty() -> bool:
                writer.stdin.write(b"x")
                with suppress(OSError):
                    return any(os.getxattr(photos.bricks[0] / "being-written", "trusted.afr.dirty"))
                return False

            for _ in range(3):
                wait_until(is_dirty, "the mount has marked the file")
                assert vol.health().verdict == "healthy"
        assert writer.returncode == 0


def test_cluster_connection_errors_include_hints(
    cluster: Cluster, photos: Volume, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.volume("stopped", "replica", "3", bricks=3, start=False)

    assert main(["ls", f"gluster://{cluster.host}/photoz:/"]) == 1
    assert "has no volume photoz" in (stderr := capsys.readouterr().err)
    assert photos.name in stderr
    assert main(["ls", f"gluster://{cluster.host}/stopped:/"]) == 1
    assert "run: gluster volume start stopped force\n" in capsys.readouterr().err
    photos.set(server_allow_insecure="off")
    try:
        assert main(["ls", f"{photos.url}:/"]) == 1
        assert capsys.readouterr().err.count("gluster volume set photos server.allow-insecure on") == 1
    finally:
        photos.set(server_allow_insecure="on")


def test_cluster_and_local_mirror_has_no_false_checksum_conflicts(cluster: Cluster, tmp_path: Path) -> None:
    """glusterd configures SHA-256 checksums, while a local brick uses MD5."""
    volume = cluster.volume("checksums", "replica", "3", bricks=3)
    mirrored_with_a_directory(volume, tmp_path)
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("/from before")
        vol.write_bytes("/from before/file", b"old" * 100_000)
    assert main(["accept", f"{tmp_path}/both.vol", "local"]) == 0
    with volgraph.open_sync(f"{tmp_path}/both.vol") as vol:
        vol.write_bytes("/new", b"new" * 100_000)
        report = vol.heal(verify=True)

        assert report.clean, report
    assert (tmp_path / "local/new").read_bytes() == b"new" * 100_000
    assert (tmp_path / "local/from before/file").read_bytes() == b"old" * 100_000


def test_local_replica_is_healed_from_single_brick_volume(cluster: Cluster, tmp_path: Path) -> None:
    """The brick's index does not list the pending counters of a mirror above it."""
    spec = mirrored_with_a_directory(cluster.volume("single", bricks=1), tmp_path)
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/changed", b"old")
        vol.write_bytes("/removed", b"old")
    (tmp_path / "local").rename(tmp_path / "away")
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/changed", b"new")
        vol.unlink("/removed")
    (tmp_path / "away").rename(tmp_path / "local")

    assert main(["heal", spec]) == 0
    assert (tmp_path / "local/changed").read_bytes() == b"new"
    assert not (tmp_path / "local/removed").exists()


def test_pending_heals_survive_cluster_migration_to_another_brick(cluster: Cluster, tmp_path: Path) -> None:
    """GlusterFS migrates neither a file's `trusted.afr.*` nor any xattr of a directory."""
    volume = cluster.volume("moving", bricks=1)
    spec = mirrored_with_a_directory(volume, tmp_path)
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/changed", b"old")
    (tmp_path / "local").rename(tmp_path / "away")
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/changed", b"new")
        vol.write_bytes("/made", b"new")
    (tmp_path / "away").rename(tmp_path / "local")
    old, new = (
        f"{cluster.host}:{directory}" for directory in (volume.bricks[0], volume.bricks[0].with_name("moving1"))
    )
    cluster.gluster("volume", "add-brick", "moving", new, "force")
    cluster.gluster("volume", "remove-brick", "moving", old, "start")
    wait_until(lambda: "completed" in cluster.gluster("volume", "remove-brick", "moving", old, "status"), "moved")
    cluster.gluster("volume", "remove-brick", "moving", old, "commit")

    assert main(["heal", spec]) == 0
    assert [(tmp_path / "local" / name).read_bytes() for name in ("changed", "made")] == [b"new", b"new"]
