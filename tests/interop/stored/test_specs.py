"""Specs and deployment directories that a release has written, and specs that `init` recovers from its bricks."""

import re
import shlex
import shutil
from contextlib import ExitStack
from itertools import product

import pytest

import volgraph
from tests.support.commands import command, shell
from tests.support.gluster.real_gluster import free_port
from tests.support.releases.checkouts import CURRENT, FIRST, THIRD, since
from tests.support.releases.volumes import assert_clean, first_and_last, session, succeed, writes
from volgraph.cli.main import _parse

# --- specs from init --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("version", "flags", "names"),
    [
        *product(since(THIRD), [""], ["ab", "abc"]),
        *product(since("0.4.0"), ["--strict"], ["abc"]),
        *product(since("0.5.0"), ["--recommended"], ["abc"]),
    ],
)
def test_spec_from_released_init_opens(release, flags, names, tmp_path, run):
    spec = tmp_path / "data.vol"
    release.command("init", *flags.split(), spec, *(tmp_path / name for name in names))
    release.play(session(spec, writes({"f": b"data"})))

    succeed(run, "check", spec)
    assert succeed(run, "cat", f"{spec}:/t/f") == "data"
    assert_clean(run, spec, names)


# --- lost specs -------------------------------------------------------------------------------------------------------


OLD_MIRROR, OLD_POOL = "afr subvolumes C A B", "unify option namespace B subvolumes C A"


def released_volume(release, cluster, directory):
    """Let a release store a file on the bricks `a`, `b` and `c`. Return its spec, which is also the file's text."""
    spec = directory / "lost.vol"
    for name in "abc":
        (directory / name).mkdir()
    nodes = [f"{name.upper()} type storage/posix option directory {directory / name}" for name in "abc"]
    spec.write_text("".join(f"volume {node} end-volume\n" for node in (*nodes, f"old type cluster/{cluster}")))
    release.command("cp", spec, f"{spec}:/file")
    return spec


@pytest.mark.parametrize(
    ("version", "cluster"), [(FIRST, OLD_MIRROR), *product(since("0.2.0"), [OLD_MIRROR, OLD_POOL])]
)
def test_init_rewrites_the_spec_of_released_bricks(release, cluster, tmp_path):
    lost = released_volume(release, cluster, tmp_path)
    assert command("init", "new.vol", *"abc", cwd=tmp_path).returncode == 0

    top, names = volgraph.link(volgraph.load(tmp_path / "new.vol")).top, cluster.partition("subvolumes")[2]
    assert top.name == "old"
    assert [child.name for child in top.children] == (names.lower() if release.version == FIRST else names).split()
    assert command("cat", "new.vol:/file", cwd=tmp_path).stdout == lost.read_text()


def test_init_refuses_unhealed_mirror_of_first_release(releases, tmp_path):
    lost = released_volume(releases(FIRST), OLD_MIRROR, tmp_path)
    (tmp_path / "b").rename(tmp_path / "stale")
    releases(FIRST).command("cp", __file__, f"{lost}:/file")

    done = command("init", "new.vol", "a", "stale", "c", cwd=tmp_path)
    assert (done.returncode, "/a blames B" in done.stderr) == (1, True), done.stderr


def test_init_prints_spec_for_pool_of_first_release(releases, tmp_path):
    lost = released_volume(releases(FIRST), OLD_POOL, tmp_path)
    done = command("init", "--pool", "new.vol", "a", "c", cwd=tmp_path)

    (tmp_path / "new.vol").write_text(done.stdout)
    shell("; ".join(re.findall("hint: to .*, run: (.*)", done.stderr)), tmp_path)
    assert command("cat", "new.vol:/file", cwd=tmp_path).stdout == lost.read_text()


# --- deployments ------------------------------------------------------------------------------------------------------


def contents(directory, pattern):
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob(pattern)}


@pytest.fixture
def deployment(release, tmp_path):
    """The directory that the release writes for three bricks on this host."""
    members = [f"127.0.0.1:{free_port()}:{tmp_path / name}" for name in "abc"]
    release.command("init", "--deploy", tmp_path / "cluster", "data.vol", *members)
    assert (tmp_path / "cluster/format").read_text() == "1\n"
    return tmp_path / "cluster"


@first_and_last("0.4.0")
def test_commands_of_released_units_still_parse(deployment):
    units = "\n".join(contents(deployment, "*.service").values())
    commands = [shlex.split(line) for line in re.findall(r"^Exec\w+=\S+/volgraph (.*)", units, re.MULTILINE)]

    assert {words[0] for words in commands} == {"keep", "mount", "reload", "serve"}
    for words in commands:
        assert _parse(words).run


@first_and_last("0.4.0")
def test_released_deployment_is_served_used_and_renewed(release, deployment, tmp_path):
    host, spec = deployment / "servers/127.0.0.1", deployment / "client/data.vol"
    unrenewed = shutil.copytree(spec.parent, tmp_path / "unrenewed") / spec.name
    servers = {name: host / f"data.{name}.vol" for name in "abc"}
    for name, server in servers.items():  # format the bricks, as the release's install script does
        (tmp_path / name).mkdir()
        (host / "formatting.vol").write_text(server.read_text().replace("option auto-format off", ""))
        release.command("stat", "--top", name, f"{host}/formatting.vol:/")

    with ExitStack() as stack:
        for server in servers.values():
            stack.enter_context(release.serve(server))
        release.command("mkdir", f"{spec}:/old")

    CURRENT.command("check", spec, *servers.values())
    with ExitStack() as stack:
        for server in servers.values():
            stack.enter_context(CURRENT.serve(server))
        CURRENT.command("mkdir", f"{spec}:/new")

        before = contents(deployment, "*.pem")
        CURRENT.command("renew", deployment)
        renewed = {name for name, text in contents(deployment, "*.pem").items() if text != before[name]}
        assert renewed == {
            "client/client.pem",
            "servers/127.0.0.1/client.pem",
            "servers/127.0.0.1/server-127.0.0.1.pem",
        }
        for server in servers.values():
            CURRENT.command("reload", server)

        assert (
            CURRENT.command("ls", f"{spec}:/").split()
            == CURRENT.command("ls", f"{unrenewed}:/").split()
            == ["new", "old"]
        )
        CURRENT.command("heal", "--until-healthy", 60, spec)

    CURRENT.command("renew", deployment, "--add", f"127.0.0.2:{tmp_path}/d")
    assert (deployment / "servers/127.0.0.2/ca.pem").read_text() == before["authority/ca.pem"]


STRICT_LINE = "  option strict-writes on\n"
DERIVED_LINES = "  option strict-reads on\n  option laggard-timeout 2\n"


@first_and_last("0.4.0")
def test_released_directory_gets_the_present_scripts_and_units(release, tmp_path):
    def files_after(write, directory, *words):
        write("init", "--deploy", str(directory), "data.vol", "a:/x", "b:/x", "c:/x")
        assert command("renew", str(directory), *words).returncode == 0
        texts = {path.relative_to(directory): path.read_text() for path in directory.rglob("*") if path.is_file()}
        return {name: re.sub(r"(?s)password \w+|-----BEGIN.*", "", text) for name, text in texts.items()}

    for number, words in enumerate([(), ("--grow", "d:/x")]):
        released = files_after(release.command, tmp_path / f"released{number}", *words)
        present = files_after(command, tmp_path / f"present{number}", *words)
        for name, text in present.items():
            if name.name == "data.vol":  # it keeps the options that a mirror now derives
                present[name] = text.replace(STRICT_LINE, STRICT_LINE + DERIVED_LINES)
        assert released == present
