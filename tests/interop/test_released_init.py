"""`init` writes what it wrote in 0.4.0, because scripts edit those specs, and that release's deployments still work."""

import re
import shlex
import shutil
from contextlib import ExitStack

import pytest

from tests.support.commands import command
from tests.support.gluster.real_gluster import free_port
from tests.support.releases.checkouts import CURRENT
from volgraph.command import _parser

LOCAL = "{0}/a {0}/b {0}/c"
SERVED = "127.0.0.1:{0}/a 127.0.0.2:{0}/b 127.0.0.3:{0}/c"  # init does not connect to them


@pytest.fixture
def release(releases):
    return releases("0.4.0")


def succeed(*arguments):
    done = command(*map(str, arguments))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def contents(directory, pattern):
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob(pattern)}


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param("{0}/data.vol {0}/a {0}/b", id="local-pair"),
        pytest.param("{0}/data.vol " + LOCAL, id="local"),
        pytest.param("{0}/data.vol " + SERVED, id="served"),
        pytest.param("--strict {0}/data.vol " + LOCAL, id="strict-local"),
        pytest.param("--strict {0}/data.vol " + SERVED, id="strict-served"),
        pytest.param("--deploy {0}/cluster data.vol " + SERVED, id="deploy"),
        pytest.param("--deploy {0}/cluster --strict data.vol " + SERVED, id="deploy-strict"),
        pytest.param("--deploy {0}/cluster data.vol 127.0.0.1:{0}/a 127.0.0.2:{0}/b", id="deploy-pair"),
    ],
)
def test_init_writes_the_released_specs(release, arguments, tmp_path):
    directory = tmp_path / "site"

    def specs_written_by(run):
        directory.mkdir()
        run("init", *(word.format(directory) for word in arguments.split()))
        specs = contents(directory, "*.vol")
        shutil.rmtree(directory)
        return {name: re.sub("password [0-9a-f]{32}", "password RANDOM", text) for name, text in specs.items()}

    released = specs_written_by(release.command)

    assert any("cluster/afr" in text for text in released.values())
    assert specs_written_by(succeed) == released


@pytest.mark.parametrize("flag", ["--r", "--re"])
def test_abbreviation_still_means_resume(release, flag, tmp_path):
    spec = tmp_path / "data.vol"
    release.command("init", spec, tmp_path / "a", tmp_path / "b")
    release.command("init", flag, spec)

    assert succeed("init", flag, spec) == succeed("init", "--resume", spec)


@pytest.fixture
def deployment(release, tmp_path):
    """The directory that the release writes for three bricks on this host."""
    members = [f"127.0.0.1:{free_port()}:{tmp_path / name}" for name in "abc"]
    release.command("init", "--deploy", tmp_path / "cluster", "data.vol", *members)
    assert (tmp_path / "cluster/format").read_text() == "1\n"
    return tmp_path / "cluster"


def test_commands_of_released_units_still_parse(deployment):
    units = "\n".join(contents(deployment, "*.service").values())
    commands = [shlex.split(line) for line in re.findall(r"^Exec\w+=\S+/volgraph (.*)", units, re.MULTILINE)]

    assert {words[0] for words in commands} == {"keep", "mount", "reload", "serve"}
    for words in commands:
        _parser(words).parse_args(words)


def test_released_deployment_is_served_used_and_renewed(release, deployment, tmp_path):
    host, spec = deployment / "servers/127.0.0.1", deployment / "client/data.vol"
    unrenewed = shutil.copytree(spec.parent, tmp_path / "unrenewed") / spec.name
    servers = {name: host / f"data.{name}.vol" for name in "abc"}
    succeed("check", spec, *servers.values())
    for name, server in servers.items():  # format the bricks, as the release's install script does
        (tmp_path / name).mkdir()
        (host / "formatting.vol").write_text(server.read_text().replace("option auto-format off", ""))
        succeed("stat", "--top", name, f"{host}/formatting.vol:/")

    with ExitStack() as stack:
        for server in servers.values():
            stack.enter_context(CURRENT.serve(server))
        release.command("mkdir", f"{spec}:/old")
        succeed("mkdir", f"{spec}:/new")

        before = contents(deployment, "*.pem")
        succeed("renew", deployment)
        renewed = {name for name, text in contents(deployment, "*.pem").items() if text != before[name]}
        assert renewed == {
            "client/client.pem",
            "servers/127.0.0.1/client.pem",
            "servers/127.0.0.1/server-127.0.0.1.pem",
        }
        for server in servers.values():
            succeed("reload", server)

        assert succeed("ls", f"{spec}:/").split() == release.command("ls", f"{unrenewed}:/").split() == ["new", "old"]
        succeed("heal", "--until-healthy", 60, spec)

    succeed("renew", deployment, "--add", f"127.0.0.2:{tmp_path}/d")
    assert (deployment / "servers/127.0.0.2/ca.pem").read_text() == before["authority/ca.pem"]
