"""A release before 0.3.0 is refused by a mirror with strict-writes, and can use it again after a conversion back.

`test_releases.py` has the releases that support the mode.
"""

import errno
from contextlib import ExitStack
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cluster.mode_specs import local_spec, mirror_volume
from tests.support.gluster.our_server import our_server
from tests.support.gluster.volfiles import client_volume
from tests.support.releases.checkouts import COMMITS, extract

VARIANTS = ({}, {"name": "renamed"}, {"options": {"known-children": "off"}})
APPEND = """
import sys, volgraph
for spec in sys.argv[1:]:
    try:
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/file", vol.read_bytes("/file") + b"+")
        print("wrote")
    except OSError as error:
        print("refused" if "strict" in str(error) else error)
"""


@pytest.fixture(scope="module", params=[version for version in COMMITS if version < "0.3.0"])
def release(request, tmp_path_factory):
    return extract(request.param, tmp_path_factory.mktemp("release"))


def append_with(release, directory, texts):
    paths = [directory / f"old{number}.vol" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text.replace("option strict-writes off", ""))
    return release.python("-c", APPEND, *paths).splitlines()


def clients_of_servers(stack, directory, checkout=None):
    servers = {name: stack.enter_context(our_server(directory, name, checkout=checkout)) for name in "abc"}
    return "".join(client_volume(name, server.port, "brick") for name, server in servers.items())


@pytest.mark.parametrize("access", ["auto", "sidecar", "served"])
def test_old_client_is_refused_until_the_volume_is_converted_back(release, tmp_path, access):
    with ExitStack() as stack:
        clients = clients_of_servers(stack, tmp_path) if access == "served" else ""

        def spec(strict, **variant):
            if clients:
                return clients + mirror_volume(strict, **variant)
            return Path(local_spec(tmp_path, strict, metadata=access, **variant)).read_text()

        with volgraph.open_sync(spec(True)) as vol:
            vol.write_bytes("/file", b"data")
        assert append_with(release, tmp_path, [spec(False, **each) for each in VARIANTS]) == ["refused"] * 3
        anyio.run(volgraph.convert, spec(False))
        assert append_with(release, tmp_path, [spec(False)]) == ["wrote"]
    assert {(tmp_path / name / "file").read_bytes() for name in "abc"} == {b"data+"}


def test_old_server_cannot_serve_a_strict_brick(release, tmp_path):
    with volgraph.open_sync(local_spec(tmp_path, True)) as vol:
        vol.write_bytes("/file", b"data")
    with pytest.raises(RuntimeError, match="strict"), our_server(tmp_path, "a", checkout=release.directory):
        pass


def test_old_servers_are_neither_marked_nor_converted(release, tmp_path):
    with ExitStack() as stack:
        clients = clients_of_servers(stack, tmp_path, release.directory)
        with pytest.raises(OSError, match="strict-writes"), volgraph.open_sync(clients + mirror_volume(True)):
            pass
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EINVAL):
            anyio.run(volgraph.convert, clients + mirror_volume(True))
        with volgraph.open_sync(clients + mirror_volume(False)) as vol:
            vol.write_bytes("/file", b"data")
