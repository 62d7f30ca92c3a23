"""Mirrors under the blame rules, and pools, that a release has left with pending heals, conflicts or journals."""

import errno
import os
import re
from dataclasses import replace

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, nightly_except, soak
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.releases.checkouts import COMMITS, CURRENT, FIRST, LAST, THIRD, since
from tests.support.releases.client import CRASH_STATUS
from tests.support.releases.volumes import (
    CREATIONS,
    MIRROR,
    NEW_FILES,
    OLD_FILES,
    REMOVALS,
    REMOVED,
    REPLACED,
    UPDATES,
    Layout,
    afr,
    assert_clean,
    assert_has_the_changes,
    assert_same_files,
    files_in_volume,
    files_on_bricks,
    first_and_last,
    free_ports,
    serving,
    session,
    succeed,
    unify,
    writes,
)
from volgraph.graph import ROOT_GFID, Call, Loc


def history(has_journal):
    """Return the calls to make with all replicas online, and those to make while one is offline.

    0.1.0 does not journal removals, so the changelog asks for a heal before the upgrade. See
    `test_unjournaled_removals_*`.
    """
    if has_journal:
        return writes(OLD_FILES), CREATIONS + UPDATES + REMOVALS
    return writes(OLD_FILES) + REMOVALS, CREATIONS + UPDATES


PAIRS = afr("left", *"ab") + afr("right", *"cd")
NESTED = Layout(PAIRS + afr("top", "left", "right"), ("a", "b", "c", "d"), "cd", "ab")
POOL = Layout(unify("pool", "n", *"ab"), ("ab",), "b", namespaces="n")
POOL_OF_MIRRORS = Layout(
    PAIRS + afr("names", *"mn") + unify("pool", "names", "left", "right"), ("ac", "bd"), "bdn", "acm", "mn"
)
MIRRORED = {
    "afr": MIRROR,
    "afr-of-three": Layout(afr("mirror", *"abc"), ("a", "b", "c"), "a"),
    "nested-afr": NESTED,
    "nested-afr-leaf": replace(NESTED, offline="a", rivals=""),
    "unify-over-afr": POOL_OF_MIRRORS,
    "afr-over-unify": Layout(POOL.volumes + afr("mirror", "pool", "c"), ("ab", "c"), "abn", "c", "n"),
    "distribute-of-one": replace(
        MIRROR, volumes=MIRROR.volumes + volume("top", "cluster/distribute", {}, "mirror"), rivals="", versions=(FIRST,)
    ),
    "distribute": Layout(
        PAIRS + volume("top", "cluster/distribute", {}, "left", "right"),
        ("ac", "bd"),
        "bd",
        "ac",
        versions=since("0.2.0"),
    ),
    "shard": replace(
        MIRROR,
        volumes=MIRROR.volumes + volume("top", "features/shard", {"shard-block-size": "4MB"}, "mirror"),
        versions=since("0.2.0"),
    ),
}
POOLS = {"unify": POOL, "unify-over-afr": replace(POOL_OF_MIRRORS, offline="cd")}


def each_layout(layouts, *, both_formats):
    """Parametrize by release, layout and metadata format.

    CI runs each layout with xattrs, and those in `both_formats` with a sidecar too. Between a layout's first and last
    release, it runs only the latter layouts, with xattrs. `make nightly` has the other cases of the last but one.
    """

    def tier(name, version, metadata):
        versions, is_xattr = layouts[name].versions, metadata == "xattr"
        if not is_xattr and name not in both_formats:
            return soak
        if version in (versions[0], versions[-1]) or (is_xattr and name in both_formats):
            return pytest.param
        return nightly if version == versions[-2] else soak

    cases = [
        tier(name, version, metadata)(version, layout, metadata, id=f"{version}-{name}-{metadata}")
        for name, layout in layouts.items()
        for version in layout.versions
        for metadata in ("xattr", "sidecar")
    ]
    return pytest.mark.parametrize(("version", "layout", "metadata"), cases)


@each_layout(MIRRORED, both_formats=["afr", "unify-over-afr"])
def test_heals_left_pending_by_release_are_completed(release, layout, metadata, tmp_path, run):
    spec, (online, offline) = layout.create(tmp_path, metadata), history(release.version != FIRST)
    release.play(session(spec, online), session(spec, offline, layout.offline))
    stale = next(bricks for bricks in layout.replicas if bricks[0] in layout.offline)
    assert files_on_bricks(tmp_path, stale)["a b/é1"] == OLD_FILES["a b/é1"]

    assert_has_the_changes(spec)
    succeed(run, "heal", spec)

    assert_has_the_changes(spec)
    assert_clean(run, spec, layout.replicas)


