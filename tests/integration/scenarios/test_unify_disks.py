"""A unify over real directories, of which one is away, unmounted, or full of files from before."""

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
from volgraph.admin import admin_of
from volgraph.command import main
from volgraph.translators import Afr, Posix, Unify


def joined(folder: Path, **options) -> Unify:
    a, b, names = (Posix(name, directory=str(folder / name)) for name in ("a", "b", "names"))
    return Unify("all", [a, b], namespace=names, **options)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Ten files on two disks."""
    for name in ("a", "b", "names"):
        (tmp_path / name).mkdir()
    with volgraph.open_sync(joined(tmp_path, scheduler="rr")) as volume:  # by chance, one disk may get none
        for number in range(10):
            volume.write_bytes(f"/{number}", b"%d" % number)
    return tmp_path


def on_b(folder: Path) -> list[str]:
    return sorted(path.name for path in (folder / "b").iterdir() if not path.name.startswith("."))


def test_names_change_while_a_disk_is_away_and_it_follows_when_it_is_back(folder: Path) -> None:
    removed, renamed = on_b(folder)[:2]
    (folder / "b").rename(folder / "away")
    with volgraph.open_sync(joined(folder)) as volume:
        volume.unlink(f"/{removed}")
        volume.rename(f"/{renamed}", "/new")
        assert len(volume.listdir("/")) == 9
        with pytest.raises(OSError, match="b") as caught:
            volume.read_bytes("/new")
        assert caught.value.errno == errno.ENOTCONN
    (folder / "away").rename(folder / "b")
    with volgraph.open_sync(joined(folder)) as volume:
        volume.heal()
        assert volume.read_bytes("/new") == renamed.encode()
    assert "new" in on_b(folder)
    assert not {removed, renamed} & {*on_b(folder)}


def test_an_empty_mount_point_gets_no_file(folder: Path) -> None:
    (folder / "b").rename(folder / "away")
    (folder / "b").mkdir()
    with volgraph.open_sync(joined(folder)) as volume:
        for number in range(20):
            volume.write_bytes(f"/more-{number}", b"more")
        volume.mkdir("/d")
        assert len(volume.listdir("/")) == 31
    assert on_b(folder) == []


@pytest.mark.parametrize("first", ["read", "listing", "heal"])
@pytest.mark.parametrize("backup", [False, True], ids=["by a rename over it", "with a backup"])
def test_a_file_that_is_saved_anew_on_its_disk_is_the_file(folder: Path, backup: bool, first: str) -> None:
    name = on_b(folder)[0]
    with volgraph.open_sync(joined(folder)) as volume:
        volume.read_bytes(name)
        if backup:
            (folder / "b" / name).rename(folder / "b" / f"{name}~")
        (folder / "b" / "saving").write_bytes(b"saved anew")
        (folder / "b" / "saving").chmod(0o640)
        (folder / "b" / "saving").rename(folder / "b" / name)
        if first == "listing":
            assert {entry.name: entry.stat().st_size for entry in volume.scandir("/")}[name] == len(b"saved anew")
        if first != "heal":
            assert volume.read_bytes(name) == b"saved anew"
        found = volume._portal.call(admin_of(volume.graph).check)
        told = [("adopted", f"/{name}")] * (first == "heal") + [("stray", f"/{name}~")] * backup
        assert sorted((each.kind, each.path.decode()) for each in found) == told
        assert (volume.read_bytes(name), volume.stat(name).st_mode & 0o777) == (b"saved anew", 0o640)
        assert len(volume.listdir("/")) == 10
    assert not backup or (folder / "b" / f"{name}~").read_bytes() == name.encode()


def test_a_stray_does_not_take_the_name_that_a_file_got_while_its_disk_was_away(folder: Path) -> None:
    name = on_b(folder)[0]
    (folder / "b" / "new").write_bytes(b"a stray")
    (folder / "b").rename(folder / "away")
    with volgraph.open_sync(joined(folder)) as volume:
        volume.rename(name, "/new")
    (folder / "away").rename(folder / "b")
    with volgraph.open_sync(joined(folder)) as volume:
        assert volume.read_bytes("/new") == name.encode()
        volume.heal()
    assert (folder / "b" / "new.from-b").read_bytes() == b"a stray"


def test_a_stray_on_another_disk_does_not_take_the_name_of_a_file(folder: Path) -> None:
    name = on_b(folder)[0]
    (folder / "a" / name).write_bytes(b"a stray")
    with volgraph.open_sync(joined(folder)) as volume:
        assert [each.kind for each in volume._portal.call(admin_of(volume.graph).check)] == ["stray"]
        assert volume.read_bytes(name) == name.encode()


def kinds(volume: volgraph.VolumeSync, **how: bool) -> list[str]:
    return [each.kind for each in volume._portal.call(partial(admin_of(volume.graph).check, **how))]


def test_an_old_double_does_not_win_over_a_file_that_was_saved_anew(folder: Path) -> None:
    name = on_b(folder)[0]
    subprocess.run(["cp", "-a", folder / "b" / name, folder / "a"], check=True)
    (folder / "b" / name).unlink()
    (folder / "b" / name).write_bytes(b"saved anew")
    for change, found in ((False, ["stray"]), (True, ["adopted"])):
        with volgraph.open_sync(joined(folder)) as volume:
            assert sorted(kinds(volume, change=change)) == found
    with volgraph.open_sync(joined(folder)) as volume:
        assert volume.read_bytes(name) == b"saved anew"


def test_an_older_file_takes_the_name_of_a_lost_one_only_if_a_person_asks(folder: Path) -> None:
    name = on_b(folder)[0]
    (folder / "b" / name).rename(folder / "b" / "backup")
    (folder / "b" / name).write_bytes(b"saved anew")
    with volgraph.open_sync(joined(folder)) as volume:
        assert volume.read_bytes(name) == b"saved anew"
    (folder / "b" / "backup").rename(folder / "b" / name)
    with volgraph.open_sync(joined(folder)) as volume:
        assert sorted(kinds(volume)) == ["lost", "stray"]
        assert kinds(volume, adopt=True) == ["adopted"]
        assert volume.read_bytes(name) == name.encode()


@pytest.mark.parametrize("what", ["saved anew", "a new name"])
def test_a_disk_is_not_empty_if_a_person_has_saved_a_file_there_during_the_drain(folder: Path, what: str) -> None:
    name = on_b(folder)[-1]

    def save(moved: object) -> None:
        if not (folder / "saved").exists() and (folder / "b" / name).exists():
            (folder / "saved").touch()
            if what == "saved anew":
                (folder / "b" / name).rename(folder / "b" / "backup")
            (folder / "b" / (name if what == "saved anew" else "new")).write_bytes(b"by hand")

    with volgraph.open_sync(joined(folder)) as volume:
        moved = volume._portal.call(admin_of(volume.graph).drain, "b", save)
        assert f"/{name if what == 'saved anew' else 'new'}".encode() in {each.path for each in moved.left}


def test_what_ls_asks_of_a_file_that_is_away_is_no_error(folder: Path) -> None:
    name = on_b(folder)[0]
    (folder / "b").rename(folder / "away")
    with volgraph.open_sync(joined(folder)) as volume:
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


def test_a_lost_namespace_is_built_anew_from_the_disks(folder: Path) -> None:
    (folder / "names").rename(folder / "lost")
    (folder / "names").mkdir()
    (folder / "all.vol").write_text(SPEC)
    with volgraph.open_sync(joined(folder)) as volume, pytest.raises(OSError, match="adopt"):
        volume.listdir("/")
    assert command("adopt", "all.vol", cwd=folder).returncode == 0
    with volgraph.open_sync(joined(folder)) as volume:
        assert {name: volume.read_bytes(f"/{name}") for name in volume.listdir("/")} == {
            str(number): b"%d" % number for number in range(10)
        }


@pytest.mark.parametrize("with_it", [("a", "b"), ("a", "b", "names")])
def test_new_ext4_disks_make_a_new_volume(tmp_path: Path, with_it: tuple[str, ...]) -> None:
    """Each has a folder `lost+found`, which is not the volume's."""
    for name in ("a", "b", "names"):
        (tmp_path / name).mkdir()
    for name in with_it:
        (tmp_path / name / "lost+found").mkdir(0o700)
    with volgraph.open_sync(joined(tmp_path)) as volume:
        volume.write_bytes("/f", b"1")
    with volgraph.open_sync(joined(tmp_path)) as volume:
        assert volume.read_bytes("/f") == b"1"
        assert volume.listdir("/") == ["f"]
    (tmp_path / "pool.vol").write_text(SPEC)
    for words in (["adopt", "pool.vol"], ["drain", "pool.vol", "a"]):
        ran = command(*words, cwd=tmp_path)
        assert "lost+found" not in ran.stdout + ran.stderr
        assert ran.returncode == 0


