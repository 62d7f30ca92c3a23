"""A directory is moved out of band, and perhaps replaced with a copy.

The moved directory stays unchanged and the old path stays usable, whether or not a client has the volume open.
"""

import subprocess
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product

import attrs
import pytest

from tests.support.cases import soak_except
from tests.support.scenarios.disk_mirrors import common_files, conflicts, files, unmounted
from tests.support.scenarios.moved_directories import AFTER, BEFORE, change, in_use, opened
from tests.support.storage.bricks import MODES
from volgraph.graph import Call, Loc
from volgraph.graph.errors import ReplicasDiffer
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.blame.heal.inode import forget_moved_out_files
from volgraph.translators.cluster.afr.blame.heal.run import Run
from volgraph.translators.cluster.afr.mirror.scan import TreeSearch
from volgraph.translators.storage.posix.disk import handles


def move_directory(disks, to, leaves_a_copy):
    for disk in disks:
        (disk / "up/p").rename(to(disk))
        if leaves_a_copy:
            subprocess.run(["cp", "-a", to(disk), disk / "up/p"], check=True)


def outside(disk):
    return disk.with_suffix(".archive")


def inside(disk):
    return disk / "old"


def with_ci_cases(cases, ci):
    """Like `soak_except`, for cases that end with a metadata mode. Only root has the mode `xattr`."""
    return soak_except(cases, ci=[case for case in ci if case[-1] in MODES])


ON_ONE_REPLICA = [*product("ab", [outside, inside], [True], MODES), *product("ab", [outside], [False], MODES)]
ON_ONE_REPLICA_IN_CI = [
    ("a", outside, True, "xattr"),
    ("a", inside, True, "sidecar"),
    ("b", outside, True, "sidecar"),
    ("b", inside, True, "xattr"),
    ("a", outside, False, "xattr"),
    ("b", outside, False, "sidecar"),
]
ON_BOTH_REPLICAS = [*product(["ab"], [outside, inside], [True], MODES)]
ON_BOTH_REPLICAS_IN_CI = [("ab", outside, True, "xattr"), ("ab", inside, True, "sidecar")]


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("heals_first", [False, True])
@pytest.mark.parametrize(
    ("names", "to", "leaves_a_copy", "mode"),
    with_ci_cases(ON_ONE_REPLICA + ON_BOTH_REPLICAS, ci=ON_ONE_REPLICA_IN_CI + ON_BOTH_REPLICAS_IN_CI),
)
def test_volume_never_writes_to_directory_moved_out_of_band(
    a, b, names, to, leaves_a_copy, mode, heals_first, is_running, caplog
):
    changed = [disk for disk in (a, b) if disk.name in names]
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), mode, is_running, partial(move_directory, changed, to, leaves_a_copy))
        assert not heals_first or vol.heal(verify=True).clean
        change(vol)
        assert vol.heal(verify=True).clean
    assert all(files(to(disk)) == BEFORE for disk in changed)
    assert common_files(a / "up/p", b / "up/p") == AFTER
    assert len(common_files(a, b)) == len(AFTER) + len(BEFORE) * (to is inside)
    assert "before they were replicated" not in caplog.text


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("name", "ab")
def test_directory_copied_with_dirty_flag_heals_and_stays_writable(a, b, name, mode):
    """The flag makes the outcome unknown, so the heal keeps both files although they are equal."""
    disk = a.with_name(name)
    with opened((a, b), mode, post_op_delay=60) as vol:
        vol.makedirs("/up/p")
        vol.write_bytes("/up/p/f", b"old")
        move_directory([disk], outside, True)
        assert vol.heal(verify=True).clean
        write_in_place(vol, "/up/p/f", b"new")
    assert files(outside(disk)) == {"f": b"old"}
    assert common_files(a, b)["up/p/f"] == b"new"


@pytest.mark.parametrize("detected", ["immediately", "after a write", "by a heal", "never"])
@pytest.mark.parametrize(
    ("name", "to", "leaves_a_copy", "mode"), with_ci_cases(ON_ONE_REPLICA, ci=ON_ONE_REPLICA_IN_CI)
)
def test_write_to_moved_open_file_reaches_path_or_fails(a, b, name, to, leaves_a_copy, mode, detected):
    written = b""
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), mode, True, list)
        writer, reader = (stack.enter_context(vol.open("/up/p/f", how)) for how in ("ab", "rb"))
        move_directory([a.with_name(name)], to, leaves_a_copy)
        for row in (b"1", b"2", b"3"):
            if (row, detected) in ((b"1", "immediately"), (b"2", "after a write")):
                assert vol.read_bytes("/up/p/f") == BEFORE["f"] + written
            elif (row, detected) == (b"2", "by a heal"):
                assert vol.heal(verify=True).clean
            with suppress(ReplicasDiffer):
                writer.write(row)
                written += row
        assert reader.pread(5, 0) == BEFORE["f"]
        assert vol.heal(verify=True).clean
    assert common_files(a, b)["up/p/f"] == BEFORE["f"] + written
    assert written == b"123" or detected != "never"


