"""Deployments of two servers, which the releases have stored under the blame rules with `wait-for-peer`.

They need both replicas until `volgraph convert` makes them strict. No test edits their specs.
"""

import os
from contextlib import ExitStack, contextmanager

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import command
from tests.support.releases.checkouts import CURRENT, LAST
from tests.support.releases.volumes import (
    as_root,
    files_in_volume,
    files_on_bricks,
    free_ports,
    session,
    succeed,
    writes,
)

pytestmark = [
    as_root,
    pytest.mark.usefixtures("on_tmpfs"),
    pytest.mark.parametrize(("version", "stale"), [(LAST, "b"), nightly(LAST, ""), nightly("0.4.0", "a")]),
]

OLD_FILES = {"changed": b"old", "d/kept": b"kept", "removed": b"old"}
FILES = {"changed": b"new", "d/kept": b"kept", "d/added": b"new"}
CHANGES = [*writes({name: FILES[name] for name in ("changed", "d/added")}), ("unlink", "/t/removed")]
GRANT_KEY = "trusted.glusterfs.volgraph-grant.mirror"
PAIRED, LAST_ONLINE = b"\1\1", b"\1\2"  # version and kind


class Deployment:
    """The directory that a release writes for the bricks `a` and `b` on this host."""

    def __init__(self, release, directory):
        members = [f"127.0.0.1:{port}:{directory / name}" for name, port in free_ports("ab").items()]
        release.command("init", "--deploy", directory / "cluster", "data.vol", *members)
        self.spec, self._host = directory / "cluster/client/data.vol", directory / "cluster/servers/127.0.0.1"
        for name in "ab":  # format the bricks, as the release's install script does
            (directory / name).mkdir()
            unguarded = (self._host / f"data.{name}.vol").read_text().replace("option auto-format off", "")
            (self._host / "formatting.vol").write_text(unguarded)
            release.command("stat", "--top", name, f"{self._host}/formatting.vol:/")

    @contextmanager
    def online(self, names, checkout=CURRENT):
        with ExitStack() as stack:
            yield {name: stack.enter_context(checkout.serve(self._host / f"data.{name}.vol")) for name in names}


@pytest.fixture
def deployment(release, stale, tmp_path):
    """A deployment with `FILES`. The replica `stale`, if any, still has `OLD_FILES`."""
    deployment = Deployment(release, tmp_path)
    assert "option wait-for-peer on" in deployment.spec.read_text()
    with deployment.online("ab", release) as servers:
        release.play(session(deployment.spec, writes(OLD_FILES)))
        release.command("heal", "--until-healthy", 60, deployment.spec)
        if stale:
            servers[stale].process.stop()
        release.play(session(deployment.spec, CHANGES))
    for name in "ab":
        assert files_on_bricks(tmp_path, name) == (OLD_FILES if name == stale else FILES)
        assert os.getxattr(tmp_path / name, GRANT_KEY).startswith(PAIRED if stale in ("", name) else LAST_ONLINE)
    return deployment


def test_stored_pair_needs_both_replicas_and_opens_whole(deployment):
    spec = str(deployment.spec)
    for name in "ab":
        with deployment.online(name):
            refused = command("cat", "--wait", "1", f"{spec}:/t/changed")
            assert (refused.returncode, refused.stdout) == (1, "")
            assert f"volgraph convert {spec}" in refused.stderr

    with deployment.online("ab"):
        with volgraph.open_sync(spec) as vol:
            assert files_in_volume(vol) == FILES
            assert not vol.graph.top.is_strict
        for words in (("check",), ("heal", "--until-healthy", "60"), ("status",)):
            done = command(*words, spec)
            assert done.returncode == 0, done.stdout + done.stderr
        assert "volgraph convert" in done.stdout


def test_either_server_of_converted_pair_may_fail(deployment, tmp_path, run):
    spec, files = deployment.spec, dict(FILES)
    with deployment.online("ab"):
        succeed(run, "convert", spec)
    assert [files_on_bricks(tmp_path, name) for name in "ab"] == [FILES, FILES]

    for survivor in "ba":
        with deployment.online(survivor), volgraph.open_sync(spec) as vol:
            assert vol.graph.top.is_strict
            assert files_in_volume(vol) == files
            files["changed"] = f"only on {survivor}".encode()
            vol.write_bytes("/t/changed", files["changed"])
        with deployment.online("ab"):
            succeed(run, "heal", "--until-healthy", 60, spec)
        assert [files_on_bricks(tmp_path, name) for name in "ab"] == [files, files]
