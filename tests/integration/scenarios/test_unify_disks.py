"""A pool on real directories, of which one is offline, unmounted, or has existing files."""

import errno
import os
import re
import subprocess
from functools import partial
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.commands import Run, command
from tests.support.rules import blame_mirror
from volgraph.admin import admin_of
from volgraph.cli.main import main
from volgraph.translators import Posix, Unify


def pool_on(root: Path, **options) -> Unify:
    a, b, names = (Posix(name, directory=str(root / name)) for name in ("a", "b", "names"))
    return Unify("all", [a, b], namespace=names, **options)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Ten files on two disks."""
    for name in ("a", "b", "names"):
        (tmp_path / name).mkdir()
    with volgraph.open_sync(pool_on(tmp_path, scheduler="rr")) as volume:  # a random scheduler could leave a disk empty
        for number in range(10):
            volume.write_bytes(f"/{number}", b"%d" % number)
    return tmp_path


def on_b(root: Path) -> list[str]:
    return sorted(path.name for path in (root / "b").iterdir() if not path.name.startswith("."))


def test_entry_changes_are_replayed_when_pool_disk_returns(root: Path) -> None:
    removed, renamed = on_b(root)[:2]
    (root / "b").rename(root / "away")
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.unlink(f"/{removed}")
        volume.rename(f"/{renamed}", "/new")
        assert len(volume.listdir("/")) == 9
        with pytest.raises(OSError, match="b") as caught:
            volume.read_bytes("/new")
        assert caught.value.errno == errno.ENOTCONN
    (root / "away").rename(root / "b")
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.heal()
        assert volume.read_bytes("/new") == renamed.encode()
    assert "new" in on_b(root)
    assert not {removed, renamed} & {*on_b(root)}


def test_empty_mount_point_gets_no_file(root: Path) -> None:
    (root / "b").rename(root / "away")
    (root / "b").mkdir()
    with volgraph.open_sync(pool_on(root)) as volume:
        for number in range(20):
            volume.write_bytes(f"/more-{number}", b"more")
        volume.mkdir("/d")
        assert len(volume.listdir("/")) == 31
    assert on_b(root) == []


@pytest.mark.parametrize("first", ["read", "listing", "heal"])
@pytest.mark.parametrize("backup", [False, True], ids=["by a rename over it", "with a backup"])
def test_file_replaced_on_its_disk_is_adopted(root: Path, backup: bool, first: str) -> None:
    name = on_b(root)[0]
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.read_bytes(name)
        if backup:
            (root / "b" / name).rename(root / "b" / f"{name}~")
        (root / "b" / "saving").write_bytes(b"saved anew")
        (root / "b" / "saving").chmod(0o640)
        (root / "b" / "saving").rename(root / "b" / name)
        if first == "listing":
            assert {entry.name: entry.stat().st_size for entry in volume.scandir("/")}[name] == len(b"saved anew")
        if first != "heal":
            assert volume.read_bytes(name) == b"saved anew"
        found = volume._portal.call(admin_of(volume.graph).check)
        expected = [("adopted", f"/{name}")] * (first == "heal") + [("stray", f"/{name}~")] * backup
        assert sorted((each.kind, each.path.decode()) for each in found) == expected
        assert (volume.read_bytes(name), volume.stat(name).st_mode & 0o777) == (b"saved anew", 0o640)
        assert len(volume.listdir("/")) == 10
    assert not backup or (root / "b" / f"{name}~").read_bytes() == name.encode()


def test_stray_does_not_displace_file_renamed_during_outage(root: Path) -> None:
    name = on_b(root)[0]
    (root / "b" / "new").write_bytes(b"a stray")
    (root / "b").rename(root / "away")
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.rename(name, "/new")
    (root / "away").rename(root / "b")
    with volgraph.open_sync(pool_on(root)) as volume:
        assert volume.read_bytes("/new") == name.encode()
        volume.heal()
    assert (root / "b" / "new.from-b").read_bytes() == b"a stray"


def test_stray_on_other_disk_does_not_shadow_file(root: Path) -> None:
    name = on_b(root)[0]
    (root / "a" / name).write_bytes(b"a stray")
    with volgraph.open_sync(pool_on(root)) as volume:
        assert [each.kind for each in volume._portal.call(admin_of(volume.graph).check)] == ["stray"]
        assert volume.read_bytes(name) == name.encode()


def kinds(volume: volgraph.VolumeSync, **how: bool) -> list[str]:
    return [each.kind for each in volume._portal.call(partial(admin_of(volume.graph).check, **how))]


def test_old_duplicate_does_not_win_over_replaced_file(root: Path) -> None:
    name = on_b(root)[0]
    subprocess.run(["cp", "-a", root / "b" / name, root / "a"], check=True)
    (root / "b" / name).unlink()
    (root / "b" / name).write_bytes(b"saved anew")
    for change, found in ((False, ["stray"]), (True, ["adopted"])):
        with volgraph.open_sync(pool_on(root)) as volume:
            assert sorted(kinds(volume, change=change)) == found
    with volgraph.open_sync(pool_on(root)) as volume:
        assert volume.read_bytes(name) == b"saved anew"


def test_older_file_replaces_lost_one_only_through_adopt(root: Path) -> None:
    name = on_b(root)[0]
    (root / "b" / name).rename(root / "b" / "backup")
    (root / "b" / name).write_bytes(b"saved anew")
    with volgraph.open_sync(pool_on(root)) as volume:
        assert volume.read_bytes(name) == b"saved anew"
    (root / "b" / "backup").rename(root / "b" / name)
    with volgraph.open_sync(pool_on(root)) as volume:
        assert sorted(kinds(volume)) == ["lost", "stray"]
        assert kinds(volume, adopt=True) == ["adopted"]
        assert volume.read_bytes(name) == name.encode()


@pytest.mark.parametrize("what", ["replaced", "a new name"])
def test_drain_reports_file_saved_on_disk_meanwhile(root: Path, what: str) -> None:
    name = on_b(root)[-1]

    def save(moved: object) -> None:
        if not (root / "saved").exists() and (root / "b" / name).exists():
            (root / "saved").touch()
            if what == "replaced":
                (root / "b" / name).rename(root / "b" / "backup")
            (root / "b" / (name if what == "replaced" else "new")).write_bytes(b"by hand")

    with volgraph.open_sync(pool_on(root)) as volume:
        moved = volume._portal.call(admin_of(volume.graph).drain, "b", save)
        assert f"/{name if what == 'replaced' else 'new'}".encode() in {each.path for each in moved.left}


def test_acl_of_offline_file_is_enodata_not_enotconn(root: Path) -> None:
    name = on_b(root)[0]
    (root / "b").rename(root / "away")
    with volgraph.open_sync(pool_on(root)) as volume:
        for key, code in (("system.posix_acl_access", errno.ENODATA), ("user.tag", errno.ENOTCONN)):
            with pytest.raises(OSError) as caught:
                volume.getxattr(name, key)
            assert caught.value.errno == code


SPEC = """\
volume a
  type storage/posix
  option directory a