@pytest.mark.parametrize("mode", MODES)
def test_brick_detaches_more_moved_directories_than_its_eviction_limit(a, mode):
    names = [f"p/{number}" for number in range(handles.EVICTED_MAX + 3)]
    with opened([a], mode) as vol:
        for name in names:
            vol.makedirs(f"/up/{name}")
            vol.write_bytes(f"/up/{name}/f", b"old")
        move_directory([a], outside, True)
        for name in names:
            write_in_place(vol, f"/up/{name}/f", b"new")
    assert set(files(outside(a)).values()) == {b"old"}
    assert files(a) == {f"up/{name}/f": b"new" for name in names}


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("name", "ab")
def test_directory_renamed_on_sidecar_brick_becomes_independent(a, b, name, is_running):
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), "sidecar", is_running, partial(move_directory, [a.with_name(name)], inside, False))
        change(vol)
        assert vol.heal(verify=True).clean
    assert common_files(a / "old", b / "old") == BEFORE
    assert common_files(a / "up/p", b / "up/p") == AFTER


@pytest.mark.parametrize("discard", [False, True])
@pytest.mark.parametrize(("name", "mode"), with_ci_cases(product("ab", MODES), ci=[("a", "xattr"), ("b", "sidecar")]))
def test_edit_in_copied_directory_is_a_resolvable_conflict(a, b, name, mode, discard):
    disk = a.with_name(name)
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), mode, False, partial(move_directory, [disk], outside, True))
        (disk / "up/p/f").write_bytes(b"by hand")
        assert conflicts(vol.heal(verify=True)) == ["/up/p/f"]
        vol.heal(resolve=f"source={name}", discard=discard)
        assert vol.heal(verify=True).clean
    found = common_files(a / "up/p", b / "up/p")
    assert (BEFORE | {"f": b"by hand"}).items() <= found.items()
    assert not any(name.startswith(".volgraph") for name in found)
    assert discard or BEFORE["f"] in found.values()
    assert files(outside(disk)) == BEFORE


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("to", "leaves_a_copy"), [(outside, False), (outside, True), (inside, True)])
def test_fop_by_parent_gfid_spares_the_moved_directory(a, b, mode, to, leaves_a_copy):
    """Like a shell in a mount, the client looks up entries of the directory but never the directory itself."""
    with ExitStack() as stack:
        vol = in_use(stack, (a, b), mode, True, list)
        top, call = vol.graph.top, vol._wrapped._caller.making()
        at = Loc(parent=vol._wait(vol._wrapped._find, "/up/p", True).gfid, name=b"f")
        move_directory([a], to, leaves_a_copy)
        vol._wait(top.unlink, Call(), attrs.evolve(at, gfid=vol._wait(top.lookup, call, at).iatt.gfid))
        assert vol.heal(verify=True).clean
    assert files(to(a)) == BEFORE
    assert "up/p/f" not in common_files(a, b)


@pytest.mark.parametrize("first", ["read", "heal", "verify"])
@pytest.mark.parametrize("mode", MODES)
def test_moving_directory_out_of_source_still_heals_existing_files(a, b, mode, first, caplog):
    """Files that the other replica has an entry for get their latest data. A new file has left the volume."""
    with ExitStack() as stack:
        in_use(stack, (a, b), mode, True, list)
    with unmounted(b), opened((a, b), mode) as vol:
        change(vol)
    move_directory([a], outside, False)
    with opened((a, b), mode) as vol:
        assert first == "read" or vol.heal(verify=first == "verify").clean
        assert vol.read_bytes("/up/p/f") == AFTER["f"]
        assert vol.heal(verify=True).clean
        assert vol.health().verdict == "healthy"
        assert common_files(a / "up/p", b / "up/p") == {name: AFTER[name] for name in BEFORE}
        vol.write_bytes("/up/p/f", b"later")
    assert "moved out of a before they were replicated: 1\n" in caplog.text
    assert files(outside(a)) == AFTER


def test_failed_tree_search_does_not_clear_blame_of_stale_replica(a, b, c, monkeypatch):
    async def nowhere(*args):
        return None

    with opened((a, b, c), MODES[0]):
        pass
    with unmounted(c), opened((a, b, c), MODES[0]) as vol:
        vol.write_bytes("/f", b"old")
    with unmounted(b), unmounted(c), opened((a, b, c), MODES[0], quorum_type="none") as vol:
        write_in_place(vol, "/f", b"new")
        gfid = vol._wait(vol._wrapped._find, "/f", True).gfid
    with opened((a, b, c), MODES[0]) as vol:
        monkeypatch.setattr(TreeSearch, "find", nowhere)
        assert vol._wait(forget_moved_out_files, vol.graph.top, Run(), [gfid]) == []