def status(folder: Path) -> str:
    (folder / "all.vol").write_text(SPEC)
    done = command("status", "all.vol", cwd=folder)
    assert done.returncode == 0, done
    return done.stdout


def test_status_tells_of_a_lost_namespace_and_of_a_disk_that_is_being_emptied(folder: Path) -> None:
    (folder / "names").rename(folder / "lost")
    (folder / "names").mkdir()
    assert "volgraph adopt all.vol" in status(folder)
    (folder / "names").rename(folder / "blank")
    (folder / "lost").rename(folder / "names")
    assert status(folder).startswith("healthy")
    assert command("drain", "all.vol", "a", cwd=folder).returncode == 0
    assert "volgraph drain --undo all.vol a" in status(folder)


def volgraph_on(folder: Path, spec: str, *words: str) -> subprocess.CompletedProcess[str]:
    (folder / "some.vol").write_text(spec)
    return command(*words, cwd=folder)


WITHOUT_B = SPEC.replace("subvolumes a b", "subvolumes a")


def test_a_disk_that_was_emptied_is_missed_by_nobody(folder: Path) -> None:
    assert "b is empty" in volgraph_on(folder, SPEC, "drain", "some.vol", "b").stdout
    assert "volgraph drain --undo some.vol b" in volgraph_on(folder, SPEC, "status", "some.vol").stdout
    assert volgraph_on(folder, WITHOUT_B, "status", "some.vol").stdout.startswith("healthy\n")
    assert volgraph_on(folder, WITHOUT_B, "forget", "some.vol", "b").returncode == 0
    assert volgraph_on(folder, WITHOUT_B, "status", "some.vol").stdout.startswith("healthy\n")


