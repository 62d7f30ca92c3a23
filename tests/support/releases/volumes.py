"""What the tests of stored data let a release write, and how they check it with the current code."""

import os
import stat
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.gluster.real_gluster import free_port
from tests.support.gluster.volfiles import volume
from tests.support.releases.checkouts import COMMITS, LAST, since

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: root, for trusted attributes")


def first_and_last(version):
    """Parametrize by the releases since `version`. CI runs the first and the last, and `make nightly` the others."""
    return pytest.mark.parametrize("version", nightly_except(since(version), ci=[version, LAST]))


# --- the files and their changes --------------------------------------------------------------------------------------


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


def expanded(files):
    return {name: data[0] * data[1] if isinstance(data, tuple) else data for name, data in files.items()}


NEW_FILES = expanded(
    {RENAMED.get(name, name): data for name, data in OLD_FILES.items() if name not in REMOVED}
    | OVERWRITTEN
    | CREATED
    | REPLACED
)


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


# --- specs ------------------------------------------------------------------------------------------------------------


RECOMMENDED = {"strict-writes": "on", "strict-reads": "on", "self-heal-daemon": "off"}
"""The strict mirror as the releases spell it, without the background heal."""
RECOMMENDED_LINES = tuple(f"{key} {value}" for key, value in RECOMMENDED.items())


def afr(name, *children):
    """A mirror without a protocol option, which the releases store under the blame rules.

    It has no background heal, so that a test can read before any heal.
    """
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


MIRROR = Layout(afr("mirror", *"ab"), ("a", "b"), "b", "a")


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


def let_either_replica_serve(spec):
    """Edit the spec of a stored pair, which otherwise needs both replicas."""
    spec.write_text(spec.read_text().replace("type cluster/afr\n", "type cluster/afr\n    option quorum-type none\n"))


def session(spec, calls, offline=""):
    return str(spec), [str(spec.parent / name) for name in offline], calls


@contextmanager
def serving(checkout, directory, ports):
    """Serve the bricks that `ports` names, and yield their servers by name."""
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(checkout.serve_brick(directory / name, port, name))
            for name, port in ports.items()
        }


def free_ports(names):
    return {name: free_port() for name in names}


# --- checks -----------------------------------------------------------------------------------------------------------


def owner_file(brick):
    return brick / ".glusterfs/volgraph.owner"


def owner_record(brick):
    return dict(line.split(" ", 1) for line in owner_file(brick).read_text().splitlines())


def finding_codes(vol):
    return {finding.code for finding in vol.health().findings}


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
    succeed(run, "scrub", spec)
    succeed(run, "status", "--check", spec)


def succeed(run, *arguments):
    status, output = run(*map(str, arguments))
    assert status == 0, output
    return output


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