@pytest.mark.parametrize("version", nightly_except(COMMITS, ci=[FIRST, "0.2.0", LAST]))
def test_stale_server_of_release_is_healed(release, tmp_path, run):
    ports, spec = free_ports("ab"), tmp_path / "mirror.vol"
    spec.write_text("".join(client_volume(name, port, name) for name, port in ports.items()) + MIRROR.volumes)
    online, offline = history(release.version != FIRST)
    with serving(release, tmp_path, ports) as servers:
        release.play(session(spec, online))
        servers["b"].process.stop()
        release.play(session(spec, offline))
    assert files_on_bricks(tmp_path, "b")["a b/é1"] == OLD_FILES["a b/é1"]

    with serving(CURRENT, tmp_path, ports):
        assert_has_the_changes(spec)
        succeed(run, "heal", "--until-healthy", 60, spec)
        assert_clean(run, spec, MIRROR.replicas)


def has_link_counters(file):
    return any(any(os.getxattr(file, key)) for key in os.listxattr(file) if key.endswith(".volgraph-moved"))


@pytest.mark.parametrize("version", since("0.3.0"))
def test_released_link_counters_steer_readers_and_are_healed(release, tmp_path, run):
    spec = MIRROR.create(tmp_path, "xattr")
    online = [*writes({"f": b"data"}), ("mkdir", "/links"), ("link", "/t/f", "/links/old")]
    offline = [("link", "/t/f", "/links/one"), ("link", "/t/f", "/links/two"), ("unlink", "/links/old")]
    release.play(session(spec, online), session(spec, offline, "a"))
    assert has_link_counters(tmp_path / "b/t/f")
    assert not (tmp_path / "a/links/one").exists()

    with volgraph.open_sync(spec) as vol:
        assert vol.stat("/t/f").st_nlink == 3
    succeed(run, "heal", spec)

    assert not has_link_counters(tmp_path / "b/t/f")
    linked = {path.name: path.samefile(tmp_path / "a/t/f") for path in (tmp_path / "a/links").iterdir()}
    assert linked == {"one": True, "two": True}
    assert_clean(run, spec, MIRROR.replicas)


@pytest.fixture
def unjournaled_removals(releases, tmp_path):
    """The spec of a mirror on which 0.1.0 has removed, replaced and renamed files while a replica was offline."""
    spec = MIRROR.create(tmp_path, "sidecar")
    releases(FIRST).play(session(spec, writes(OLD_FILES)), session(spec, CREATIONS + UPDATES + REMOVALS, "b"))
    return spec


def test_unjournaled_removals_stay_if_the_first_release_heals_them(releases, unjournaled_removals, run):
    releases(FIRST).command("heal", unjournaled_removals)

    succeed(run, "heal", unjournaled_removals)

    assert_has_the_changes(unjournaled_removals)
    assert_clean(run, unjournaled_removals, MIRROR.replicas)


def test_unjournaled_removals_are_undone_and_reported(unjournaled_removals, run):
    """Without a journal entry, a removed file cannot be told from one that was added to the brick out of band."""
    output = succeed(run, "heal", unjournaled_removals)

    with volgraph.open_sync(unjournaled_removals) as vol:
        files = files_in_volume(vol)
    conflict_copies = [files.pop(name) for name in sorted(files) if ".conflict-" in name]
    assert conflict_copies == [OLD_FILES[name] for name in REPLACED]
    assert_same_files(files, NEW_FILES | {name: OLD_FILES[name] for name in REMOVED})
    assert set(re.findall(r"^came back +/t/(.*?)  ", output, re.MULTILINE)) == {
        "a b/removed1",
        "a b/removed2",
        "removed",
    }


@each_layout({name: layout for name, layout in MIRRORED.items() if layout.rivals}, both_formats=["afr"])
def test_released_split_brain_persists_until_resolved(release, layout, metadata, tmp_path, run):
    spec = layout.create(tmp_path, metadata)
    release.play(
        session(spec, writes({"both": b"old", "one": b"old", "other": b"old"})),
        session(spec, writes({"both": b"first version", "one": b"new"}), layout.offline),
        session(spec, writes({"both": b"second version", "other": b"new"}), layout.rivals),
    )

    for _ in range(2):  # before and after a heal
        with volgraph.open_sync(spec) as vol:
            assert vol.read_bytes("/t/one") == vol.read_bytes("/t/other") == b"new"
            with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
                vol.read_bytes("/t/both")
        assert run("heal", str(spec))[0] == 1
        with volgraph.open_sync(spec) as vol:
            assert {item.path for item in vol.pending().split_brain} == {b"/t/both"}
        stored = {files_on_bricks(tmp_path, bricks)["both"] for bricks in layout.replicas}
        assert stored == {b"first version", b"second version"}

    succeed(run, "resolve", spec, "newest")
    with volgraph.open_sync(spec) as vol:
        files = files_in_volume(vol)
    assert [files.pop(name) for name in ("both", "one", "other")] == [b"second version", b"new", b"new"]
    assert list(files.values()) == [b"first version"], "the conflict copy"
    assert_clean(run, spec, layout.replicas)


