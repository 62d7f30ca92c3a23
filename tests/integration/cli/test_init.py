"""`volgraph init` keeps every file, and changes nothing if it refuses."""

import errno
import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import VOLGRAPH, command, run_printed, shell, shell_environment, shell_words
from tests.support.docs import code_blocks
from tests.support.init import FILES, files_in, fill, refused, remote, snapshot, strict_mirrors, succeeds
from tests.support.mirror_kinds import PAIR, RECOMMENDED, on_both_kinds
from tests.support.waiting import HANG_SECONDS
from volgraph.cli.common import UsageError
from volgraph.cli.init_specs import Member, Specs, parse_member, with_names, with_ports
from volgraph.graph.graph import written_children
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Posix


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# --- local members ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "members", "source"),
    [("", "ab", "a"), ("--glusterfs-rules", "abc", "b"), ("", "abc", "a"), ("--recommended", "abc", "c")],
)
def test_init_copies_existing_files_to_other_members(flags, members, source):
    fill(source)
    Path(source).chmod(0o750)
    succeeds("init", *flags.split(), "m.vol", *members)

    assert [files_in(member) for member in members] == [FILES] * len(members)
    assert {stat.S_IMODE(os.stat(member).st_mode) for member in members} == {0o750}
    succeeds("status", "--check", "m.vol")


@pytest.mark.parametrize("flags", [[], ["--glusterfs-rules"]], ids=" ".join)
def test_init_accepts_empty_members_with_different_modes(flags):
    for name, mode in (("a", 0o700), ("b", 0o755), ("c", 0o775)):
        Path(name).mkdir()
        Path(name).chmod(mode)
    succeeds("init", *flags, "m.vol", "a", "b", "c")

    assert {stat.S_IMODE(os.stat(member).st_mode) for member in "abc"} == {0o700}


@pytest.mark.parametrize(("spec", "kind"), [("-my #1 $spec.vol", PAIR), ("m.yaml", RECOMMENDED)], ids=str)
def test_init_handles_special_characters_in_paths(spec, kind):
    members = ['it\'s "a" #1', "${b} `c` \\", "~", "volume", "./a:b", os.fsdecode(b"caf\xe9")]
    fill(members[0])
    succeeds("init", *kind.init_flags, "--", spec, *members)

    assert [files_in(member) for member in members] == [FILES] * len(members)


def test_symlinked_member_is_resolved():
    fill("real")
    os.symlink("real", "link")
    succeeds("init", "m.vol", "link", "b")
    os.unlink("link")

    succeeds("status", "--check", "m.vol")
    assert files_in("b") == FILES


def test_spec_and_members_can_be_moved_together():
    fill("old/a")
    succeeds("init", "--recommended", "old/m.vol", "old/a", "old/b", "old/c")
    os.rename("old", "new")

    assert succeeds("cat", "new/m.vol:/letter") == "dear"


def test_several_members_with_files_are_merged_only_on_request():
    fill("a", {"both": "one", "only-a": "a"})
    fill("b", {"both": "two", "only-b": "b"})
    for member in "ab":
        os.utime(f"{member}/both", (1000, 1000))
    assert "--merge" in refused("m.vol", "a", "b")

    done = command("init", "--merge", "m.vol", "a", "b")
    assert (done.returncode, "conflict     /both" in done.stdout) == (1, True)
    assert files_in("a") == {"both": "one", "only-a": "a", "only-b": "b"}
    assert files_in("b") == {"both": "two", "only-a": "a", "only-b": "b"}
    succeeds("resolve", "m.vol", "source=a")
    succeeds("init", "--resume", "m.vol")


def test_pool_adopts_files_of_all_members():
    fill("a")
    fill("b", {"letter": "other"})
    assert "letter.from-b" in succeeds("init", "--pool", "p.vol", "a", "b", "c")

    succeeds("cp", "-r", "p.vol:", "out")
    assert files_in("out") == {**FILES, "letter.from-b": "other"}
    bricks = volgraph.link(volgraph.load("p.vol")).find(Posix)
    assert [brick.health_check_interval for brick in bricks] == [0] * 4
    succeeds("status", "--check", "p.vol")


