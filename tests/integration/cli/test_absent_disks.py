"""The bare mount point of an absent disk is never taken for an empty disk."""

import errno
import os
import shutil
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import VOLGRAPH, command, run_printed
from tests.support.gluster.volfiles import volume
from tests.support.init import FILES, files_in, fill, remote, serving, snapshot, succeeds
from tests.support.sharing.client_processes import client_process
from tests.support.status import printed_commands
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.sharing.successor import LAUNCHED_VARIABLE
from volgraph.translators import Afr, Posix

NEW_DISK = "volgraph init --new-disk m.vol"
RESUME = "volgraph init --resume m.vol"
STACKS = {"brick": "a", "pair": "ab", "mirror": "abc", "pool": "abn"}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_spec(stack, **options):
    for name in STACKS[stack]:
        os.makedirs(name, exist_ok=True)
    text = "".join(volume(name, "storage/posix", {"directory": name, **options}) for name in STACKS[stack])
    if stack == "pool":
        text += volume("pool", "cluster/unify", {"namespace": "n"}, "a", "b")
    elif stack != "brick":
        text += volume("mirror", "cluster/afr", {}, *STACKS[stack])
    Path("m.vol").write_text(text)


def create(stack, author):
    """Create a volume with the file /f. Return the directories of its bricks."""
    directories = [*STACKS[stack]]
    if author == "operator":
        write_spec(stack)
    elif stack == "pool":
        succeeds("init", "--pool", "m.vol", "a", "b")
        directories[-1] = "m.namespace"
    else:
        succeeds("init", *["--trash"] * (stack == "brick"), "m.vol", *directories)
    with volgraph.open_sync("m.vol") as vol:
        vol.put("/f", b"data")
    return directories


def unmount(*names):
    for name in names:
        os.rename(name, f"{name}.disk")
        os.mkdir(name)


def mount(*names):
    for name in names:
        os.rmdir(name)  # fails if anything was written on the mount point
        os.rename(f"{name}.disk", name)


def hinted(*words):
    done = command(*words)
    return printed_commands(done.stdout + done.stderr)


both_authors = pytest.mark.parametrize("author", ["init", "operator"])


@both_authors
@pytest.mark.parametrize("stack", STACKS)
def test_blank_directories_are_refused_until_the_disks_return(stack, author):
    directories = create(stack, author)
    unmount(*directories)
    before = snapshot()
    for source in "m.vol", volgraph.load("m.vol"):
        with pytest.raises(OSError, match="is not a brick") as caught, volgraph.open_sync(source):
            pass
        assert caught.value.errno in (errno.ENOTCONN, errno.ENODEV)
    for words in ("status", "m.vol"), ("ls", "m.vol:/"), ("heal", "m.vol"), ("accept", "m.vol", "a"):
        assert command(*words).returncode == 1
    assert command("init", "--resume", "m.vol").returncode != 0
    succeeds("check", "m.vol")
    assert snapshot() == before

    mount(*directories)
    assert succeeds("cat", "m.vol:/f") == "data"


@both_authors
@pytest.mark.parametrize("stack", ["brick", "pair", "pool"])
def test_hint_starts_afresh(stack, author):
    unmount(*create(stack, author))
    (hint,) = (each for each in hinted("ls", "m.vol:/") if each.startswith(NEW_DISK))
    assert hint in hinted("status", "m.vol")
    run_printed(hint)
    assert succeeds("ls", "m.vol:/") == ""
    succeeds("status", "--check", "m.vol")


@both_authors
@pytest.mark.parametrize("stack", ["pair", "mirror", "pool"])
def test_accept_formats_a_new_disk(stack, author):
    create(stack, author)
    blank = "b" if stack != "pool" or os.path.exists("a/f") else "a"
    unmount(blank)
    assert succeeds("cat", "m.vol:/f") == "data"
    assert not os.listdir(blank)
    assert f"volgraph accept m.vol {blank}" in hinted("status", "m.vol")
    succeeds("accept", "m.vol", blank)
    succeeds("status", "--check", "m.vol")


def refused(*words):
    """Return the hints of a command that must fail, and leave every mount point bare."""
    bare = [name for name in os.listdir() if os.path.isdir(name) and not os.path.exists(f"{name}/.glusterfs")]
    before = [os.listdir(name) for name in bare]
    done = command(*words)
    assert (done.returncode, [os.listdir(name) for name in bare]) == (1, before), done.stdout + done.stderr
    return printed_commands(done.stdout + done.stderr)


