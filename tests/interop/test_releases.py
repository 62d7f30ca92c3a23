"""Compatibility with every release: its API still exists, its bricks open, and its clients and servers interoperate.

The old side runs from the git history in separate processes. The new side uses only the public API and the command
line, so these tests do not depend on the layout of the package.
"""

import errno
import fnmatch
import json
import os
import re
import runpy
import shutil
import stat
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache, reduce
from importlib import import_module, metadata
from itertools import product
from types import SimpleNamespace

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, nightly_except, soak, soak_except
from tests.support.commands import command as run_command
from tests.support.commands import shell
from tests.support.gluster.volfiles import volume
from tests.support.releases import surface
from tests.support.releases.checkouts import COMMITS, CURRENT
from tests.support.releases.client import CRASH_STATUS, FSSPEC_BRICK
from volgraph.command import _parser
from volgraph.graph import ROOT_GFID, Call, Loc, Types, options_of
from volgraph.translators.cluster.afr import recommended_options

FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH = COMMITS
SINCE_SECOND, SINCE_THIRD, SINCE_FOURTH = (tuple(COMMITS)[start:] for start in (1, 2, 3))


@pytest.fixture
def release(releases, version):
    return releases(version)


@pytest.fixture
def writer_and_reader(release, direction):
    """The version that leaves data behind, and the one that takes it over."""
    return (release, CURRENT) if direction == "upgrade" else (CURRENT, release)


each_release = pytest.mark.parametrize("version", COMMITS)
since_third = pytest.mark.parametrize("version", SINCE_THIRD)
since_fourth = pytest.mark.parametrize("version", SINCE_FOURTH)
both_directions = pytest.mark.parametrize(
    ("version", "direction"),
    nightly_except(
        product(SINCE_FOURTH, ["upgrade", "downgrade"]), ci=[*product(SINCE_FOURTH, ["upgrade"]), (SIXTH, "downgrade")]
    ),
)


# --- the public surface ----------------------------------------------------------------------------------------------


@cache
def surface_of(release):
    return release.surface()


def incompatibilities(old, new):
    """Yield the reasons why a call that fits the parameters `old` may not fit `new`."""
    kinds = {name: kind for name, kind, _ in new}
    positional = [name for name, kind, _ in new if kind.startswith("POSITIONAL")]
    for index, (name, kind, _) in enumerate(old):
        if kind.startswith("VAR") and kind not in kinds.values():
            yield f"*{name} is gone"
        if kind == "POSITIONAL_ONLY" and index >= len(positional):
            yield f"{name} is gone"
        if kind == "POSITIONAL_OR_KEYWORD" and positional[index : index + 1] != [name]:
            yield f"{name} is no longer argument {index}"
        if "KEYWORD" in kind and kind != "VAR_KEYWORD" and "KEYWORD" not in kinds.get(name, ""):
            yield f"{name} is no longer a keyword"
    required = {name for name, _, optional in old if not optional}
    required |= {name for name, (_, kind, _) in zip(positional, old, strict=False) if kind == "POSITIONAL_ONLY"}
    for name, kind, optional in new:
        if not optional and not kind.startswith("VAR") and name not in required:
            yield f"{name} is now required"


@pytest.mark.parametrize(
    ("new", "compatible"),
    [
        (lambda a, b=1, *, c=1: 0, True),
        (lambda a=1, b=1, d=1, *, c=1, e=1: 0, True),
        (lambda a, b=1: 0, False),
        (lambda a, b, *, c=1: 0, False),
        (lambda a, *, b=1, c=1: 0, False),
        (lambda a, /, b=1, *, c=1: 0, False),
        (lambda a, d=1, b=1, *, c=1: 0, False),
        (lambda a, b=1, *, c=1, d: 0, False),
    ],
)
def test_signature_check_detects_breaking_changes(new, compatible):
    old = surface.parameters(lambda a, b=1, *, c=1: 0)
    assert (not list(incompatibilities(old, surface.parameters(new)))) == compatible


@each_release
def test_released_public_names_still_accept_their_arguments(release):
    names, broken = surface_of(release)["names"], []
    roots = {name: import_module(name) for name in surface.MODULES + surface.TRANSLATOR_PACKAGES}
    roots["file"] = SimpleNamespace(**surface.file_classes())
    for name, old in names.items():
        root, _, path = name.partition(":")
        try:
            value = reduce(getattr, path.split("."), roots[root])
        except AttributeError:
            broken.append(f"{name} is gone")
            continue
        if old is not None:
            broken += [f"{name}: {reason}" for reason in incompatibilities(old, surface.parameters(value) or [])]

    assert {"volgraph:VolumeSync.heal", "volgraph.translators:Afr", "file:async.pread"} <= names.keys()
    assert not broken, "\n".join(broken)


@each_release
def test_translators_still_accept_released_options(release):
    types = surface_of(release)["options"]
    for name, keys in types.items():
        cls = Types()[name]
        for key, choices in keys.items():
            if release.version == FIRST and choices is None and "*" in key:
                continue  # 0.2.0 narrowed the patterns of ignored options, which also hid misspelled ones
            declared = [option for option in options_of(cls) if option.matches(key)]
            ignored = any(fnmatch.fnmatchcase(key, pattern) for pattern in cls.ignored_options)
            assert declared or (ignored and choices is None), f"{name}: option {key} is gone"
            for choice in choices or ():
                declared[0].type.read(choice)

    assert "fixed" in types["cluster/afr"]["quorum-type"]