@pytest.mark.parametrize("flags", [[], ["--recommended"], ["--glusterfs-rules"]], ids=" ".join)
def test_init_tree_groups_local_members_and_copies_files(flags):
    fill("d")
    succeeds("init", "--tree", *flags, "t.vol", *"abcde")

    pairs = written_children(volgraph.link(volgraph.load("t.vol")).top)
    assert [[leaf.name for leaf in pair.children] for pair in pairs] == [["a", "b"], ["c", "d", "e"]]
    assert strict_mirrors("t.vol") == ([] if "--glusterfs-rules" in flags else ["mirror"])
    assert [files_in(member) for member in "abcde"] == [FILES] * 5
    succeeds("status", "--check", "t.vol")


def test_dry_run_prints_spec_and_changes_nothing():
    fill("a")
    before = snapshot()
    printed = succeeds("init", "--dry-run", "--mount", "mnt", "m.vol", "a", "b")

    assert snapshot() == before
    succeeds("init", "m.vol", "a", "b")
    assert Path("m.vol").read_text() == printed


@pytest.mark.parametrize("shape", [[], ["--pool"], ["--tree"], ["--pool", "--replicas=2"]], ids=" ".join)
def test_init_sets_up_working_trash_and_offsite_copy(shape):
    fill("a")
    succeeds("init", *shape, "--trash", "--offsite", "far", "m.vol", *"abcd")
    succeeds("heal", "m.vol")
    assert {name: Path("far", name).read_text() for name in FILES} == FILES

    succeeds("rm", "m.vol:/letter")
    succeeds("trash", "restore", "m.vol", "/letter")
    assert succeeds("cat", "m.vol:/letter") == "dear"


def test_init_places_bucket_follower_below_the_trash():
    pytest.importorskip("obstore")
    printed = succeeds("init", "--dry-run", "--trash", "--offsite", "s3://bucket/my photos", "m.vol", "a")

    *_, mirror, offsite, trash = volgraph.link(volgraph.parse(printed.replace("directory a", "directory /a"))).nodes
    assert ([*trash.children], [*offsite.children], offsite.url) == ([offsite], [mirror], "s3://bucket/my photos")


def test_init_examples_of_the_reference_create_their_specs(tmp_path):
    pytest.importorskip("cryptography")  # for the certificates of --deploy
    script = "".join(text for kind, text in code_blocks("docs/reference/commands/init.md") if kind == "sh")
    for line in script.splitlines():
        if line.startswith("volgraph "):
            run_printed(line)
        else:
            shell(line, tmp_path)

    assert {path.stem for path in Path().glob("*.vol")} == set(
        re.findall(r"^volgraph init (?!--deploy).*?(\w+)\.vol", script, re.M)
    )
    assert "option strict-writes on" in Path("cluster/client/data.vol").read_text()


