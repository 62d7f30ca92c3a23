"""Encrypted volumes, trashes and path stores, which exist since the third release."""

import runpy
from dataclasses import replace

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.volfiles import volume
from tests.support.releases.checkouts import CURRENT, THIRD, since
from tests.support.releases.client import FSSPEC_BRICK
from tests.support.releases.volumes import (
    AFTER,
    BEFORE,
    MIRROR,
    OLD_FILES,
    OVERWRITTEN,
    REMOVED,
    REPLACED,
    Layout,
    above_mirror,
    afr,
    assert_same_files,
    assert_whole,
    expanded,
    files_in_volume,
    files_on_bricks,
    first_and_last,
    let_either_replica_serve,
    secret,
    session,
    succeed,
)


@pytest.mark.parametrize(
    ("version", "place", "option"),
    [
        *((version, "above", "key-file") for version in since(THIRD)),
        (THIRD, "replica", "passphrase-file"),
        *(nightly(version, "replica", "passphrase-file") for version in since("0.3.0")),
    ],
)
def test_released_encrypted_volume_is_read_healed_and_written(release, place, option, tmp_path, run):
    key = secret(release, tmp_path, option)
    if place == "above":
        spec = above_mirror(tmp_path, "features/cipher", key)
    else:
        volumes = volume("encrypted", "features/cipher", key, "a") + afr("mirror", "encrypted", "b")
        spec = replace(MIRROR, volumes=volumes).create(tmp_path, "sidecar")
    release.play(session(spec, BEFORE), session(spec, AFTER, "b"))
    assert b"new bytes" not in files_on_bricks(tmp_path, "a")["a b/é1"]

    assert_whole(spec)
    succeed(run, "scrub", spec)
    let_either_replica_serve(spec)
    (tmp_path / "a").rename(tmp_path / "offline")
    assert_whole(spec)
    (tmp_path / "offline").rename(tmp_path / "a")

    CURRENT.play(session(spec, [("truncate", "/t/a b/é1", 3)], "b"))
    assert CURRENT.command("cat", f"{spec}:/t/a b/é1") == "new"


@pytest.mark.parametrize("version", since(THIRD))
def test_released_trash_items_are_listed_and_restored(release, tmp_path):
    spec = above_mirror(tmp_path, "features/trash", {})
    release.play(session(spec, BEFORE), session(spec, AFTER))
    expected = expanded({name: OLD_FILES[name] for name in (*REMOVED, *REPLACED, *OVERWRITTEN)})

    assert_whole(spec)
    with volgraph.open_sync(spec) as vol:
        assert {item.path for item in vol.list_trash("/t")} >= {f"/t/{name}" for name in expected}
        vol.rename("/t", "/current")
        vol.restore_trash("/t")
        assert_same_files(files_in_volume(vol), expected)


@first_and_last("0.5.0")
def test_version_that_released_put_has_replaced_is_in_the_trash(release, tmp_path):
    spec = above_mirror(tmp_path, "features/trash", {})
    release.play(session(spec, [("put", "/day.csv", b"old"), ("put", "/day.csv", b"new")]))

    with volgraph.open_sync(spec) as vol:
        assert [(item.path, vol.read_bytes(item.location)) for item in vol.list_trash()] == [("/day.csv", b"old")]


@pytest.mark.parametrize("version", since(THIRD))
def test_released_path_store_opens_and_heals_its_peer(release, tmp_path):
    store = volume("store", "storage/fsspec", {"url": f"file://{tmp_path}/store"})
    spec = Layout(store + afr("mirror", "store", "b"), ("b",), "b").create(tmp_path, "sidecar")
    release.play(session(spec, BEFORE), session(spec, AFTER, "b"))
    types = {"storage/fsspec": runpy.run_path(str(release.directory / FSSPEC_BRICK))["FsspecBrick"]}

    assert_whole(spec, types=types, top="store")
    with volgraph.open_sync(spec, types=types) as vol:
        assert vol.heal().clean
    assert_whole(spec, types=types, top="b")
