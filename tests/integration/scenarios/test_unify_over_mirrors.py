"""A pool with photos on a mirror and other files on a single disk.

Irreversible operations need all replicas of the mirror, and under-replicated photos are reported.
"""

import os
import shutil
from pathlib import Path

import fsspec
import pytest

import volgraph
from tests.support.commands import Run
from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME_PAIR
from tests.support.scenarios.file_clock import advance_file_clock
from tests.support.sharing.client_processes import client_process
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place

DISKS = ("red", "blue", "black", "white", "names")


def write_spec(cases: str = "*.jpg:twice", single: str = "black", more: str = "", rules: dict | None = None) -> None:
    bricks = "".join(volume(name, "storage/posix", {"directory": name}) for name in DISKS if more or name != "white")
    options = {"namespace": "names", "scheduler": "switch", "switch.case": cases}
    top = volume("home", "cluster/unify", options, "twice", single)
    Path("home.vol").write_text(bricks + volume("twice", "cluster/afr", rules or {}, "red", "blue") + more + top)


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in DISKS:
        Path(name).mkdir()
    write_spec()


def put(**files: bytes) -> None:
    with volgraph.open_sync("home.vol") as vol:
        for name, data in files.items():
            write_in_place(vol, f"/{name.replace('_', '.')}", data)


def disks_with(name: str) -> set[str]:
    return {disk for disk in DISKS if disk != "names" and Path(disk, name).exists()}


def leave_only_stale_replica_online() -> None:
    write_spec(rules=BLAME_PAIR)
    put(edited_jpg=b"old", removed_jpg=b"removed")
    os.rename("red", "red.offline")
    put(edited_jpg=b"edited", new_jpg=b"new")
    assert main(["rm", "home.vol:/removed.jpg"]) == 0
    os.rename("blue", "blue.offline")
    os.rename("red.offline", "red")


@pytest.mark.parametrize("seen_by_mirror", [False, True])
def test_pool_reads_file_replaced_on_both_mirror_bricks(seen_by_mirror: bool) -> None:
    write_spec(rules=BLAME_PAIR)
    put(one_jpg=b"old")
    advance_file_clock()
    for disk in ("red", "blue"):
        Path(disk, "saving").write_bytes(b"saved anew")
        Path(disk, "saving").rename(Path(disk, "one.jpg"))
    with volgraph.open_sync("home.vol") as vol:
        if seen_by_mirror:
            vol.heal(verify=True)
        assert vol.read_bytes("/one.jpg") == b"saved anew"


@pytest.mark.parametrize("new", ["best.jpg", "trip/day/best.jpg"])
def test_file_renamed_on_one_brick_is_adopted_separately(new: str) -> None:
    write_spec(rules=BLAME_PAIR)
    with volgraph.open_sync("home.vol") as vol:
        vol.makedirs("/trip/day")
        vol.write_bytes("/trip/one.jpg", b"precious")
    Path("red/trip/one.jpg").rename(Path("red", new))
    main(["adopt", "home.vol"])
    with volgraph.open_sync("home.vol") as vol:
        write_in_place(vol, "/trip/one.jpg", b"new")
        others = [f"{at}/{name}" for at, _, names in vol.walk("/") for name in names if name != "one.jpg"]
        assert {vol.read_bytes(path) for path in others} == {b"precious"}


def test_adopt_reports_conflict_between_mirror_bricks(run: Run) -> None:
    Path("red/one.jpg").write_bytes(b"red")
    Path("blue/one.jpg").write_bytes(b"of the blue disk")

    status, output = run("adopt", "home.vol")

    assert status == 1
    assert "1 in conflict" in output
    assert "resolve home.vol:/one.jpg source=blue" in output


# --- a degraded mirror ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "command", ["drain home.vol twice", "balance --fewer-copies home.vol", "lost --discard home.vol", "adopt home.vol"]
)
def test_destructive_commands_refuse_possibly_stale_mirror(run: Run, command: str) -> None:
    leave_only_stale_replica_online()
    write_spec("*.jpg:black", rules=BLAME_PAIR)

    status, output = run(*command.split())
    assert status == 1
    assert "twice is running without blue, which may have newer files" in output

    os.rename("blue.offline", "blue")
    assert run("heal", "home.vol")[0] == 0
    with volgraph.open_sync("home.vol") as vol:
        assert {name: vol.read_bytes(f"/{name}") for name in vol.listdir("/")} == {
            "edited.jpg": b"edited",
            "new.jpg": b"new",
        }