KILLED = """
import os, signal, sys
from volgraph.cli.heal_output import ProgressLine
from volgraph.cli.main import main

def healed(self, count):
    if any(name != ".glusterfs" for name in os.listdir("b")):
        ProgressLine.healed = lambda self, count: None
        os.kill(os.getpid(), signal.{signal})

ProgressLine.healed = healed
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize(("signal", "kind"), [("SIGKILL", PAIR), ("SIGINT", RECOMMENDED)], ids=str)
def test_partly_filled_replica_never_serves_alone_and_init_resumes(signal, kind):
    files = {f"{'d/' * depth}f": "text" for depth in range(20)}
    fill("a", files)
    done = subprocess.run(
        [VOLGRAPH[0], "-c", KILLED.format(signal=signal), "init", *kind.init_flags, "m.vol", *kind.replicas],
        env=shell_environment(),
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert done.returncode != 0
    assert files_in("b") != files
    assert signal == "SIGKILL" or "volgraph init --resume m.vol" in done.stderr

    assert command("status", "--check", "m.vol").returncode == 1
    os.rename("a", "unplugged")
    assert command("ls", "m.vol").returncode == 1
    os.rename("unplugged", "a")
    succeeds("init", "--resume", "m.vol")
    assert files_in("a") == files_in("b") == files
    succeeds("status", "--check", "m.vol")


@on_both_kinds
def test_init_resume_does_not_resurrect_deleted_files(mirror_kind):
    fill("a", {"f": "text"})
    succeeds("init", *mirror_kind.init_flags, "m.vol", *mirror_kind.replicas)
    os.rename("a", "unplugged")
    succeeds("rm", "m.vol:/f")
    assert command("init", "--resume", "m.vol").returncode == 1
    os.rename("unplugged", "a")
    succeeds("init", "--resume", "m.vol")
    if mirror_kind.is_recommended:  # init has nothing left to do for a converted mirror
        succeeds("heal", "m.vol")

    assert files_in("a") == files_in("b") == {}


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "words",
    [
        "taken.vol a b",
        "dangling a b",
        "m.vol a a/trip",
        "m.vol a/new a",
        "m.vol a link",
        "m.vol b link/trip a",
        "m.vol / b",
        "m.vol a dangling",
        "m.vol a taken.vol",
        "m.vol a unmounted/photos",
        "a/m.vol a b",
        "link/m.vol a b",
        "missing/m.vol a b",
        "m.vol a b --mount a",
        "m.vol a b --mount link/mnt",
        "m.vol a b --mount b/mnt",
        "m.vol a b --mount full",
        "m.vol a b --mount missing/mnt",
        "unmounted/m.vol a b --mount unmounted",
        "m.vol a 127.0.0.1:$PWD/a/trip",
        "m.vol a 127.0.0.1:$PWD/full",
        "--pool full.vol a b",
        "m.vol a b --offsite full",
        "m.vol a b --offsite a/far",
        "m.vol a b --offsite unknown://bucket",
    ],
)
def test_init_refuses_unsafe_paths_without_changing_anything(words):
    fill("a")
    fill("full")
    fill("full.namespace")
    Path("taken.vol").write_text("mine")
    Path("unmounted").mkdir()
    os.symlink("a", "link")
    os.symlink("nowhere", "dangling")

    refused(*[word.replace("$PWD", os.getcwd()) for word in words.split()])


@pytest.mark.parametrize(
    "words",
    [
        ("m.vol", "a"),
        (".", "a", "b"),
        ("--tree", "m.vol", "a", "b", "c"),
        ("m.vol", "a", ""),
        ("m.vol", "a", "line\nbreak"),
        ("m.vol", "a", "localhost:relative"),
        ("m.vol", "a", "anna@localhost:/b"),
        ("m.vol", "a", "localhost:70000:/b"),
        ("m.vol", "localhost:24100:/a", "127.0.0.1:24100:/b"),
        ("--resume", "m.vol", "a", "b"),
    ],
)
def test_invalid_init_arguments_exit_2(words):
    refused(*words, status=2)


@pytest.mark.parametrize("member", ["disk/deep/a", "disk/deep/a/trip", "disk"])
def test_brick_of_another_volume_is_refused(member):
    fill("disk/deep/a")
    succeeds("init", "old.vol", "disk/deep/a", "b")

    for options in ((), ("--merge",), ("--pool",)):
        assert "another volume" in refused(*options, "new.vol", member, "c", "d")


def test_unreadable_directory_is_refused_by_name(monkeypatch):
    def scandir(path, real=os.scandir):
        if str(path).endswith("/a/trip"):
            raise PermissionError(errno.EACCES, "denied", path)
        return real(path)

    fill("a")
    monkeypatch.setattr(os, "scandir", scandir)
    assert "a/trip" in refused("m.vol", "a", "b")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to become another user")
def test_unprivileged_init_tolerates_unreadable_lost_and_found():
    script = """