def test_a_disk_with_another_name_in_the_spec_is_missed_by_nobody(folder: Path) -> None:
    renamed = SPEC.replace("volume b", "volume c").replace("subvolumes a b", "subvolumes a c")
    assert volgraph_on(folder, renamed, "status", "some.vol").stdout.startswith("healthy\n")
    assert volgraph_on(folder, renamed, "cat", f"some.vol:/{on_b(folder)[0]}").returncode == 0


def test_a_disk_with_files_that_the_spec_does_not_name_is_missed(folder: Path) -> None:
    told = volgraph_on(folder, WITHOUT_B, "status", "some.vol").stdout
    assert told.startswith("degraded: b is missing")
    assert "volgraph forget some.vol b" in told
    lost = volgraph_on(folder, WITHOUT_B, "cat", f"some.vol:/{on_b(folder)[0]}")
    assert (lost.returncode, "on b, which is missing" in lost.stderr) == (1, True)
    assert volgraph_on(folder, SPEC, "status", "some.vol").stdout.startswith("healthy\n")


def test_an_unknown_disk_is_answered_with_those_of_the_volume(folder: Path) -> None:
    (folder / "all.vol").write_text(SPEC)
    wrong = command("heal", "all.vol", "--accept", "bb", cwd=folder)
    assert "'bb'" in wrong.stderr
    assert "a, b" in wrong.stderr


def test_status_tells_of_lost_files_until_their_names_are_removed(folder: Path) -> None:
    lost = on_b(folder)
    (folder / "b").rename(folder / "dead")
    (folder / "b").mkdir()
    (folder / "all.vol").write_text(SPEC)
    command("heal", "all.vol", "--accept", "b", cwd=folder)
    assert "files may be lost" in status(folder)
    with volgraph.open_sync(joined(folder)) as volume:
        for name in lost:
            volume.unlink(f"/{name}")
    command("heal", "all.vol", cwd=folder)
    assert status(folder).startswith("healthy")


def test_one_command_removes_the_names_of_all_lost_files(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "all.vol").write_text(SPEC)
    lost, spec = on_b(folder), str(folder / "all.vol")

    def heal(*options: str) -> tuple[int, list[str], str]:
        status = main(["heal", *options, spec])
        said = capsys.readouterr()
        return status, said.out.splitlines(), said.err

    (folder / "b").rename(folder / "dead")
    (folder / "b").mkdir()
    assert heal("--lost", "--discard")[:2] == (1, [])  # the disk may only be away
    _, said, _ = heal("--accept", "b")
    assert said[-1].endswith(f": volgraph lost --discard {spec}")
    code, listed, _ = heal("--lost")
    assert (code, listed[-1]) == (0, f"{len(lost)} lost")
    assert [line.split()[:2] for line in listed if line.startswith("lost")] == [["lost", f"/{name}"] for name in lost]
    with volgraph.open_sync(joined(folder)) as volume:
        volume.unlink(f"/{lost[0]}")
        volume.write_bytes(f"/{lost[0]}", b"written anew")
    assert heal("--lost", "--discard")[1][-1] == f"{len(lost) - 1} discarded"

    with volgraph.open_sync(joined(folder)) as volume:
        assert volume.read_bytes(f"/{lost[0]}") == b"written anew"
        assert set(volume.listdir("/")) == {str(number) for number in range(10)} - set(lost[1:])
    assert status(folder).startswith("healthy")


