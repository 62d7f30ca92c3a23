"""What 0.5.0 lets an application, a test or a brick keep: versions of files, replay texts and ties."""

import inspect
import json
import os
import re
from contextlib import ExitStack, suppress

import pytest

import volgraph
from tests.support.commands import command
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.partitions.cluster import mirror_spec
from volgraph.testing import CheckFailed, check_application

OPTIONS = *recommended_lines(), "self-heal-daemon off"


@pytest.fixture
def release(releases):
    return releases("0.5.0")


def local_mirror(directory):
    for name in "abc":
        (directory / name).mkdir()
    (directory / "mirror.vol").write_text(mirror_volfile(*(directory / name for name in "abc"), options=OPTIONS))
    return directory / "mirror.vol"


# --- versions ---------------------------------------------------------------------------------------------------------

PUT = """
import sys, volgraph
spec, text, *stored = sys.argv[1:]
with volgraph.open_sync(spec, wait=60) as vol:
    print(vol.put("/file", text.encode(), if_version=stored[0] if stored else None), end="")
"""


@pytest.fixture(params=["mirror", "mirror of released servers", "brick", "released server"])
def spec(request, release, tmp_path):
    with ExitStack() as stack:

        def serve(name):
            return stack.enter_context(release.serve_brick(tmp_path / name, name=name)).port

        if request.param == "mirror":
            yield local_mirror(tmp_path)
        elif request.param == "mirror of released servers":
            yield mirror_spec({name: serve(name) for name in "abc"}, *OPTIONS)
        elif request.param == "brick":
            yield volume("brick", "storage/posix", {"directory": tmp_path})
        else:
            yield client_volume("far", serve("a"), "a")


def test_stored_version_matches_in_either_release(release, spec):
    stored = release.python(PUT, spec, "first")
    assert re.fullmatch("[0-9a-f]{32}-5-[0-9a-f]+", stored), "gfid, size and mtime"

    with volgraph.open_sync(spec, wait=60) as vol:
        with vol.open("/file") as file:
            assert file.version == stored
        current = vol.put("/file", b"second", if_version=stored)
        with pytest.raises(volgraph.VersionConflictError):
            vol.put("/file", b"late", if_version=stored)

    last = release.python(PUT, spec, "third", current)
    with volgraph.open_sync(spec, wait=60) as vol, vol.open("/file") as file:
        assert (file.version, file.read()) == (last, b"third")


# --- ties -------------------------------------------------------------------------------------------------------------


def test_released_tie_is_not_decided_by_counting(release, tmp_path):
    """`a` rots while `c` is stale. The release's heal gives `c` one of the versions, which then has two votes."""
    spec, rotten = str(local_mirror(tmp_path)), tmp_path / "a/f"
    release.play((spec, (), [("write_bytes", "/f", b"old!")]))
    release.play((spec, [str(tmp_path / "c")], [("write_bytes", "/f", b"good")]))
    before = rotten.stat()
    rotten.write_bytes(b"rot!")
    os.utime(rotten, ns=(before.st_atime_ns, before.st_mtime_ns))
    release.command("heal", spec, status=1)
    saved = {path.read_bytes() for path in tmp_path.glob("a/f.conflict-?-blocks-*")}
    assert saved == {b"good", b"rot!"}

    assert command("scrub", spec).returncode == 1
    assert [(tmp_path / name / "f").read_bytes() for name in "ab"] == [b"rot!", b"good"]

    assert command("resolve", f"{spec}:/f", "source=b").returncode == 0
    assert {(tmp_path / name / "f").read_bytes() for name in "abc"} == {b"good"}
    assert command("status", "--check", spec).returncode == 0


# --- fault schedules --------------------------------------------------------------------------------------------------

FIND_FAILURE = """
import json, sys
from contextlib import suppress
from volgraph.testing import CheckFailed, check_application
exec(sys.argv[1])
try:
    check_application(unsynced_write)
except CheckFailed as failure:
    print(json.dumps(failure.replay))
"""


async def unsynced_write(cluster):
    vol, saved = cluster.volumes[0], False
    async with cluster.faults():
        with suppress(OSError):
            saved = await vol.write_bytes("/x", b"data")
    assert not saved or await vol.exists("/x"), "the file was lost"


def test_replay_text_of_release_reproduces_its_failure(release):
    replay = json.loads(release.python(FIND_FAILURE, inspect.getsource(unsynced_write)))
    assert re.fullmatch(r"seed \d+; one@\d+ power [abc]{2,3} 1s", replay)

    with pytest.raises(CheckFailed, match="the file was lost"):
        check_application(unsynced_write, replay=replay)


def test_replay_text_of_release_injects_each_kind_of_fault():
    async def scenario(cluster):
        async with cluster.faults():
            for vol in cluster.volumes:
                await vol.write_bytes("/x", b"data")

    replay = "seed 7; one@1 reset a; one@3 partition a 5s; two@1 crash a 1s; two@999999 power abc 1s"
    assert check_application(scenario, replay=replay).faults == {"reset": 1, "partition": 1, "crash": 1, "power": 1}
