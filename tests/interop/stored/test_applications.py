"""What an application or its tests may have stored: versions of files, and replay texts."""

import inspect
import json
import re
from contextlib import suppress

import pytest

import volgraph
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.mirrors import mirror_volfile
from tests.support.partitions.cluster import mirror_spec
from tests.support.releases.checkouts import CURRENT
from tests.support.releases.volumes import RECOMMENDED_LINES, first_and_last, free_ports, serving
from volgraph.testing import CheckFailed, check_application

# --- versions ---------------------------------------------------------------------------------------------------------


PUT = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1], wait=60) as vol:
    print(vol.put("/file", b"first", if_version=None), end="")
"""


@first_and_last("0.5.0")
@pytest.mark.parametrize("stack", ["mirror", "served mirror", "brick", "served brick"])
def test_version_from_release_still_matches(release, stack, tmp_path):
    names, options = "abc" if stack.endswith("mirror") else "a", RECOMMENDED_LINES
    ports = free_ports(names if stack.startswith("served") else "")
    for name in names:
        (tmp_path / name).mkdir()
    spec = {
        "mirror": mirror_volfile(*(tmp_path / name for name in names), options=options),
        "served mirror": mirror_spec(ports, *options),
        "brick": volume("a", "storage/posix", {"directory": tmp_path / "a"}),
        "served brick": client_volume("far", ports.get("a"), "a"),
    }[stack]
    with serving(release, tmp_path, ports):
        stored = release.python(PUT, spec)
    assert re.fullmatch("[0-9a-f]{32}-5-[0-9a-f]+", stored), "gfid, size and mtime"

    with serving(CURRENT, tmp_path, ports), volgraph.open_sync(spec, wait=60) as vol:
        with vol.open("/file") as file:
            assert (file.version, file.read()) == (stored, b"first")
        vol.put("/file", b"second", if_version=stored)
        with pytest.raises(volgraph.VersionConflictError):
            vol.put("/file", b"late", if_version=stored)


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


@first_and_last("0.5.0")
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