@each_release
def test_commands_still_have_released_flags(release):
    commands = surface_of(release)["flags"]
    lost = {name: set(flags) - set(surface.flags(*name.split())) for name, flags in commands.items()}

    assert {"--full", "--dialect 1.3"} <= set(commands["heal"])
    assert {name: flags for name, flags in lost.items() if flags} == {}


@each_release
def test_released_abbreviations_keep_their_meaning(release):
    changed, checked = {}, set()
    for name, flags in surface_of(release)["flags"].items():
        parser = _parser(name.split())
        parser = parser._subparsers._group_actions[0].choices[name] if name else parser
        flags = [flag for flag in flags if flag.startswith("--") and " " not in flag]
        for flag in flags:
            for short in (flag[:length] for length in range(3, len(flag))):
                rivals = {each for each in flags if each.startswith(short)} - {flag, "--log-level"}
                found = [match[1] for match in parser._get_option_tuples(short)]
                if not rivals:
                    checked.add(short)
                    if found != [flag] or short in parser.options:
                        changed[f"{name} {short}"] = flag, found

    changed.pop("restore --to", None)  # it meant --top, and 0.3.0 released it as a flag
    assert "--dia" in checked
    assert not changed, str(changed)


@each_release
def test_released_entry_points_are_still_installed(release):
    installed = {(each.group, each.name): each for each in metadata.distribution("volgraph").entry_points}
    for group, entries in release.entry_points.items():
        for name in entries:
            assert installed[group, name].load()


def test_version_is_newer_than_every_release(run):
    assert run("--version")[1].split() > ["volgraph", max(COMMITS)]


# --- stored bricks ---------------------------------------------------------------------------------------------------

LONG = (bytes(range(251)), 17_000)  # pattern and count: longer than one shard
LONGER = (bytes(range(241)), 18_000)

# Files come in pairs, so that a round-robin unify has one of each pair on each child.
OLD_FILES = {
    "empty": b"",
    "long": LONG,
    **{f"a b/{name}{n}": f"old {name}{n}".encode() for name in ("é", "removed", "renamed", "replaced") for n in "12"},
    **{f"{directory}/f{n}": f"in {directory}".encode() for directory in ("removed", "renamed") for n in "12"},
}


def writes(files):
    """Return the calls that write `files` below /t."""
    directories = sorted({os.path.dirname(f"/t/{name}") for name in files})
    return [
        *(("makedirs", directory, 0o755, True) for directory in directories),
        *(("write_bytes", f"/t/{name}", data) for name, data in files.items()),
    ]


OVERWRITTEN = {"a b/é1": b"new bytes", "a b/é2": b"", "long": LONGER}
CREATED = {"new/deep/f1": b"new 1", "new/deep/f2": b"new 2"}
REMOVED = ["a b/removed1", "a b/removed2", "removed/f1", "removed/f2"]
RENAMED = {f"a b/renamed{n}": f"renamed{n}" for n in "12"} | {f"renamed/f{n}": f"moved/f{n}" for n in "12"}
REPLACED = {f"a b/replaced{n}": b"a new file" for n in "12"}

CREATIONS = writes(CREATED)
UPDATES = [*writes(OVERWRITTEN), ("chmod", "/t/empty", 0o600), ("setxattr", "/t/empty", "user.colour", b"green")]
REMOVALS = [  # every change that takes a name away from a file
    *(("unlink", f"/t/{name}") for name in [*REMOVED, *REPLACED]),
    ("rmdir", "/t/removed"),
    *writes(REPLACED),
    *(("rename", f"/t/a b/renamed{n}", f"/t/renamed{n}") for n in "12"),
    ("rename", "/t/renamed", "/t/moved"),
]


def history(has_journal):
    """Return the calls to make with all replicas online, and those to make while one is offline.

    0.1.0 does not journal removals, so `docs/upgrading.md` asks for a heal before the upgrade. See
    `test_unjournaled_removals_*`.
    """
    if has_journal:
        return writes(OLD_FILES), CREATIONS + UPDATES + REMOVALS
    return writes(OLD_FILES) + REMOVALS, CREATIONS + UPDATES


def expanded(files):
    return {name: data[0] * data[1] if isinstance(data, tuple) else data for name, data in files.items()}


NEW_FILES = expanded(
    {RENAMED.get(name, name): data for name, data in OLD_FILES.items() if name not in REMOVED}
    | OVERWRITTEN
    | CREATED
    | REPLACED
)


def afr(name, *children):
    """Without the background heal, so that a test can read before any heal."""
    return volume(name, "cluster/afr", {"self-heal-daemon": "off"}, *children)


def unify(name, namespace, *children):
    return volume(name, "cluster/unify", {"namespace": namespace, "scheduler": "rr"}, *children)


@dataclass(frozen=True)
class Layout:
    """A graph over bricks that are named by letters.

    `replicas` are the groups of bricks that each hold all files. `offline` are the bricks that miss the changes.
    `rivals` are the bricks that go offline next, to cause a split-brain.
    """

    volumes: str
    replicas: tuple[str, ...]
    offline: str
    rivals: str = ""
    namespaces: str = ""
    versions: tuple[str, ...] = tuple(COMMITS)

    def create(self, directory, metadata):
        """Create empty bricks in `directory`, and return the path of the spec."""
        if metadata == "xattr" and os.geteuid():
            pytest.skip("NOT RUN: root, for trusted attributes")
        bricks = ""
        for name in "".join(self.replicas) + self.namespaces:
            (directory / name).mkdir()
            bricks += volume(name, "storage/posix", {"directory": directory / name, "metadata": metadata})
        (directory / "volume.vol").write_text(bricks + self.volumes)
        return directory / "volume.vol"