@each_layout(POOLS, both_formats=["unify"])
def test_stale_unify_child_from_release_catches_up(release, layout, metadata, tmp_path, run):
    """0.2.0 keeps a backlog for an offline child. 0.1.0 has none, and can only create files then."""
    spec, online, offline = layout.create(tmp_path, metadata), writes(OLD_FILES) + UPDATES, CREATIONS + REMOVALS
    if release.version == FIRST:
        online, offline = [*online, *REMOVALS, ("makedirs", "/t/new/deep")], CREATIONS
    release.play(session(spec, online), session(spec, offline, layout.offline))
    assert any(tmp_path.glob("n/.volgraph-debts/*")) == (release.version != FIRST)

    assert_has_the_changes(spec)
    succeed(run, "heal", spec)

    assert_has_the_changes(spec)
    assert_clean(run, spec, layout.replicas)
    assert (tmp_path / layout.offline[0] / "t/new/deep").is_dir()


@pytest.mark.parametrize("kind", ["directory", soak("file")])
@each_layout({"afr": MIRROR, "unify": POOL}, both_formats=[])
def test_rename_interrupted_under_release_is_settled(release, layout, metadata, kind, tmp_path, run):
    """The client exits when the rename reaches the brick b, which leaves dirty flags or a journal entry."""
    spec, crashing = layout.create(tmp_path, metadata), tmp_path / "crashing.vol"
    files = {"d/f1": b"one", "d/f2": b"two"}
    release.play(session(spec, writes(files)))
    renamed = "/t/d" if kind == "directory" else f"/t/{min(files_on_bricks(tmp_path, 'b'))}"
    bricks = spec.read_text().removesuffix(layout.volumes).replace("volume b\n", "volume disk\n")
    crashing.write_text(bricks + volume("b", "debug/crash-on-rename", {}, "disk") + layout.volumes)
    release.play(session(crashing, [("rename", renamed, "/t/new")]), status=CRASH_STATUS)
    if layout is POOL and release.version != FIRST:
        assert (tmp_path / "n/.volgraph-journal").stat().st_size

    moved = {f"/t/{name}".replace(renamed, "/t/new").removeprefix("/t/"): data for name, data in files.items()}
    succeed(run, "scrub" if release.version == FIRST else "heal", spec)  # 0.1.0 cannot show that its cache has lasted
    with volgraph.open_sync(spec) as vol:
        assert files_in_volume(vol) in (files, moved)
    assert_clean(run, spec, layout.replicas)


@each_layout({"afr": replace(MIRROR, versions=since(THIRD))}, both_formats=["afr"])
def test_stamps_distinguish_mirror_writes_from_out_of_band_edits(release, layout, metadata, tmp_path):
    spec = layout.create(tmp_path, metadata)
    release.play(session(spec, [("write_bytes", path, b"old") for path in ("/written", "/edited")]))
    (tmp_path / "a/edited").write_bytes(b"out of band")

    async def drift(name):
        async with volgraph.open(spec) as vol:
            call = Call().with_xdata({"volgraph.drift": 1})
            return (await vol.graph.node("a").lookup(call, Loc(parent=ROOT_GFID, name=name))).xdata["volgraph.drift"]

    assert (anyio.run(drift, b"written"), anyio.run(drift, b"edited")) == (b"no", b"yes")


@first_and_last("0.2.0")
def test_pool_drained_by_release_is_whole_and_stays_drained(release, tmp_path, run):
    spec, files = POOL.create(tmp_path, "sidecar"), dict.fromkeys("1234", b"data")
    release.play(session(spec, writes(files)))
    release.command("drain", spec, "b")
    assert files_on_bricks(tmp_path, "a") == files

    with volgraph.open_sync(spec) as vol:
        assert files_in_volume(vol) == files
        assert vol.heal(verify=True).clean
    assert "b is drained" in run("status", "--check", str(spec))[1]