def test_heal_suggests_no_discard_while_a_replica_is_offline(run: Run) -> None:
    leave_only_stale_replica_online()
    output = run("heal", "home.vol")[1]
    assert "stray        /removed.jpg" in output, "the heal has looked at the files"
    assert "--discard" not in output


def test_heal_skips_pool_check_with_possibly_stale_namespace(run: Run) -> None:
    bricks = "".join(volume(name, "storage/posix", {"directory": name}) for name in ("red", "blue", "black"))
    top = volume("home", "cluster/unify", {"namespace": "names"}, "black")
    Path("home.vol").write_text(bricks + volume("names", "cluster/afr", BLAME_PAIR, "red", "blue") + top)
    put(moved_txt=b"moved")
    put(edited_jpg=b"old", removed_jpg=b"removed")
    os.rename("red", "red.offline")
    put(edited_jpg=b"edited", new_jpg=b"new")
    assert run("mv", "home.vol:/moved.txt", "home.vol:/here.txt")[0] == run("rm", "home.vol:/removed.jpg")[0] == 0
    os.rename("blue", "blue.offline")
    os.rename("red.offline", "red")

    status, output = run("heal", "home.vol")
    assert status == 1
    assert "not checked: names is running without blue" in output
    assert "forget home.vol blue" in output
    assert "SPEC" not in output + run("heal", "--format", "json", "home.vol")[1]
    assert "volgraph adopt" not in output
    assert "--discard" not in output
    assert disks_with("here.txt") == {"black"}

    os.rename("blue.offline", "blue")
    assert run("heal", "home.vol")[0] == 0, "and no conflict is left"


def test_mirror_is_drained_once_its_dead_disk_is_forgotten(run: Run) -> None:
    write_spec(rules=BLAME_PAIR)
    put(a_jpg=b"a")
    shutil.rmtree("blue")
    write_spec("*.jpg:black", rules=BLAME_PAIR)
    assert "forget home.vol blue" in run("drain", "home.vol", "twice")[1]
    assert run("forget", "home.vol", "blue")[0] == 0
    assert run("drain", "home.vol", "twice")[0] == 0
    assert Path("black/a.jpg").read_bytes() == b"a"


def test_strict_pair_is_drained_from_its_survivor_but_not_from_its_stale_replica(run: Run) -> None:
    put(a_jpg=b"old")
    os.rename("red", "red.offline")
    put(a_jpg=b"new")
    write_spec("*.jpg:black")
    os.system("mv blue blue.offline; mv red.offline red")
    assert run("drain", "home.vol", "twice")[0] == 1
    assert disks_with("a.jpg") == {"red"}

    os.system("mv red red.offline; mv blue.offline blue")
    assert run("drain", "home.vol", "twice")[0] == 0
    assert Path("black/a.jpg").read_bytes() == b"new"


@pytest.mark.parametrize("command", ["drain home.vol twice", "balance --fewer-copies home.vol"])
def test_file_with_undetected_conflict_is_not_migrated_off_mirror(run: Run, command: str) -> None:
    end = b"." * (64 << 10)  # the length that the first lookup compares

    def put(disk: str, data: bytes) -> None:
        Path(disk, "letter.txt").write_bytes(end + data + end)
        os.utime(Path(disk, "letter.txt"), (10**9, 10**9))

    put("red", b"GOOD")
    put("blue", b"GOOD")
    assert run("adopt", "home.vol")[0] == 0
    put("red", b"G#OD")  # bit rot

    status, output = run(*command.split())
    assert status == 1
    assert "/letter.txt  (its replicas in twice conflict" in output
    assert Path("blue/letter.txt").read_bytes() == end + b"GOOD" + end
    assert "source=blue" in run("heal", "home.vol")[1]


# --- files written under a temporary name -----------------------------------------------------------------------------