def test_refused_accepts_do_not_turn_mount_points_into_a_new_mirror():
    create("mirror", "init")
    unmount("b", "c")
    refused("accept", "m.vol", "b")
    unmount("a")
    mount("b")
    refused("accept", "m.vol", "a")
    unmount("b")
    refused("accept", "--anyway", "m.vol", "a")
    refused("cp", "m.vol", "m.vol:/new")
    mount(*"abc")
    assert succeeds("cat", "m.vol:/f") == "data"


@pytest.mark.parametrize("has_owner", [False, True], ids=["alone", "running owner"])
def test_majority_of_new_disks_is_accepted_one_by_one_with_anyway(has_owner):
    create("mirror", "init")
    with client_process(os.path.abspath("m.vol")) if has_owner else nullcontext():
        unmount("a", "b")
        assert refused("accept", "m.vol", "a") == ["volgraph accept --anyway m.vol a"]
        command("accept", "--anyway", "m.vol", "a")
        assert not os.listdir("b")
        assert "volgraph accept m.vol b" in hinted("status", "m.vol")
        succeeds("accept", "--anyway", "m.vol", "b")
        succeeds("status", "--check", "m.vol")
    assert files_in("a")["f"] == files_in("b")["f"] == "data"


def test_new_disk_of_a_pair_is_accepted_through_a_running_owner():
    create("pair", "init")
    with client_process(os.path.abspath("m.vol")):
        unmount("b")
        succeeds("accept", "m.vol", "b")
    assert files_in("b")["f"] == "data"


@pytest.mark.parametrize("strict", ["on", "off"])
def test_accept_formats_nothing_while_a_sibling_may_have_newer_files(strict):
    write_spec("mirror")
    Path("m.vol").write_text(Path("m.vol").read_text().replace("/afr", f"/afr\noption strict-writes {strict}"))
    succeeds("mkdir", "m.vol:/d")
    unmount("b")
    os.rename("c", "c.disk")
    refused("accept", "--anyway", "m.vol", "b")


def test_hints_fill_the_new_disk_of_a_mirror_that_does_not_identify_its_disks():
    write_spec("mirror")
    Path("m.vol").write_text(Path("m.vol").read_text().replace("/afr", "/afr\noption known-children off"))
    with volgraph.open_sync("m.vol") as vol:
        vol.put("/f", b"data")
    unmount("b")
    for hint in refused("accept", "m.vol", "b"):
        run_printed(hint)
    assert files_in("a") == files_in("b") == {"f": "data"}


def test_accept_does_not_format_a_directory_with_files():
    create("mirror", "init")
    unmount("b")
    fill("b")
    refused("accept", "--anyway", "m.vol", "b")


def test_accept_does_not_format_a_replica_that_cannot_be_added_yet():
    create("pair", "init")
    added = "".join(volume(name, "storage/posix", {"directory": name, "auto-format": "off"}) for name in "cd")
    Path("m.vol").write_text(added + Path("m.vol").read_text().replace("subvolumes a b", "subvolumes a b c d"))
    os.mkdir("c")
    os.mkdir("d")
    refused("accept", "--anyway", "m.vol", "c")


def test_accept_of_a_mirror_leaves_its_blank_replicas_to_it():
    succeeds("init", "--pool", "--replicas", "3", "m.vol", *"abcdef")
    unmount("d", "e")
    assert refused("accept", "m.vol", "mirror2") == [f"volgraph accept m.vol {name}" for name in "de"]
    for name in "de":
        command("accept", "--anyway", "m.vol", name)
    succeeds("status", "--check", "m.vol")


STACKS_WITH_A_SURVIVOR = [("pair", "a"), ("pair", "b"), ("mirror", "ab"), ("mirror", "bc"), ("pool", "an")]