import os, sys
from volgraph.cli.main import main
main(["init", "imports.vol", "x", "y"])  # the user may be unable to read the modules that these import
main(["status", "--check", "imports.vol"])
os.setgid(77), os.setuid(77)
for spec in ("lost.vol", "m.vol"):
    assert main(["init", spec, "a", "b"]) == 0
sys.exit(main(["status", "--check", "m.vol"]))
"""
    with tempfile.TemporaryDirectory() as top:
        fill(f"{top}/a")
        shell("mkdir b; chown -R 77:77 .; mkdir -m 700 a/lost+found b/lost+found", Path(top))
        shell(f"python -c {shlex.quote(script)}", Path(top))
        assert files_in(f"{top}/b") == FILES


@pytest.fixture
def one_free_mib(monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((4096, 4096, 999, 256, 256, 9, 9, 9, 0, 255)))
    monkeypatch.setattr("volgraph.cli.init_local.COMPRESSING", ())


@pytest.mark.usefixtures("one_free_mib")
def test_space_check_sums_replicas_on_one_file_system():
    fill("a", {"big": os.urandom(350_000).hex()})
    os.link("a/big", "a/link")
    with open("a/sparse", "wb") as file:
        file.truncate(4 << 20)
    succeeds("init", "--dry-run", "m.vol", "a", "b")
    assert "not enough space" in refused("m.vol", "a", "b", "c")
    succeeds("init", "--dry-run", "--pool", "m.vol", "a", "b", "c")

    shell("cp -a a b", Path.cwd())
    succeeds("init", "--dry-run", "--merge", "m.vol", "a", "b", "c")


def test_replicas_on_one_file_system_get_a_warning():
    assert "share a file system" in command("init", "m.vol", "a", "b").stderr
    assert command("init", "--pool", "p.vol", "c", "d").stderr == ""


@pytest.mark.parametrize("pattern", ["d/{}", "{}/f"])
@pytest.mark.parametrize("walk", ["checking", "measuring"])
def test_walks_show_progress_and_stop_on_interrupt(monkeypatch, pattern, walk):
    def say(self, text):
        if self._title.startswith(walk):
            shown.append(text)
            signal.raise_signal(signal.SIGINT)

    shown = []
    fill("a", {pattern.format(number): "" for number in range(250)})
    monkeypatch.setattr("volgraph.cli.common.PeriodicProgress.set_text", say)
    refused("m.vol", "a", "b", status=130)
    assert shown == ["100 entries"]


def as_fuse(monkeypatch):
    monkeypatch.setattr(Disk, "mounts", lambda self: b"1 0 8:1 / / rw - fuseblk /dev/sda1 rw\n")


def test_init_and_check_refuse_a_file_system_without_symlinks(monkeypatch):
    def symlink(*args, **kwargs):
        raise OSError(errno.ENOSYS, "not implemented")

    fill("a")
    Path("m.vol").write_text("volume usb type storage/posix option directory new end-volume\n")
    as_fuse(monkeypatch)
    monkeypatch.setattr(Disk, "symlink", symlink)

    assert "(fuseblk)" in refused("new.vol", "a", "b")
    done = command("check", "m.vol")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("m.vol:1:48: ")
    assert "(fuseblk)" in done.stderr


def test_check_leaves_no_trace_of_its_probe(monkeypatch):
    Path("a").mkdir()
    os.utime("a", (1000, 1000))
    Path("m.vol").write_text("volume usb type storage/posix option directory a end-volume\n")
    as_fuse(monkeypatch)

    succeeds("check", "m.vol")
    assert (os.listdir("a"), os.stat("a").st_mtime) == ([], 1000)


# --- remote members ---------------------------------------------------------------------------------------------------


@pytest.fixture
def follow_steps():
    """A function that starts the servers as init's output instructs, and runs its last command."""

    def serve_in_shell(line):
        script = line.replace("volgraph serve", "exec volgraph serve")
        server = subprocess.Popen(script, shell=True, env=shell_environment(), stdout=subprocess.PIPE, text=True)
        servers.callback(servers.enter_context(server).terminate)
        assert any(each.startswith("serving ") for each in server.stdout)

    def serve_in_process(line):
        *preparations, serve = line.split(" && ")
        for each in preparations:
            run_printed(each)
        servers.enter_context(volgraph.open_sync(shell_words(serve)[-1]))

    def follow(output, in_shell=False):
        *starts, finish = [line.strip() for line in output.splitlines() if line.startswith("    ")]
        for line in starts:
            (serve_in_shell if in_shell else serve_in_process)(line)
        return command(*shlex.split(finish)[1:])

    with ExitStack() as servers:
        yield follow