@pytest.mark.parametrize("first", [".a.jpg.Xy12zQ", "a.jpg.part", "a.jpg.crdownload"])
def test_recognized_temporary_name_is_placed_like_final_name(run: Run, first: str) -> None:
    with volgraph.open_sync("home.vol") as vol:
        vol.write_bytes(f"/{first}", b"a")
        vol.rename(f"/{first}", "/a.jpg")
    assert disks_with("a.jpg") == {"red", "blue"}
    assert run("status", "--check", "home.vol")[0] == 0


@pytest.mark.parametrize("name", ["a.jpg", "long " * 20 + ".jpg"])
def test_fsspec_transaction_places_file_by_final_name(tmp_path: Path, name: str) -> None:
    files = fsspec.filesystem("volgraph", spec=f"{tmp_path}/home.vol", skip_instance_cache=True)
    try:
        with files.transaction, files.open(f"/{name}", "wb") as file:
            file.write(b"a")
    finally:
        files.close()
    assert disks_with(name) == {"red", "blue"}


@pytest.mark.parametrize("how", ["rename", "link"])
def test_file_renamed_into_pattern_is_reported_until_balanced(
    run: Run, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    with volgraph.open_sync("home.vol") as vol:
        vol.write_bytes("/tmp1", b"a")
        vol.rename("/tmp1", "/a.txt")
        assert "fewer replicas" not in caplog.text
        getattr(vol, how)("/a.txt", "/a.jpg")
        if how == "link":
            vol.unlink("/a.txt")
    assert "'a.jpg' stays on black, with fewer replicas" in caplog.text
    assert run("status", "--check", "home.vol")[0] == 1
    assert "1 file has fewer replicas" in run("heal", "home.vol")[1]

    assert run("balance", "home.vol")[0] == 0
    assert disks_with("a.jpg") == {"red", "blue"}
    assert run("status", "--check", "home.vol")[0] == 0


def test_heal_counts_under_replicated_files_after_pattern_change(run: Run) -> None:
    put(a_png=b"a", b_png=b"b", c_txt=b"c")
    write_spec("*.png:twice")
    assert "2 files have fewer replicas" in run("heal", "home.vol")[1]
    assert run("status", "--check", "home.vol")[0] == 1

    assert run("rm", "home.vol:/a.png", "home.vol:/b.png")[0] == 0
    assert "fewer replicas" not in run("heal", "home.vol")[1]
    assert run("status", "--check", "home.vol")[0] == 0


# --- the single disk -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("copies", [("black", "white"), ("white", "black")])
def test_single_pool_disk_can_become_a_mirror(run: Run, copies: tuple[str, str]) -> None:
    put(a_txt=b"a")
    write_spec(single="second", more=volume("second", "cluster/afr", {}, *copies))
    assert "accept home.vol white" in run("status", "home.vol")[1]
    put(b_txt=b"b")
    assert run("accept", "home.vol", "white")[0] == 0
    assert run("forget", "home.vol", "black")[0] == 1
    assert "volgraph convert home.vol" in run("status", "home.vol")[1]
    assert run("convert", "home.vol")[0] == 0

    assert run("status", "--check", "home.vol")[0] == 0
    os.rename("black", "black.offline")
    with volgraph.open_sync("home.vol") as vol:
        assert (vol.read_bytes("/a.txt"), vol.read_bytes("/b.txt")) == (b"a", b"b")


def test_accept_lists_files_rolled_back_by_restored_disk(run: Run) -> None:
    put(a_txt=b"old", b_txt=b"same")
    os.system("cp -a black backup")
    put(a_txt=b"newer and longer")
    shutil.rmtree("black")
    os.rename("backup", "black")

    (line,) = [line for line in run("accept", "home.vol", "black")[1].splitlines() if "older" in line]
    assert line.startswith("older        /a.txt  on black  (3 bytes of ")
    assert "the volume had 16 bytes" in line


@pytest.mark.parametrize("words", [("heal",), ("lost",)])
def test_heal_through_owner_reports_offline_disk(run: Run, words: tuple[str, ...], tmp_path: Path) -> None:
    put(a_txt=b"a")
    os.rename("black", "black.offline")
    with client_process(f"{tmp_path}/home.vol"):
        status, output = run(*words, "home.vol")
    assert status == 1
    assert "black is offline" in output


def test_forgotten_blank_replica_does_not_block_discard(run: Run) -> None:
    write_spec(rules=BLAME_PAIR)
    put(a_jpg=b"a")
    shutil.rmtree("blue")
    os.mkdir("blue")
    assert "forget home.vol blue" in run("adopt", "home.vol")[1]
    assert run("forget", "home.vol", "blue")[0] == 0
    assert "0 discarded" in run("lost", "--discard", "home.vol")[1]


def test_replacing_mirror_with_one_replica_requires_accept(run: Run) -> None:
    leave_only_stale_replica_online()
    spec = Path("home.vol").read_text()
    Path("home.vol").write_text(spec.replace("subvolumes twice", "subvolumes red").replace(":twice", ":red"))

    assert run("cat", "home.vol:/edited.jpg")[0] == 1
    assert "only one replica of the mirror twice" in run("status", "home.vol")[1]
    assert run("lost", "--discard", "home.vol")[0] == 1
    output = run("accept", "home.vol", "red")[1]
    assert "older        /edited.jpg" in output
    assert "lost         /new.jpg" in output
    assert run("cat", "home.vol:/edited.jpg") == (0, "old")


def test_heal_reports_rolled_back_files_but_not_backdated_ones(run: Run) -> None:
    put(a_jpg=b"old", b_jpg=b"b")
    with volgraph.open_sync("home.vol") as vol:
        vol.utime("/b.jpg", (10**9, 10**9))
    os.system("cp -a red red.old; cp -a blue blue.old")
    put(a_jpg=b"newer")
    os.system("rm -r red blue; mv red.old red; mv blue.old blue")

    output = run("heal", "home.vol")[1]
    assert "older        /a.jpg" in output
    assert "b.jpg" not in output


def test_rename_into_pattern_during_outage_suggests_balance(run: Run) -> None:
    put(a_txt=b"a")
    os.rename("black", "black.offline")
    assert run("mv", "home.vol:/a.txt", "home.vol:/a.jpg")[0] == 0
    os.rename("black.offline", "black")
    assert "volgraph balance home.vol" in run("status", "home.vol")[1]


def test_hinted_accept_repairs_mirror_initialized_without_its_disk(run: Run) -> None:
    put(a_txt=b"a")
    write_spec(single="second", more=volume("second", "cluster/afr", BLAME_PAIR, "black", "white"))
    os.system("mv black black.offline; mkdir black")
    run("init", "--new-disk", "home.vol", "black")
    run("heal", "--info", "home.vol")
    os.system("rm -r black; mv black.offline black")

    assert "accept home.vol black" in run("status", "home.vol")[1]
    assert run("accept", "home.vol", "black")[0] == 0
    assert run("status", "--check", "home.vol") == (0, "")
    assert Path("white/a.txt").read_bytes() == b"a"


@pytest.mark.parametrize(
    ("rule", "winner"), [("largest", "first and larger"), ("newest", "second"), ("source=red", "first and larger")]
)
def test_mirrored_namespace_follows_resolution_of_conflict(run: Run, rule: str, winner: str) -> None:
    spec = "".join(volume(name, "storage/posix", {"directory": name}) for name in DISKS[:4])
    spec += volume("data", "cluster/afr", BLAME_PAIR, "red", "blue")
    spec += volume("tree", "cluster/afr", BLAME_PAIR, "black", "white")
    Path("home.vol").write_text(spec + volume("home", "cluster/unify", {"namespace": "tree"}, "data"))
    put(file=b"start")
    versions = {"first and larger": ("blue", "white"), "second": ("red", "black")}
    for text, offline in versions.items():
        for disk in offline:
            os.rename(disk, f"{disk}.offline")
        advance_file_clock()
        put(file=text.encode())
        for disk in offline:
            os.rename(f"{disk}.offline", disk)
    assert run("heal", "home.vol")[0] == 1

    status, output = run("resolve", "home.vol:/file", rule)

    assert status == 0, output
    assert run("heal", "home.vol")[0] == 0
    with volgraph.open_sync("home.vol") as vol:
        assert vol.read_text("/file") == winner
        assert sorted(vol.read_text(f"/{name}") for name in vol.listdir("/")) == [*versions]