@pytest.mark.parametrize(("stack", "lost"), STACKS_WITH_A_SURVIVOR)
def test_hints_replace_the_blank_disks_without_a_loop(stack, lost):
    create(stack, "operator")
    unmount(*lost)
    followed, hints = [], hinted("status", "m.vol")
    while steps := [hint for hint in hints if hint.split()[1] in ("accept", "adopt")]:
        followed.append(steps[0])
        assert len(followed) <= 2 * len(lost), followed  # a disk may need `--anyway`, and a namespace a second `adopt`
        done = command(*steps[0].split()[1:])
        anyway = [hint for hint in printed_commands(done.stdout + done.stderr) if "--anyway" in hint]
        hints = anyway or hinted("status", "m.vol")
    assert all(os.path.isdir(f"{name}/.glusterfs") for name in lost)
    succeeds("status", "--check", "m.vol")


def test_accept_formats_the_only_disk_of_a_pool():
    succeeds("init", "--pool", "m.vol", "a")
    unmount("a")
    assert "volgraph accept m.vol a" in hinted("status", "m.vol")
    succeeds("accept", "m.vol", "a")
    succeeds("status", "--check", "m.vol")


def test_accept_formats_all_disks_of_a_mirror_in_a_pool():
    succeeds("init", "--pool", "--replicas", "2", "m.vol", *"abcd")
    unmount("c", "d")
    assert "volgraph accept m.vol mirror2" in hinted("status", "m.vol")
    succeeds("accept", "m.vol", "mirror2")
    succeeds("status", "--check", "m.vol")


@pytest.mark.parametrize("new", ["b", "bc"])
def test_accept_formats_the_further_disks_of_a_new_mirror_in_a_pool(new):
    succeeds("init", "--pool", "m.vol", "a")
    added = "".join(volume(name, "storage/posix", {"directory": name, "auto-format": "off"}) for name in new)
    added += volume("both", "cluster/afr", {}, "a", *new)
    text = Path("m.vol").read_text().replace("subvolumes a", "subvolumes both")
    Path("m.vol").write_text(text.replace("volume pool", f"{added}volume pool"))
    for name in new:
        os.mkdir(name)
    for name in new:
        assert not os.listdir(name)
        assert f"volgraph accept m.vol {name}" in hinted("status", "m.vol")
        command("accept", "m.vol", name)
        assert os.path.isdir(f"{name}/.glusterfs")


@both_authors
def test_adopt_rebuilds_a_blank_namespace(author):
    unmount(create("pool", author)[-1])
    assert "volgraph adopt m.vol" in hinted("status", "m.vol")
    succeeds("adopt", "m.vol")
    assert succeeds("cat", "m.vol:/f") == "data"


@both_authors
def test_pool_uses_a_disk_that_is_mounted_late(author):
    create("pool", author)
    late = "a" if os.path.exists("a/f") else "b"
    unmount(late)
    with volgraph.open_sync("m.vol") as vol:
        vol.mkdir("/meanwhile")
        mount(late)
        wait_until(lambda: vol.health().verdict == "healthy")
        assert vol.read_bytes("/f") == b"data"


# --- which specs have a record ----------------------------------------------------------------------------------------


def test_copy_of_a_spec_from_init_formats_nothing():
    unmount(*create("mirror", "init"))
    shutil.copy("m.vol", "copy.vol")
    assert command("ls", "copy.vol:/").returncode == 1
    mount(*"abc")


def test_edited_spec_formats_only_other_directories():
    create("brick", "operator")
    unmount("a")
    os.mkdir("other")
    text = Path("m.vol").read_text()
    volgraph.parse(text.replace("directory a", "directory other")).save("m.vol")
    assert succeeds("ls", "m.vol:/") == ""
    volgraph.parse(f"# edited\n{text}").save("m.vol")
    assert command("ls", "m.vol:/").returncode == 1


def test_status_and_check_record_nothing():
    write_spec("mirror")
    before = snapshot()
    succeeds("status", "m.vol")
    succeeds("check", "m.vol")
    assert snapshot() == before


def test_auto_format_on_formats_again():
    write_spec("pair", **{"auto-format": "on"})
    succeeds("mkdir", "m.vol:/d")
    unmount("a", "b")
    assert (succeeds("ls", "m.vol:/"), os.path.exists(".m.vol.bricks")) == ("", False)


def test_translators_format_new_directories():
    for _ in range(2):
        for name in "abc":
            shutil.rmtree(name, ignore_errors=True)
            os.mkdir(name)
        with volgraph.open_sync(Afr("mirror", [Posix(name, directory=name) for name in "abc"])) as vol:
            vol.mkdir("/new")
    assert sorted(os.listdir()) == [*"abc"]