end-volume
volume b
  type storage/posix
  option directory b
end-volume
volume names
  type storage/posix
  option directory names
end-volume
volume all
  type cluster/unify
  option namespace names
  subvolumes a b
end-volume
"""


def test_adopt_rebuilds_lost_namespace_from_disks(root: Path) -> None:
    (root / "names").rename(root / "lost")
    (root / "names").mkdir()
    (root / "all.vol").write_text(SPEC)
    with volgraph.open_sync(pool_on(root)) as volume, pytest.raises(OSError, match="adopt"):
        volume.listdir("/")
    assert command("adopt", "all.vol", cwd=root).returncode == 0
    with volgraph.open_sync(pool_on(root)) as volume:
        assert {name: volume.read_bytes(f"/{name}") for name in volume.listdir("/")} == {
            str(number): b"%d" % number for number in range(10)
        }


@pytest.mark.parametrize("with_it", [("a", "b"), ("a", "b", "names")])
def test_pool_ignores_lost_and_found_on_new_disks(tmp_path: Path, with_it: tuple[str, ...]) -> None:
    for name in ("a", "b", "names"):
        (tmp_path / name).mkdir()
    for name in with_it:
        (tmp_path / name / "lost+found").mkdir(0o700)
    with volgraph.open_sync(pool_on(tmp_path)) as volume:
        volume.write_bytes("/f", b"1")
    with volgraph.open_sync(pool_on(tmp_path)) as volume:
        assert volume.read_bytes("/f") == b"1"
        assert volume.listdir("/") == ["f"]
    (tmp_path / "pool.vol").write_text(SPEC)
    for words in (["adopt", "pool.vol"], ["drain", "pool.vol", "a"]):
        ran = command(*words, cwd=tmp_path)
        assert "lost+found" not in ran.stdout + ran.stderr
        assert ran.returncode == 0


def status(root: Path) -> str:
    (root / "all.vol").write_text(SPEC)
    done = command("status", "all.vol", cwd=root)
    assert done.returncode == 0, done
    return done.stdout


def test_status_reports_lost_namespace_and_draining_disk(root: Path) -> None:
    (root / "names").rename(root / "lost")
    (root / "names").mkdir()
    assert "volgraph adopt all.vol" in status(root)
    (root / "names").rename(root / "blank")
    (root / "lost").rename(root / "names")
    assert status(root).startswith("healthy")
    assert command("drain", "all.vol", "a", cwd=root).returncode == 0
    assert "volgraph drain --undo all.vol a" in status(root)


def volgraph_on(root: Path, spec: str, *words: str) -> subprocess.CompletedProcess[str]:
    (root / "some.vol").write_text(spec)
    return command(*words, cwd=root)


WITHOUT_B = SPEC.replace("subvolumes a b", "subvolumes a")


def test_pool_stays_healthy_without_drained_disk(root: Path) -> None:
    assert "b is empty" in volgraph_on(root, SPEC, "drain", "some.vol", "b").stdout
    assert "volgraph drain --undo some.vol b" in volgraph_on(root, SPEC, "status", "some.vol").stdout
    assert volgraph_on(root, WITHOUT_B, "status", "some.vol").stdout.startswith("healthy\n")
    assert volgraph_on(root, WITHOUT_B, "forget", "some.vol", "b").returncode == 0
    assert volgraph_on(root, WITHOUT_B, "status", "some.vol").stdout.startswith("healthy\n")


def test_renaming_disk_in_spec_keeps_pool_healthy(root: Path) -> None:
    renamed = SPEC.replace("volume b", "volume c").replace("subvolumes a b", "subvolumes a c")
    assert volgraph_on(root, renamed, "status", "some.vol").stdout.startswith("healthy\n")
    assert volgraph_on(root, renamed, "cat", f"some.vol:/{on_b(root)[0]}").returncode == 0


def test_omitting_disk_with_files_from_spec_degrades_pool(root: Path) -> None:
    output = volgraph_on(root, WITHOUT_B, "status", "some.vol").stdout
    assert output.startswith("degraded: b is missing")
    assert "volgraph forget some.vol b" in output
    lost = volgraph_on(root, WITHOUT_B, "cat", f"some.vol:/{on_b(root)[0]}")
    assert (lost.returncode, "on b, which is missing" in lost.stderr) == (1, True)
    assert volgraph_on(root, SPEC, "status", "some.vol").stdout.startswith("healthy\n")


def test_unknown_disk_error_lists_valid_names(root: Path) -> None:
    (root / "all.vol").write_text(SPEC)
    wrong = command("accept", "all.vol", "bb", cwd=root)
    assert "'bb'" in wrong.stderr
    assert "a, b" in wrong.stderr


def test_status_reports_lost_files_until_they_are_unlinked(root: Path) -> None:
    lost = on_b(root)
    (root / "b").rename(root / "dead")
    (root / "b").mkdir()
    (root / "all.vol").write_text(SPEC)
    command("accept", "all.vol", "b", cwd=root)
    assert "files may be lost" in status(root)
    with volgraph.open_sync(pool_on(root)) as volume:
        for name in lost:
            volume.unlink(f"/{name}")
    command("heal", "all.vol", cwd=root)
    assert status(root).startswith("healthy")


def test_lost_discard_removes_entries_of_all_lost_files(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (root / "all.vol").write_text(SPEC)
    lost, spec = on_b(root), str(root / "all.vol")

    def run(name: str, *options: str) -> tuple[int, list[str], str]:
        status = main([name, spec, *options])
        output = capsys.readouterr()
        return status, output.out.splitlines(), output.err

    (root / "b").rename(root / "dead")
    (root / "b").mkdir()
    assert run("lost", "--discard")[:2] == (1, [])  # the disk may only be unmounted
    _, output, _ = run("accept", "b")
    assert output[-1].endswith(f": volgraph lost --discard {spec}")
    code, listed, _ = run("lost")
    assert (code, listed[-1]) == (0, f"{len(lost)} lost")
    assert [line.split()[:2] for line in listed if line.startswith("lost")] == [["lost", f"/{name}"] for name in lost]
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.unlink(f"/{lost[0]}")
        volume.write_bytes(f"/{lost[0]}", b"written anew")
    assert run("lost", "--discard")[1][-1] == f"{len(lost) - 1} discarded"

    with volgraph.open_sync(pool_on(root)) as volume:
        assert volume.read_bytes(f"/{lost[0]}") == b"written anew"
        assert set(volume.listdir("/")) == {str(number) for number in range(10)} - set(lost[1:])
    assert status(root).startswith("healthy")


def test_discard_is_refused_while_spec_omits_disk_with_files(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert volgraph_on(root, SPEC, "status", "some.vol").returncode == 0  # now the disks are known
    (root / "some.vol").write_text(WITHOUT_B)

    assert main(["lost", "--discard", str(root / "some.vol")]) == 1
    assert re.search(r"volgraph forget \S+ b\b", capsys.readouterr().err)
    with volgraph.open_sync(pool_on(root)) as volume:
        assert len(volume.listdir("/")) == 10


def test_status_warns_after_heal_finds_a_lost_file(root: Path) -> None:
    (root / "b" / on_b(root)[0]).unlink()
    assert "lost" in volgraph_on(root, SPEC, "heal", "some.vol").stdout
    assert "files may be lost" in status(root)


def test_refused_drain_gives_reason_and_keeps_disk_in_use(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = root / "all.vol"
    spec.write_text(SPEC)
    assert main(["drain", str(spec), "a"]) == 0
    assert main(["drain", str(spec), "b"]) == 1
    assert "off b: no other child accepts files" in capsys.readouterr().err
    with volgraph.open_sync(spec) as volume:
        volume.write_bytes("/new", b"new")
    assert "new" in on_b(root)


def test_conflict_in_child_mirror_is_not_a_stray(tmp_path: Path) -> None:
    def home() -> Unify:
        red, blue, names = (Posix(name, directory=str(tmp_path / name)) for name in ("red", "blue", "names"))
        return Unify("home", [blame_mirror("twice", [red, blue], self_heal_daemon=False)], namespace=names)

    for name in ("red", "blue", "names"):
        (tmp_path / name).mkdir()
    (tmp_path / "red" / "photo").write_bytes(b"red")
    (tmp_path / "blue" / "photo").write_bytes(b"blue")

    async def found_by_heals() -> list[str]:
        async with volgraph.open(home()) as volume:
            await admin_of(volume.graph).check(adopt=True)
            assert (await volume.heal()).split_brain
            return [each.kind for each in await admin_of(volume.graph).check()]

    assert anyio.run(found_by_heals) == []


@pytest.mark.parametrize("then", [("accept", "a1"), ("scrub",), ("lost", "--discard")], ids=" ".join)
def test_pool_recovers_lost_files_from_its_mirror(then: tuple[str, ...], tmp_path: Path) -> None:
    spec = tmp_path / "two.vol"
    disks = [side + part for side in "ab" for part in "12n"]
    for disk in disks:
        (tmp_path / disk).mkdir()
    volumes = {disk: f"type storage/posix\noption directory {disk}" for disk in disks}
    for side in "ab":
        volumes[side] = f"type cluster/unify\noption namespace {side}n\noption scheduler rr\nsubvolumes {side}1 {side}2"
    volumes["mirror"] = "type cluster/afr\nsubvolumes a b"
    spec.write_text("".join(f"volume {name}\n{text}\nend-volume\n" for name, text in volumes.items()))
    files = {str(number): b"%d" % number for number in range(6)}
    with volgraph.open_sync(spec) as volume:
        volume.mkdir("/d")
        for name, data in files.items():
            volume.write_bytes(f"/d/{name}", data)
    on_a1 = list((tmp_path / "a1" / "d").iterdir())
    assert on_a1
    if "accept" in then:
        (tmp_path / "a1").rename(tmp_path / "dead")
        (tmp_path / "a1").mkdir()
    else:
        for path in on_a1:
            path.unlink()
    assert main([then[0], str(spec), *then[1:]]) == 0
    assert {path.name: path.read_bytes() for path in tmp_path.glob("a[12]/d/*")} == files
    with volgraph.open_sync(spec) as volume:
        health = volume.health()
    assert (health.verdict, [each.code for each in health.findings]) == ("healthy", ["weaker-rules"])


def test_backlog_replay_does_not_restore_cleared_setuid_bit(root: Path) -> None:
    name = on_b(root)[0]
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.chmod(f"/{name}", 0o4777)
    (root / "b" / name).chmod(0o777)
    (root / "b").rename(root / "away")
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.rename(f"/{name}", "/new")
        with pytest.raises(OSError) as refusal:
            volume.chmod("/new", 0o4755)
        assert refusal.value.errno == errno.ENOTCONN
    (root / "away").rename(root / "b")
    with volgraph.open_sync(pool_on(root)) as volume:
        volume.heal()
        assert volume.stat("/new").st_mode & 0o7777 == (root / "b" / "new").stat().st_mode & 0o7777 == 0o777


def test_accept_and_resolve_work_while_namespace_is_lost(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    bricks = [f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in "abn"]
    rules = "option strict-writes off\n option quorum-type none"
    mirror = f"volume m\n type cluster/afr\n {rules}\n subvolumes a b\nend-volume\n"
    pool = "volume p\n type cluster/unify\n option namespace n\n subvolumes m\nend-volume\n"
    Path("p.vol").write_text("".join((*bricks, mirror, pool)))
    for name in "abn":
        Path(name).mkdir()
    with volgraph.open_sync("p.vol") as vol:
        vol.write_bytes("/removed", b"")
        vol.symlink("old", "/x")
        vol.link("/x", "/z")
    subprocess.run(["cp", "-a", "a", "backup"], check=True)
    with volgraph.open_sync("p.vol") as vol:
        for name in ("/removed", "/x"):
            vol.unlink(name)
        vol.symlink("new", "/x")
        vol.rename("/z", "/y")
    subprocess.run("rm -r a n && mv backup a && mkdir n", shell=True, check=True)

    assert run("adopt", "p.vol")[0] == 1  # it has formatted the namespace, but cannot fill it yet
    output = run("status", "p.vol")[1]
    assert output.index("volgraph accept") < output.index("volgraph adopt")
    assert "came back    /removed  from a" in run("accept", "p.vol", "a")[1]
    assert "resolve p.vol:/x source=b" in run("adopt", "p.vol")[1]
    run("resolve", "p.vol:/x", "source=b")
    assert run("adopt", "p.vol")[0] == 0
    assert [os.readlink(f"{disk}/x") for disk in "ab"] == ["new", "new"]
