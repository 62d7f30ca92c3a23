"""Commands and reloads on local bricks whose spec has renamed the mirror."""

import errno
import shutil
from pathlib import Path
from unittest import mock

import pytest

import volgraph
from tests.support.cluster.mode_specs import local_spec
from tests.support.commands import command
from tests.support.rules import BLAME_PAIR
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.membership import monitor


def used_bricks(directory, strict, names="abc"):
    spec = local_spec(directory, strict, names, "old")
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/file", b"data")
    return spec


@pytest.mark.parametrize("to_strict", [True, False])
def test_conversion_under_another_name_converts_the_stored_mirror(tmp_path, to_strict):
    used_bricks(tmp_path, not to_strict)
    assert command("convert", local_spec(tmp_path, to_strict, "cab", "new")).returncode == 0
    for name in ("old", "new"):
        assert command("status", "--check", local_spec(tmp_path, to_strict, name=name)).returncode == 0


def test_second_history_fails_the_check_until_it_is_forgotten(tmp_path):
    used_bricks(tmp_path, False)
    spec = local_spec(tmp_path, False, name="new")
    with mock.patch.object(monitor, "choose_names", lambda names, *_: names), volgraph.open_sync(spec):
        pass
    assert command("status", "--check", spec).returncode == 1
    assert f"volgraph forget {spec} old" in command("status", spec).stdout

    forgotten = command("forget", spec, "old")
    assert (forgotten.returncode, len(forgotten.stdout.splitlines())) == (0, 1)
    assert command("status", "--check", spec).returncode == 0
    assert command("cat", local_spec(tmp_path, False, name="old") + ":/file").stdout == "data"


def test_hinted_accept_starts_a_new_mirror_on_a_used_disk(tmp_path):
    used_bricks(tmp_path, False, "ab")
    shutil.move(tmp_path / "a", tmp_path / "x")
    spec = local_spec(tmp_path, False, "xy", "new")
    assert f"volgraph accept --anyway {spec} y" in command("accept", spec, "y").stderr
    assert command("accept", "--anyway", spec, "y").returncode == 0
    assert (tmp_path / "y/file").read_bytes() == b"data"


@pytest.mark.anyio
async def test_reload_that_renames_the_mirror_remembers_the_stale_replica(tmp_path):
    spec = local_spec(tmp_path, False, "ab", "old", BLAME_PAIR)
    text = Path(spec).read_text().replace("subvolumes a b", "subvolumes b a").replace("volume old", "volume new")
    async with volgraph.open(spec, reloadable=True) as vol:
        await write_in_place(vol, "/file", b"stale")
        await vol.admin.eject("b")
        await write_in_place(vol, "/file", b"fresh")
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
            await vol.reconfigure(text.replace(str(tmp_path / "a"), str(tmp_path / "typo")))
        await vol.reconfigure(text)
        assert await vol.read_bytes("/file") == b"fresh"