def test_reload_formats_no_mount_point():
    create("mirror", "operator")
    unmount("c")
    with volgraph.open_sync("m.vol", reloadable=True) as vol:
        Path("m.vol").write_text(Path("m.vol").read_text().replace("cluster/afr", "cluster/afr\noption quorum-wait 1"))
        vol.reconfigure()
    mount("c")


def test_successor_formats_no_mount_point():
    create("mirror", "operator")
    unmount("c")
    words = [*VOLGRAPH, "keep", "--until-idle", "0.1", "-"]
    environment = {**os.environ, LAUNCHED_VARIABLE: "1"}
    subprocess.run(words, input=Path("m.vol").read_bytes(), env=environment, check=True, timeout=HANG_SECONDS)
    mount("c")


def test_init_discards_the_record_of_a_former_spec():
    for path in create("pair", "init"):
        shutil.rmtree(path)
    os.unlink("m.vol")
    create("pair", "init")


# --- servers ----------------------------------------------------------------------------------------------------------


def test_new_disk_of_a_server_is_formatted_only_on_request():
    fill("a")
    succeeds("init", "m.vol", "a", *remote("b"), "c")
    with serving("b"):
        succeeds("init", "--resume", "m.vol")
    unmount("b")
    for words in ("serve", "m.b.vol"), ("init", "--resume", "m.b.vol"):
        assert hinted(*words) == ["volgraph init --new-disk m.b.vol b"]
    assert not os.listdir("b")

    run_printed("volgraph init --new-disk m.b.vol b")
    with serving("b"):
        succeeds("accept", "m.vol", "b")
    assert files_in("b") == FILES


def test_resume_formats_the_brick_of_a_copied_server_spec():
    output = succeeds("init", "m.vol", "a", f"srv.invalid:{os.path.abspath('far')}")
    assert "volgraph init --resume m.srv.vol && volgraph serve m.srv.vol" in output
    os.mkdir("far")
    succeeds("init", "--resume", "m.srv.vol")
    assert succeeds("ls", "m.srv.vol:/") == ""


def test_init_can_be_repeated_with_the_unused_bricks_of_local_servers():
    for _ in range(2):
        succeeds("init", "m.vol", *remote("a", "b"))
        for path in Path().glob("*.vol"):
            path.unlink()


@pytest.mark.parametrize("words", [["m.vol", "x"], ["--pool", "m.vol"], ["--mount", "mnt", "m.vol"]], ids=" ".join)
def test_new_disk_refuses_other_arguments(words):
    unmount(*create("pair", "operator"))
    assert command("init", "--new-disk", *words).returncode == 2
    mount("a", "b")


def test_new_disk_formats_nothing_if_a_directory_has_files():
    unmount(*create("pair", "init"))
    fill("b")
    refused("init", "--new-disk", "m.vol")
    assert "move the files out of" in command("init", "--new-disk", "m.vol").stderr
    shutil.rmtree("b")
    os.makedirs("b/lost+found")
    run_printed(NEW_DISK)


# --- hints after init -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("flags", [[], ["--recommended"]], ids=["plain", "recommended"])
def test_status_of_an_unfinished_init_names_resume(flags):
    fill("a", {"f": "one"})
    fill("b", {"f": "another"})
    assert command("init", *flags, "--merge", "m.vol", "a", "b", "c").returncode == 1
    hints = hinted("status", "m.vol")
    assert (RESUME in hints, "volgraph convert m.vol" in hints) == (True, False)


def test_status_names_resume_for_a_member_that_init_has_not_formatted_yet():
    succeeds("init", "m.vol", "a", *remote("b"))
    with serving("b"):
        assert hinted("status", "m.vol")[0] == RESUME
        run_printed(RESUME)
        succeeds("status", "--check", "m.vol")


def test_pair_that_was_created_on_a_mount_point_takes_in_the_real_disk():
    create("pair", "init")
    shutil.rmtree("b")
    fill("b")
    assert "first move its files out of" in command("status", "m.vol").stdout
    for name in os.listdir("b"):
        os.rename(f"b/{name}", name)
    run_printed(hinted("status", "m.vol")[0])
    assert files_in("b") == {"f": "data"}