def test_printed_commands_finish_mirror_with_server(follow_steps):
    fill("it's $here")
    output = succeeds("init", "--recommended", "my photos.vol", "it's $here", *remote("far #1"), "c")
    assert {stat.S_IMODE(path.stat().st_mode) for path in Path().glob("*.vol")} == {0o600}
    assert volgraph.link(volgraph.load("my photos.vol")).top.children[1].password not in output

    done = follow_steps(output, in_shell=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert files_in("far #1") == FILES
    succeeds("status", "--check", "my photos.vol")


def test_printed_commands_finish_pool_with_server(follow_steps):
    fill("far")
    assert follow_steps(succeeds("init", "--pool", "p.vol", "near", *remote("far"))).returncode == 0

    assert succeeds("cat", "p.vol:/trip/beach.jpg") == "sand"


def test_printed_commands_finish_offsite_server(follow_steps):
    fill("a")
    done = follow_steps(succeeds("init", "--offsite", *remote("far"), "m.vol", "a"))

    assert done.returncode == 0, done.stdout + done.stderr
    succeeds("heal", "m.vol")
    assert {name: Path("far", name).read_text() for name in FILES} == FILES


@pytest.mark.parametrize("flags", [[], ["--glusterfs-rules"]], ids=" ".join)
def test_printed_commands_finish_tree(follow_steps, flags):
    fill("d")
    done = follow_steps(succeeds("init", "--tree", *flags, "t.vol", *remote(*"abcd")))

    assert done.returncode == 0, done.stdout + done.stderr
    assert [files_in(member) for member in "abcd"] == [FILES] * 4
    assert [child.name for child in written_children(volgraph.link(volgraph.load("t.vol")).top)] == ["pair1", "pair2"]
    assert strict_mirrors("t.vol") == ([] if flags else ["mirror"])
    succeeds("status", "--check", "t.vol")


def test_resume_does_not_convert_a_plain_mirror_of_served_mirrors(follow_steps):
    fill("d")
    output = succeeds("init", "--tree", "--glusterfs-rules", "t.vol", *remote(*"abcdef"))
    Path("t.vol").write_text(Path("t.vol").read_text().replace("  option strict-writes off\n", ""))

    done = follow_steps(output)
    assert done.returncode == 0, done.stdout + done.stderr
    assert ([files_in(member) for member in "abcdef"], strict_mirrors("t.vol")) == ([FILES] * 6, [])


def test_printed_commands_finish_pool_of_served_mirrors(follow_steps):
    fill("e")
    done = follow_steps(succeeds("init", "--pool", "--replicas", "3", "p.vol", *remote(*"abcdef")))

    assert done.returncode == 0, done.stdout + done.stderr
    assert len([*Path().glob("p.*.vol")]) == 6
    succeeds("init", "--resume", "p.vol")
    assert strict_mirrors("p.vol") == ["mirror1", "mirror2", "namespace"]
    assert succeeds("cat", "p.vol:/trip/beach.jpg") == "sand"
    succeeds("status", "--check", "p.vol")


@pytest.mark.parametrize("shape", ["mirror", "--tree", "--tree --glusterfs-rules"])
def test_files_on_a_server_are_merged_only_on_request(follow_steps, shape):
    fill("a")
    others = ["m.vol", "a", *remote("b")] if shape == "mirror" else [*shape.split(), "m.vol", "a", "c", *remote(*"bd")]
    output = succeeds("init", *others)
    fill("b", {"deleted long ago": "old"})  # init cannot see the files of a real server

    done = follow_steps(output)
    assert (done.returncode, "--merge" in done.stderr) == (1, True)
    assert (sorted(os.listdir("a")), files_in("b")) == (["letter", "trip"], {"deleted long ago": "old"})
    succeeds("init", "--resume", "--merge", "m.vol")
    assert files_in("a") == files_in("b") == {**FILES, "deleted long ago": "old"}


@pytest.mark.parametrize("options", [["--merge"], ["--pool"]])
def test_server_with_brick_of_another_volume_is_refused(follow_steps, options):
    fill("a")
    output = succeeds("init", *options, "m.vol", "a", *remote("b"))
    shutil.rmtree("b")
    fill("b", {"theirs": "text"})
    succeeds("init", "other.vol", "b", "c")

    done = follow_steps(output)
    assert (done.returncode, "belongs to" in done.stderr) == (1, True)
    assert (files_in("a"), files_in("b")) == (FILES, {"theirs": "text"})


def test_space_of_server_is_checked_before_copy(follow_steps, monkeypatch):
    fill("a")
    output = succeeds("init", "m.vol", "a", *remote("b"))
    monkeypatch.setattr("volgraph.cli.init.bytes_by_holders", lambda *args: Counter({frozenset("a"): 1 << 60}))

    done = follow_steps(output)
    assert (done.returncode, "not enough space" in done.stderr, files_in("b")) == (1, True, {})


def test_recovered_client_spec_lacks_only_the_password(follow_steps):
    fill("a")
    members = ["a", *remote("b")]
    follow_steps(succeeds("init", "m.vol", *members), in_shell=True)
    password = volgraph.link(volgraph.load("m.vol")).top.children[1].password
    os.unlink("m.vol")

    done = command("init", "m.vol", *reversed(members))
    assert (done.returncode, "password" in done.stderr) == (1, True), done.stderr
    Path("m.vol").write_text(done.stdout.replace("FILL-IN", password))
    succeeds("status", "--check", "m.vol")


# --- names and addresses ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("members", "names"),
    [
        ("/mnt/a/photos /mnt/b/photos", "a b"),
        ("/srv/photos nas.invalid:/srv/photos", "photos nas"),
        ("nas.invalid:/one nas.invalid:/two", "one two"),
        ("/mirror /dirty", "disk1 disk2"),
        ("/фото /b", "disk1 disk2"),
    ],
)
def test_member_names_derive_from_path_or_host(members, names):
    assert [each.name for each in with_names([*map(parse_member, members.split())])] == names.split()


def test_members_on_one_host_get_different_ports():
    members = map(parse_member, ["localhost:/a", "127.0.0.1:24007:/b", "[::1]:/c", "/d"])
    assert [each.port for each in with_ports([*members])] == [24008, 24007, 24007, 0]
    with pytest.raises(UsageError):
        parse_member("localhost://a")


def test_generated_servers_get_distinct_passwords_and_matching_bind_addresses():
    specs = Specs("m.vol")
    specs.mirror([Member("/a", "localhost", 24007, "a"), Member("/b", "nas.invalid", 24007, "b")])

    servers = [volgraph.link(volgraph.parse(file.text())).top for file in specs.servers]
    assert [server.bind_address for server in servers] == ["127.0.0.1", "0.0.0.0"]
    assert len({server.auth_password["volgraph"] for server in servers}) == 2
