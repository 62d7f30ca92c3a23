"""The temporary names of `put` beside 0.5.0, whose own had no ending."""

import os
from contextlib import ExitStack
from random import Random

import pytest

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.releases.checkouts import CURRENT
from volgraph.vfs.staging import staged_name

NAME = staged_name(b"day.csv", Random(0)).decode()
SCRUB = "import sys, volgraph\nwith volgraph.open_sync(sys.argv[1]) as vol: assert vol.heal(verify=True).clean"


@pytest.fixture
def release(releases):
    return releases("0.5.0")


def bricks_in(directory, names):
    for name in names:
        (directory / name).mkdir()
    return [directory / name for name in names]


def client_of(server, exported):
    options = {"remote-host": f"127.0.0.1:{server.port}", "remote-subvolume": exported}
    return volume("far", "protocol/client", options)


def put_and_return_temporary_name(spec, path):
    def source():
        names.extend(vol.listdir("/"))
        yield b"data"

    names = []
    with volgraph.open_sync(spec) as vol:
        vol.put(path, source())
    (name,) = names
    return name


def test_each_release_scrubs_the_temporary_files_of_the_other(release, tmp_path):
    spec = tmp_path / "mirror.vol"
    spec.write_text(mirror_volfile(*bricks_in(tmp_path, "abc"), options=recommended_lines()))
    code = "import random, volgraph.vfs.staging as s; print(s.staged_name(b'day.csv', random.Random(0)).decode())"
    for name, scrubber in ((NAME, release), (release.python(code).strip(), CURRENT)):
        with volgraph.open_sync(spec) as vol:
            for path in (name, f"{name}.saved"):
                vol.write_bytes(path, b"half")
                vol.utime(path, (0, 0))
        scrubber.python(SCRUB, spec)
        with volgraph.open_sync(spec) as vol:
            assert (vol.exists(name), vol.exists(f"{name}.saved")) == (False, True)


def test_released_trash_keeps_the_replaced_version_and_no_temporary_file(release, tmp_path):
    (brick,) = bricks_in(tmp_path, "a")
    text = volume("a", "storage/posix", {"directory": brick}) + volume("trash", "features/trash", {}, "a")
    with (
        release.serve_volume(tmp_path / "server.vol", text, "trash") as server,
        volgraph.open_sync(client_of(server, "trash")) as vol,
    ):
        vol.put("/day.csv", b"old")
        vol.put("/day.csv", b"new")
        vol.write_bytes(NAME, b"half")
        vol.unlink(NAME)
        assert [item.path for item in vol.list_trash()] == ["/day.csv"]


def test_released_offsite_copy_skips_temporary_file(release, tmp_path):
    near, far = bricks_in(tmp_path, ["near", "far"])
    text = "".join(volume(each.name, "storage/posix", {"directory": each}) for each in (near, far))
    (spec := tmp_path / "offsite.vol").write_text(
        text + volume("offsite", "features/follow", {"target": "far"}, "near")
    )
    release.play((str(spec), (), [("write_bytes", NAME, b"half"), ("write_bytes", "day.csv", b"rows"), ("heal",)]))
    assert [name for name in os.listdir(far) if "day.csv" in name] == ["day.csv"]


@pytest.mark.parametrize("is_proxied", [False, True], ids=["direct", "proxied"])
@pytest.mark.parametrize("is_released", [True, False], ids=["released", "current"])
def test_served_mirror_applies_its_patterns_to_the_final_name(release, is_released, is_proxied, tmp_path):
    bricks = bricks_in(tmp_path, "abc")
    text = mirror_volfile(*bricks, options=["replicate *.pdf:3,*:1", "self-heal-daemon off"])
    with ExitStack() as stack:
        server = stack.enter_context(
            (release if is_released else CURRENT).serve_volume(tmp_path / "s.vol", text, "mirror")
        )
        spec = client_of(server, "mirror")
        if is_proxied:
            spec = client_of(stack.enter_context(CURRENT.serve_volume(tmp_path / "proxy.vol", spec, "far")), "far")
        name = put_and_return_temporary_name(spec, "/a.pdf")
    assert name.endswith("-a.pdf" if is_released else "-a.pdf.tmp")
    assert [(brick / "a.pdf").read_bytes() for brick in bricks] == [b"data"] * 3


def test_mirror_over_released_bricks_uses_the_ending(release, tmp_path):
    with ExitStack() as stack:
        servers = {name: stack.enter_context(release.serve_brick(tmp_path / name)) for name in "abc"}
        text = "".join(client_of(server, "brick").replace("far", name, 1) for name, server in servers.items())
        options = dict(line.split() for line in recommended_lines(over_servers=True))
        name = put_and_return_temporary_name(text + volume("mirror", "cluster/afr", options, *servers), "/a.pdf")
    assert name.endswith("-a.pdf.tmp")