def test_no_name_is_removed_while_the_spec_leaves_out_a_disk_that_has_files(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert volgraph_on(folder, SPEC, "status", "some.vol").returncode == 0  # now the disks are known
    (folder / "some.vol").write_text(WITHOUT_B)

    assert main(["lost", "--discard", str(folder / "some.vol")]) == 1
    assert re.search(r"volgraph forget \S+ b\b", capsys.readouterr().err)
    with volgraph.open_sync(joined(folder)) as volume:
        assert len(volume.listdir("/")) == 10


def test_status_tells_of_a_file_that_a_heal_has_found_lost(folder: Path) -> None:
    (folder / "b" / on_b(folder)[0]).unlink()
    assert "lost" in volgraph_on(folder, SPEC, "heal", "some.vol").stdout
    assert "files may be lost" in status(folder)


def test_a_refused_drain_says_why_and_leaves_the_disk_in_use(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = folder / "all.vol"
    spec.write_text(SPEC)
    assert main(["drain", str(spec), "a"]) == 0
    assert main(["drain", str(spec), "b"]) == 1
    assert "off b: no other child accepts files" in capsys.readouterr().err
    with volgraph.open_sync(spec) as volume:
        volume.write_bytes("/new", b"new")
    assert "new" in on_b(folder)


def test_a_conflict_in_a_mirror_below_is_no_stray(tmp_path: Path) -> None:
    def home() -> Unify:
        red, blue, names = (Posix(name, directory=str(tmp_path / name)) for name in ("red", "blue", "names"))
        return Unify("home", [Afr("twice", [red, blue], self_heal_daemon=False)], namespace=names)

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


@pytest.mark.parametrize("then", [("--accept", "a1"), ("--verify",), ("--lost", "--discard")], ids=" ".join)
def test_a_pool_gets_back_from_its_mirror_what_it_has_lost(then: tuple[str, ...], tmp_path: Path) -> None:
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
    if "--accept" in then:
        (tmp_path / "a1").rename(tmp_path / "dead")
        (tmp_path / "a1").mkdir()
    else:
        for path in on_a1:
            path.unlink()
    assert main(["heal", *then, str(spec)]) == 0
    assert {path.name: path.read_bytes() for path in tmp_path.glob("a[12]/d/*")} == files
    with volgraph.open_sync(spec) as volume:
        assert volume.health().sentence == "healthy"


def test_set_id_bits_that_a_write_has_taken_from_a_file_stay_away(folder: Path) -> None:
    name = on_b(folder)[0]
    with volgraph.open_sync(joined(folder)) as volume:
        volume.chmod(f"/{name}", 0o4777)
    (folder / "b" / name).chmod(0o777)
    (folder / "b").rename(folder / "away")
    with volgraph.open_sync(joined(folder)) as volume:
        volume.rename(f"/{name}", "/new")
        with pytest.raises(OSError) as refusal:
            volume.chmod("/new", 0o4755)
        assert refusal.value.errno == errno.ENOTCONN
    (folder / "away").rename(folder / "b")
    with volgraph.open_sync(joined(folder)) as volume:
        volume.heal()
        assert volume.stat("/new").st_mode & 0o7777 == (folder / "b" / "new").stat().st_mode & 0o7777 == 0o777


def test_a_restored_copy_is_accepted_and_decided_though_the_names_are_lost(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    bricks = [f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in "abn"]
    mirror = "volume m\n type cluster/afr\n subvolumes a b\nend-volume\n"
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

    told = run("status", "p.vol")[1]
    assert told.index("volgraph accept") < told.index("volgraph adopt")
    assert "came back    /removed  from a" in run("accept", "p.vol", "a")[1]
    assert "resolve p.vol:/x source=b" in run("adopt", "p.vol")[1]
    run("resolve", "p.vol:/x", "source=b")
    assert run("adopt", "p.vol")[0] == 0
    assert [os.readlink(f"{disk}/x") for disk in "ab"] == ["new", "new"]