PAIRS = afr("left", *"ab") + afr("right", *"cd")
MIRROR = Layout(afr("mirror", *"ab"), ("a", "b"), "b", "a")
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
        versions=SINCE_SECOND,
    ),
    "shard": replace(
        MIRROR,
        volumes=MIRROR.volumes + volume("top", "features/shard", {"shard-block-size": "4MB"}, "mirror"),
        versions=SINCE_SECOND,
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


def session(spec, calls, offline=""):
    return str(spec), [str(spec.parent / name) for name in offline], calls


def files_in_volume(vol, top="/t"):
    paths = [f"{parent}/{name}" for parent, _, names in vol.walk(top) for name in names]
    return {path.removeprefix(f"{top}/"): vol.read_bytes(path) for path in paths}


def files_on_bricks(directory, bricks):
    """Return the files below /t on a group of bricks, without the link files of distribute."""
    found = {}
    for top in (directory / name / "t" for name in bricks):
        for path in top.rglob("*"):
            if path.is_file() and not path.stat().st_mode & stat.S_ISVTX:
                assert str(path.relative_to(top)) not in found, f"{path} is on two bricks"
                found[str(path.relative_to(top))] = path.read_bytes()
    return found


def assert_same_files(found, expected):
    """Compare by name: a diff of long contents would take minutes."""
    assert sorted(found) == sorted(expected)
    assert [name for name in expected if found[name] != expected[name]] == []


def assert_has_the_changes(spec, **options):
    with volgraph.open_sync(spec, **options) as vol:
        assert_same_files(files_in_volume(vol), NEW_FILES)
        assert stat.S_IMODE(vol.stat("/t/empty").st_mode) == 0o600
        assert vol.getxattr("/t/empty", "user.colour") == b"green"


def assert_clean(run, spec, replicas):
    """Nothing is pending, all replicas hold the files of the volume, and a full comparison finds no difference."""
    with volgraph.open_sync(spec) as vol:
        assert vol.pending().clean
        names = files_in_volume(vol).keys()
    first, *others = (files_on_bricks(spec.parent, bricks) for bricks in replicas)
    assert first.keys() == names
    for other in others:
        assert_same_files(other, first)
    succeed(run, "heal", "--verify", spec)
    succeed(run, "status", "--check", spec)


def succeed(run, *arguments):
    status, output = run(*map(str, arguments))
    assert status == 0, output
    return output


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


def has_link_counters(file):
    return any(any(os.getxattr(file, key)) for key in os.listxattr(file) if key.endswith(".volgraph-moved"))


def test_third_release_heals_and_clears_missed_link_counts(releases, tmp_path, run):
    spec, file = MIRROR.create(tmp_path, "xattr"), tmp_path / "a/t/f"
    online = [("mkdir", "/t"), ("write_bytes", "/t/f", b"data"), ("link", "/t/f", "/t/old")]
    CURRENT.play(session(spec, online), session(spec, [("link", "/t/f", "/t/new"), ("unlink", "/t/old")], "b"))
    assert has_link_counters(file)

    releases(THIRD).command("heal", spec)

    assert not has_link_counters(file)
    assert files_on_bricks(tmp_path, "b") == {"f": b"data", "new": b"data"}
    assert (tmp_path / "b/t/f").samefile(tmp_path / "b/t/new")
    assert_clean(run, spec, MIRROR.replicas)


@both_directions
def test_link_counters_of_another_version_steer_readers_and_are_healed(writer_and_reader, tmp_path, run):
    (writer, reader), spec = writer_and_reader, MIRROR.create(tmp_path, "xattr")
    online = [*writes({"f": b"data"}), ("mkdir", "/links"), ("link", "/t/f", "/links/old")]
    offline = [("link", "/t/f", "/links/one"), ("link", "/t/f", "/links/two"), ("unlink", "/links/old")]
    writer.play(session(spec, online), session(spec, offline, "a"))
    assert has_link_counters(tmp_path / "b/t/f")
    assert not (tmp_path / "a/links/one").exists()

    count_links = "import sys, volgraph\nwith volgraph.open_sync(sys.argv[1]) as vol: print(vol.stat('/t/f').st_nlink)"
    assert reader.python(count_links, spec) == "3\n"
    reader.command("heal", spec)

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

    succeed(run, "heal", "--resolve", "newest", spec)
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
    succeed(run, "heal", spec)
    with volgraph.open_sync(spec) as vol:
        assert files_in_volume(vol) in (files, moved)
    assert_clean(run, spec, layout.replicas)


def key_paths(value, prefix=""):
    """Return the dotted path of each key in a JSON value."""
    if isinstance(value, list):
        return {path for item in value for path in key_paths(item, prefix)}
    if isinstance(value, dict):
        return {path for key, item in value.items() for path in (prefix + key, *key_paths(item, f"{prefix}{key}."))}
    return set()


@pytest.mark.parametrize(("command", "status"), [("status", 0), ("heal --info", 1)])
@pytest.mark.parametrize("version", SINCE_SECOND)
def test_json_output_keeps_its_keys(release, command, status, tmp_path):
    """0.1.0 prints no JSON."""
    spec = MIRROR.create(tmp_path, "sidecar")
    release.play(
        session(spec, writes({"both": b"old", "one": b"old"})),
        session(spec, writes({"both": b"on a", "one": b"new"}), "b"),
        session(spec, writes({"both": b"on b"}), "a"),
    )
    arguments = [*command.split(), "--format", "json", spec]
    old, new = (key_paths(json.loads(each.command(*arguments, status=status))) for each in (release, CURRENT))
    assert len(old) > 10
    assert old - new == set()


# --- cipher, trash, path store, off-site copy and stamps: since the third release -------------------------------------

MTIME = 1_000_000_000
LINKS = [
    ("makedirs", "/links/empty"),
    ("write_bytes", "/links/file", b"linked"),
    ("truncate", "/links/file", 200_000),
    ("utime", "/links/file", [MTIME, MTIME]),
    ("link", "/links/file", "/links/hard"),
    ("symlink", "file", "/links/soft"),
    ("write_bytes", b"/links/\xff", b"not UTF-8"),
]
BEFORE, AFTER = writes(OLD_FILES) + LINKS, CREATIONS + UPDATES + REMOVALS


def assert_whole(spec, **options):
    """The volume has the result of `BEFORE` and `AFTER`."""
    assert_has_the_changes(spec, **options)
    with volgraph.open_sync(spec, **options) as vol:
        assert vol.listdir("/links/empty") == []
        assert vol.read_bytes("/links/hard") == b"linked".ljust(200_000, b"\0")
        assert vol.stat("/links/hard").st_ino == vol.stat("/links/file").st_ino
        assert vol.stat("/links/file").st_mtime == MTIME
        assert vol.readlink("/links/soft") == "file"
        assert vol.read_bytes(b"/links/\xff") == b"not UTF-8"


def secret(release, directory, option):
    """Create the file for `key-file` or `passphrase-file`, and return the option."""
    path = directory / "secret"
    if option == "key-file":
        release.command("keygen", path)
    else:
        path.touch(0o600)
        path.write_text("a passphrase for the release tests\n")
    return {option: path}


def above_mirror(directory, type_name, options, others=""):
    volumes = MIRROR.volumes + others + volume("top", type_name, options, "mirror")
    return replace(MIRROR, volumes=volumes).create(directory, "sidecar")


@pytest.mark.parametrize(
    ("version", "place", "option"),
    [
        *((version, "above", "key-file") for version in SINCE_THIRD),
        (THIRD, "replica", "passphrase-file"),
        *(nightly(version, "replica", "passphrase-file") for version in SINCE_FOURTH),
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
    succeed(run, "heal", "--verify", spec)
    (tmp_path / "a").rename(tmp_path / "offline")
    assert_whole(spec)
    (tmp_path / "offline").rename(tmp_path / "a")

    CURRENT.play(session(spec, [("truncate", "/t/a b/é1", 3)], "b"))
    assert release.command("cat", f"{spec}:/t/a b/é1") == "new"


@since_third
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


@pytest.mark.parametrize("version", [THIRD])
def test_release_restores_from_a_trash_with_newer_records(release, tmp_path):
    spec = above_mirror(tmp_path, "features/trash", {})
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/d")
        for path in ("/d/file", "/other"):
            vol.write_text(path, "text")
        vol.link("/other", "/d/link")
        vol.rmtree("/d")
    release.command("trash", "restore", str(spec), "/d")

    with volgraph.open_sync(spec) as vol:
        assert vol.listdir("/d") == ["file"]
        assert [item.path for item in vol.restore_trash("/d")] == ["/d/link"]


@since_third
def test_released_path_store_opens_and_heals_its_peer(release, tmp_path):
    store = volume("store", "storage/fsspec", {"url": f"file://{tmp_path}/store"})
    spec = Layout(store + afr("mirror", "store", "b"), ("b",), "b").create(tmp_path, "sidecar")
    release.play(session(spec, BEFORE), session(spec, AFTER, "b"))
    types = {"storage/fsspec": runpy.run_path(str(release.directory / FSSPEC_BRICK))["FsspecBrick"]}

    assert_whole(spec, types=types, top="store")
    with volgraph.open_sync(spec, types=types) as vol:
        assert vol.heal().clean
    assert_whole(spec, types=types, top="b")


@pytest.mark.parametrize("version", [THIRD, soak(FOURTH), soak(FIFTH), nightly(SIXTH)])
@pytest.mark.parametrize("option", [None, nightly("key-file"), "passphrase-file"])
def test_released_offsite_copy_is_continued_and_restored(release, option, tmp_path, run):
    def objects():
        files = (path for path in (tmp_path / "far").rglob("*") if ".glusterfs" not in path.parts and path.is_file())
        return {(path, path.stat().st_ino) for path in files if not path.match(".volgraph/meta/*")}

    (tmp_path / "far").mkdir()
    far = volume("far", "storage/posix", {"directory": tmp_path / "far"})
    key = secret(release, tmp_path, option) if option else {}
    spec = above_mirror(tmp_path, "features/follow", {"target": "far", **key}, far)
    release.play(session(spec, [*BEFORE, ("heal",), *AFTER, ("heal",)]))
    assert (tmp_path / "far/t/long").exists() == (option is None)

    succeed(run, "cp", spec, f"{spec}:/later")
    before = objects()
    CURRENT.command("heal", spec)  # it may update rows whose mtime the release took from the other replica
    assert (len(objects() - before), before - objects()) == (1, set()), "the release's objects are not sent again"
    release.command("restore", spec, "/later")  # the release still reads the index
    for first_copy in (tmp_path / "far/.volgraph/meta").glob("[io]*"):
        first_copy.unlink()

    for name in "ab":
        shutil.rmtree(tmp_path / name)
        (tmp_path / name).mkdir()
    succeed(run, "restore", spec)
    assert_whole(spec)
    assert CURRENT.command("cat", f"{spec}:/later") == spec.read_text()


@pytest.mark.parametrize("version", [THIRD])
@pytest.mark.parametrize("option", [None, "key-file"])
def test_released_offsite_copy_restores_and_starts_history(release, option, tmp_path, run):
    (tmp_path / "far").mkdir()
    far = volume("far", "storage/posix", {"directory": tmp_path / "far"})
    key = secret(release, tmp_path, option) if option else {}
    spec = above_mirror(tmp_path, "features/follow", {"target": "far", **key}, far)
    release.play(session(spec, [*BEFORE, ("heal",), *AFTER, ("heal",)]))
    for name in "ab":
        shutil.rmtree(tmp_path / name)
        (tmp_path / name).mkdir()

    succeed(run, "restore", spec)
    assert_whole(spec)

    with volgraph.open_sync(spec) as vol:
        first = vol.list_offsite()[0]
        vol.rmtree("/t")
        assert vol.heal().clean
        assert vol.check_offsite().is_whole
        assert vol.restore_offsite(as_of=first.time).is_whole
    assert_whole(spec)


@pytest.mark.parametrize(
    ("version", "option"),
    nightly_except(
        product(SINCE_FOURTH, [None, "key-file"]), ci=[(FOURTH, None), (FIFTH, "key-file"), (SIXTH, "key-file")]
    ),
)
def test_released_offsite_history_is_restored_and_continued(release, option, tmp_path, run):
    def state_at(time, checkout, to):
        checkout.command("restore", "--as-of", time, "--to", to, spec, "/t")
        with volgraph.open_sync(spec) as vol:
            return files_in_volume(vol, f"{to}/t")

    (tmp_path / "far").mkdir()
    far = volume("far", "storage/posix", {"directory": tmp_path / "far"})
    key = secret(release, tmp_path, option) if option else {}
    spec = above_mirror(tmp_path, "features/follow", {"target": "far", **key}, far)
    release.play(session(spec, [*BEFORE, ("heal",)]))
    first = datetime.now()
    release.play(session(spec, [*AFTER, ("heal",)]))
    second = datetime.now()
    for name in "ab":
        shutil.rmtree(tmp_path / name)
        (tmp_path / name).mkdir()

    succeed(run, "restore", spec)
    assert_whole(spec)
    CURRENT.play(session(spec, [("rmtree", "/t"), *writes({"later": b"current"}), ("heal",)]))
    third = datetime.now()

    assert_same_files(state_at(first, CURRENT, "/first"), expanded(OLD_FILES))
    assert_same_files(state_at(second, CURRENT, "/second"), NEW_FILES)
    succeed(run, "heal", spec)
    succeed(run, "restore", "--check", spec)
    release.play(session(spec, [("rmtree", "/t"), ("heal",)]))
    assert_same_files(state_at(third, release, "/third"), {"later": b"current"})
    assert_same_files(state_at(first, release, "/first-again"), expanded(OLD_FILES))


@each_layout({"afr": replace(MIRROR, versions=SINCE_THIRD)}, both_formats=["afr"])
def test_stamps_distinguish_mirror_writes_from_out_of_band_edits(release, layout, metadata, tmp_path):
    spec = layout.create(tmp_path, metadata)
    release.play(session(spec, [("write_bytes", path, b"old") for path in ("/written", "/edited")]))
    (tmp_path / "a/edited").write_bytes(b"out of band")

    async def drift(name):
        async with volgraph.open(spec) as vol:
            call = Call().with_xdata({"volgraph.drift": 1})
            return (await vol.graph.node("a").lookup(call, Loc(parent=ROOT_GFID, name=name))).xdata["volgraph.drift"]

    assert (anyio.run(drift, b"written"), anyio.run(drift, b"edited")) == (b"no", b"yes")


# --- the control socket ----------------------------------------------------------------------------------------------

OWNER = """
import signal, sys, volgraph
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with volgraph.open_sync(sys.argv[1]):
    print("open", flush=True)
    signal.sigwait([signal.SIGTERM])
"""


@contextmanager
def owned_by(checkout, spec):
    """Keep a volume open in a process of one version."""
    with checkout.running(OWNER, spec) as owner:
        assert owner.first_line() == "open"
        yield


@pytest.fixture(params=["old owner", "old client"])
def owner_and_client(request, release):
    return (release, CURRENT) if request.param == "old owner" else (CURRENT, release)


with_control_socket = pytest.mark.parametrize(
    "version", [SECOND, nightly(THIRD), nightly(FOURTH), nightly(FIFTH), SIXTH]
)


@with_control_socket
def test_mirror_is_managed_through_owner_of_another_version(owner_and_client, tmp_path):
    (owner, client), spec = owner_and_client, MIRROR.create(tmp_path, "sidecar")
    owner.play(session(spec, writes({"f": b"old"})), session(spec, writes({"f": b"new"}), "b"))
    with owned_by(owner, spec):
        assert json.loads(client.command("status", "--format", "json", spec))["pending"] == 1
        client.command("eject", spec, "a", status=1)
        healed = json.loads(client.command("heal", "--format", "json", spec))["healed"]
        assert [(item["path"], item["blamed"]) for item in healed] == [("/t/f", ["b"])]
        client.command("eject", spec, "b")
        assert "b is forgotten" in client.command("heal", "--forget", "b", spec)


@with_control_socket
def test_pool_is_drained_through_owner_of_another_version(owner_and_client, tmp_path):
    (owner, client), spec = owner_and_client, POOL.create(tmp_path, "sidecar")
    owner.play(session(spec, writes(dict.fromkeys("1234", b"data"))))
    with owned_by(owner, spec):
        client.command("drain", spec, "b")
    assert sorted(os.listdir(tmp_path / "a/t")) == list("1234")


# --- clients and servers ---------------------------------------------------------------------------------------------


def served_mirror(directory, *servers, mirror=None):
    clients = ""
    for name, server in zip("abc", servers, strict=False):
        address = {"remote-host": "127.0.0.1", "remote-port": server.port, "remote-subvolume": "brick"}
        clients += volume(name, "protocol/client", address)
    (directory / "mirror.vol").write_text(clients + (mirror or afr("mirror", *"abc"[: len(servers)])))
    return directory / "mirror.vol"


@pytest.mark.parametrize(
    ("version", "old"),
    soak_except(
        product(COMMITS, ["a", "b", "a b", "client", "a client"]),
        ci=[
            (FIRST, "a"),
            (FIRST, "b"),
            (FIRST, "client"),
            (SECOND, "a b"),
            (THIRD, "client"),
            (FOURTH, "a b"),
            (FIFTH, "a client"),
            (SIXTH, "a client"),
        ],
        nightly=[(FOURTH, "client"), (FIFTH, "a b"), (SIXTH, "a b"), (SIXTH, "client")],
    ),
)
def test_stale_server_is_healed_in_mixed_version_mirror(release, old, tmp_path, run):
    """`old` lists the processes that run the release. The server b misses the changes."""
    a, b, client = (release if name in old.split() else CURRENT for name in ("a", "b", "client"))
    online, offline = history(FIRST not in (a.version, client.version))
    with a.serve_brick(tmp_path / "a") as first:
        with b.serve_brick(tmp_path / "b") as second:
            spec = served_mirror(tmp_path, first, second)
            client.play(session(spec, online))
            second.process.stop()
            log = second.process.stderr.read_text()
        client.play(session(spec, offline))
        with b.serve_brick(tmp_path / "b", second.port) as second:
            assert client.command("cat", f"{spec}:/t/a b/é1") == "new bytes"
            client.command("heal", spec)
            client.command("status", spec)

            assert_has_the_changes(spec)
            assert_clean(run, spec, "ab")
            CURRENT.command("heal", "--until-healthy", 60, spec)
            reported = re.findall(r"(\w+) is served by the first release", succeed(run, "status", spec))
            log += second.process.stderr.read_text()

    assert reported == [name for name, server in zip("ab", (a, b), strict=True) if server.version == FIRST]
    assert ("first release" in log) == (client.version == FIRST)


@pytest.mark.parametrize(
    ("version", "old"),
    nightly_except(
        product(SINCE_THIRD, ["leaves", "inner", "client"]),
        ci=[(THIRD, "leaves"), (THIRD, "inner"), (FOURTH, "leaves"), (SIXTH, "client")],
    ),
)
def test_files_are_created_through_mixed_version_tree(release, old, tmp_path):
    leaves, inner, client = (release if name == old else CURRENT for name in ("leaves", "inner", "client"))
    files = {f"f{number}": f"contents {number}" for number in range(40)}
    (tmp_path / "tree").mkdir()
    for name, contents in files.items():
        (tmp_path / "tree" / name).write_text(contents)
    with leaves.serve_brick(tmp_path / "a") as a, leaves.serve_brick(tmp_path / "b") as b:
        mirror = served_mirror(tmp_path, a, b).read_text()
        with inner.serve_volume(tmp_path / "inner.vol", mirror, "mirror") as served:
            address = {"remote-host": "127.0.0.1", "remote-port": served.port, "remote-subvolume": "mirror"}
            spec = tmp_path / "client.vol"
            spec.write_text(volume("far", "protocol/client", address))
            client.command("cp", "-r", tmp_path / "tree", f"{spec}:/")

    for leaf in "ab":
        assert {path.name: path.read_text() for path in (tmp_path / leaf / "tree").iterdir()} == files


@pytest.mark.parametrize(("version", "old"), [(SECOND, "server"), *product(SINCE_THIRD, ["server", "client"])])
def test_mixed_version_heal_covers_served_pool_or_reports_omission(release, old, tmp_path):
    server, client = (release, CURRENT) if old == "server" else (CURRENT, release)
    text = ""
    for name in ["a", "names"] + ["copy"] * (release.version != SECOND):
        (tmp_path / name).mkdir()
        text += f"volume {name}\n type storage/posix\n option directory {tmp_path / name}\nend-volume\n"
    text, top = text + unify("pool", "names", "a"), "pool"
    if release.version != SECOND:
        text, top = text + volume("offsite", "features/follow", {"target": "copy"}, "pool"), "offsite"
    with server.serve_volume(tmp_path / "server.vol", text, top) as served:
        address = {"remote-host": "127.0.0.1", "remote-port": served.port, "remote-subvolume": top}
        spec = tmp_path / "client.vol"
        spec.write_text(volume("far", "protocol/client", address))
        client.command("mkdir", f"{spec}:/d")
        (tmp_path / "a/orphan").touch()
        output = client.command("heal", spec, status=1)
    is_omitted = old == "server" and release.version < FOURTH
    assert all(word in output for word in (["pool", top] if is_omitted else ["/orphan"]))


@pytest.mark.parametrize("name", ["b", "c"], ids=["replaced", "added"])
def test_accept_warns_about_first_release_servers(releases, name, tmp_path, run, caplog):
    with releases(FIRST).serve_brick(tmp_path / "a") as a, CURRENT.serve_brick(tmp_path / "b") as b:
        CURRENT.play(session(served_mirror(tmp_path, a, b), writes(OLD_FILES)))
        with CURRENT.serve_brick(tmp_path / "new") as new:
            servers = {"a": a, "b": b, name: new}
            output = succeed(run, "heal", "--accept", name, served_mirror(tmp_path, *servers.values())) + caplog.text

    assert "the server of a runs the first release and cannot detect clients with the old spec" in output
    assert "b is served" not in output
    assert_same_files(files_on_bricks(tmp_path, ["new"]), expanded(OLD_FILES))


# --- strict writes: since the fourth release -------------------------------------------------------------------------

STRICT_OPTIONS = recommended_options(over_servers=False) | {"self-heal-daemon": "off"}
STRICT = Layout(volume("mirror", "cluster/afr", STRICT_OPTIONS, *"abc"), ("a", "b", "c"), "a")
TERM_RECORD = struct.Struct(">BBHQQ")  # version, partial, holders, ballot, term; an intent may follow


def term_record(path):
    key = "trusted.volgraph.term"
    return os.getxattr(path, key) if key in os.listxattr(path) else TERM_RECORD.pack(1, 0, 0, 0, 0)


def terms(directory, path):
    """Return the term of each replica's copy, read from the bricks."""
    return [TERM_RECORD.unpack_from(term_record(directory / name / path))[-1] for name in "abc"]


def parked(directory):
    return list(directory.glob("?/.glusterfs/volgraph.parked/*"))


@both_directions
@pytest.mark.parametrize("metadata", ["xattr", "sidecar"])
def test_strict_outage_and_crash_of_another_version_are_healed(writer_and_reader, metadata, tmp_path, run):
    """The replica a misses the changes, and their client dies before it has swept what it removed."""
    (writer, reader), spec = writer_and_reader, STRICT.create(tmp_path, metadata)
    last = [("write_bytes", "/t/last", b"parked"), ("unlink", "/t/last"), ("crash",)]
    writer.play(session(spec, BEFORE), session(spec, AFTER + last, "a"), status=CRASH_STATUS)
    assert files_on_bricks(tmp_path, "a")["a b/é1"] == OLD_FILES["a b/é1"]
    assert b"parked" in [path.read_bytes() for path in parked(tmp_path) if path.is_file()]
    if metadata == "xattr":
        stale, *current = terms(tmp_path, "t/a b/é1")
        assert stale < current[0] == current[1]
    old, new = (json.loads(each.command("status", "--format", "json", spec)) for each in (writer, reader))
    assert new["pending"] == old["pending"] > 0

    (tmp_path / "c").rename(tmp_path / "offline")  # leaves one stale and one current copy, so the terms must decide
    assert reader.command("cat", f"{spec}:/t/a b/é1") == "new bytes"
    reader.command("cat", f"{spec}:/t/a b/removed1", status=1)
    (tmp_path / "offline").rename(tmp_path / "c")
    reader.command("heal", spec)

    assert parked(tmp_path) == []
    if metadata == "xattr":
        assert len(set(terms(tmp_path, "t/a b/é1"))) == 1
    assert_same_files(files_on_bricks(tmp_path, "a"), NEW_FILES)
    assert_whole(spec)
    assert_clean(run, spec, STRICT.replicas)


@since_fourth
@pytest.mark.parametrize("moved_on", ["", "a", "ab"], ids=["none", "minority", "majority"])
def test_strict_move_interrupted_under_release_is_settled(release, moved_on, tmp_path, run):
    """The client exits when only the bricks `moved_on` have the rename, which leaves an intent on both directories."""

    def has_intent():
        return {len(term_record(path)) > TERM_RECORD.size for path in tmp_path.glob("?/t/*")}

    spec, crashing = STRICT.create(tmp_path, "xattr"), tmp_path / "crashing.vol"
    files, moved = ({f"{parent}/f": b"moves", "new/other": b"stays"} for parent in ("old", "new"))
    release.play(session(spec, writes(files)))
    bricks = spec.read_text().removesuffix(STRICT.volumes)
    for name in "abc".removeprefix(moved_on):
        bricks = bricks.replace(f"volume {name}\n", f"volume disk-{name}\n")
        bricks += volume(name, "debug/crash-on-rename", {}, f"disk-{name}")
    crashing.write_text(bricks + STRICT.volumes)
    release.play(session(crashing, [("rename", "/t/old/f", "/t/new/f")]), status=CRASH_STATUS)
    assert has_intent() == {True}
    assert [name for name in "abc" if (tmp_path / name / "t/new/f").exists()] == list(moved_on)

    succeed(run, "heal", spec)

    assert has_intent() == {False}
    assert files_on_bricks(tmp_path, "a") in ([files, moved] if moved_on else [files])
    assert_clean(run, spec, STRICT.replicas)


@since_fourth
def test_json_status_of_strict_mirror_keeps_its_keys(release, tmp_path):
    spec = STRICT.create(tmp_path, "sidecar")
    removal = [("unlink", "/t/f"), ("crash",)]
    release.play(session(spec, writes({"f": b"old"})), session(spec, removal, "a"), status=CRASH_STATUS)

    old, new = (key_paths(json.loads(each.command("status", "--format", "json", spec))) for each in (release, CURRENT))
    assert any(path.endswith("parked") for path in old)
    assert old - new == set()


@both_directions
def test_strict_mirror_is_converted_back_by_another_version(writer_and_reader, tmp_path, run):
    (writer, reader), spec = writer_and_reader, STRICT.create(tmp_path, "xattr")
    writer.play(session(spec, writes({"f": b"old"})), session(spec, writes({"f": b"new"}), "a"))
    spec.write_text(spec.read_text().replace("strict-writes on", "strict-writes off"))
    reader.command("cat", f"{spec}:/t/f", status=1)

    reader.command("convert", spec)

    assert terms(tmp_path, "t/f") == [0, 0, 0]
    assert writer.command("cat", f"{spec}:/t/f") == "new"
    assert_clean(run, spec, STRICT.replicas)


APPENDS = 30
APPENDER = f"""
import sys, time, volgraph
spec, name = sys.argv[1:]
with volgraph.open_sync(spec) as vol:
    vol.write_bytes("/ready/" + name, b"")
    while len(vol.listdir("/ready")) < 2:
        time.sleep(0.01)
    for number in range({APPENDS}):
        with vol.open("/t/log", "at") as file:
            file.write(f"{{name}} {{number}}\\n")
"""


@pytest.mark.parametrize(
    ("version", "old"),
    soak_except(
        product(SINCE_FOURTH, ["a b", "b c", "a b c", "c"]),
        ci=[(FOURTH, "a b"), (FIFTH, "a b"), (SIXTH, "a b"), (SIXTH, "c")],
        nightly=[(FOURTH, "c"), (FIFTH, "c"), (SIXTH, "a b c")],
    ),
)
def test_mixed_version_clients_and_servers_share_recommended_mirror(release, old, tmp_path, run):
    """`old` lists the servers that run the release. Both clients append while c is offline, and read while a is.

    The mirror is the recommended one, except with 0.3.0, which refuses a laggard-timeout with strict-writes.
    """
    options = recommended_options(over_servers=release.version != FOURTH) | {"self-heal-daemon": "off"}
    clients = {"old": release, "new": CURRENT}

    def server(name, port=0):
        return (release if name in old.split() else CURRENT).serve_brick(tmp_path / name, port)

    with ExitStack() as stack:
        b = stack.enter_context(server("b"))
        with server("a") as a:
            with server("c") as c:
                spec = served_mirror(tmp_path, a, b, c, mirror=volume("mirror", "cluster/afr", options, *"abc"))
                release.play(session(spec, [("mkdir", "/ready"), *writes({"log": b""})]))
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda name: clients[name].python(APPENDER, spec, name), clients))
        stack.enter_context(server("c", c.port))
        assert (tmp_path / "c/t/log").read_text() == ""

        (log,) = {client.command("cat", f"{spec}:/t/log") for client in clients.values()}
        for name in clients:
            assert re.findall(rf"^{name} (\d+)$", log, re.MULTILINE) == list(map(str, range(APPENDS)))
        release.play(session(spec, writes({"old": b"by the release"})))
        stack.enter_context(server("a", a.port))
        succeed(run, "heal", spec)

        assert files_on_bricks(tmp_path, "a") == {"log": log.encode(), "old": b"by the release"}
        assert_clean(run, spec, STRICT.replicas)


# --- lost specs ------------------------------------------------------------------------------------------------------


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


@pytest.mark.parametrize(("version", "cluster"), [(FIRST, OLD_MIRROR), *product(SINCE_SECOND, [OLD_MIRROR, OLD_POOL])])
def test_init_rewrites_the_spec_of_released_bricks(release, cluster, tmp_path):
    lost = released_volume(release, cluster, tmp_path)
    assert run_command("init", "new.vol", *"abc", cwd=tmp_path).returncode == 0

    top, names = volgraph.link(volgraph.load(tmp_path / "new.vol")).top, cluster.partition("subvolumes")[2]
    assert top.name == "old"
    assert [child.name for child in top.children] == (names.lower() if release.version == FIRST else names).split()
    assert run_command("cat", "new.vol:/file", cwd=tmp_path).stdout == lost.read_text()


def test_init_refuses_unhealed_mirror_of_first_release(releases, tmp_path):
    lost = released_volume(releases(FIRST), OLD_MIRROR, tmp_path)
    (tmp_path / "b").rename(tmp_path / "stale")
    releases(FIRST).command("cp", __file__, f"{lost}:/file")

    done = run_command("init", "new.vol", "a", "stale", "c", cwd=tmp_path)
    assert (done.returncode, "/a blames B" in done.stderr) == (1, True), done.stderr


def test_init_prints_spec_for_pool_of_first_release(releases, tmp_path):
    lost = released_volume(releases(FIRST), OLD_POOL, tmp_path)
    done = run_command("init", "--pool", "new.vol", "a", "c", cwd=tmp_path)

    (tmp_path / "new.vol").write_text(done.stdout)
    shell("; ".join(re.findall("hint: to .*, run: (.*)", done.stderr)), tmp_path)
    assert run_command("cat", "new.vol:/file", cwd=tmp_path).stdout == lost.read_text()
