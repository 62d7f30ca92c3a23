"""Mirrors without a protocol option, which 0.6.0 has stored under the blame rules with a pending heal.

They open guarded, and `volgraph convert` makes them strict. No test edits its spec.
"""

from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

import pytest

import volgraph
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.releases.checkouts import CURRENT
from tests.support.releases.volumes import (
    RECOMMENDED,
    Layout,
    afr,
    assert_clean,
    files_in_volume,
    files_on_bricks,
    finding_codes,
    free_ports,
    serving,
    session,
    succeed,
    unify,
    writes,
)
from volgraph.translators import Afr

pytestmark = [pytest.mark.parametrize("version", ["0.6.0"]), pytest.mark.usefixtures("on_tmpfs")]

# Two files of each kind, so that a round-robin pool has one on each child.
OLD_FILES = {"log1": b"1", "log2": b"1", "d/f1": b"one", "d/f2": b"two"}
FILES = OLD_FILES | {"log1": b"12", "log2": b"12"}
APPEND = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    for path in ("/t/log1", "/t/log2"):
        with vol.open(path, "a") as log:
            log.write(b"2")
"""


@dataclass(frozen=True)
class Stack:
    """`missing` are groups of bricks that it opens without, in turn. `strict` are its mirrors once converted."""

    layout: Layout
    missing: list[str]
    strict: tuple[str, ...] = ("top",)
    is_served: bool = False


def tree(*sites, site=afr):
    volumes = "".join(site(f"site-{leaves}", *leaves) for leaves in sites)
    return Layout(volumes + afr("top", *(f"site-{leaves}" for leaves in sites)), tuple("".join(sites)), "b")


def strict_site(name, *leaves):
    return volume(name, "cluster/afr", RECOMMENDED, *leaves)


MIRRORS = afr("left", *"abc") + afr("right", *"def") + afr("names", *"lmn")
POOLS = unify("p", "l", *"ab") + unify("q", "m", *"cd") + unify("r", "n", *"ef")
STACKS = {
    "flat": Stack(Layout(afr("top", *"abc"), ("a", "b", "c"), "b"), missing=["a"]),
    "2x2": Stack(tree("ab", "cd"), missing=["c"]),  # it has no quorum without its first leaf
    "3x2": Stack(tree("ab", "cd", "ef"), missing=["a"]),
    "strict-sites": Stack(tree("abc", "def", "ghi", site=strict_site), missing=["a"]),
    "pool-of-mirrors": Stack(
        Layout(MIRRORS + unify("top", "names", "left", "right"), ("ad", "be", "cf"), "be", namespaces="lmn"),
        missing=["ad"],
        strict=("left", "right", "names"),
    ),
    "mirror-of-pools": Stack(
        Layout(POOLS + afr("top", *"pqr"), ("ab", "cd", "ef"), "cd", namespaces="lmn"), missing=["c", "ab"], strict=()
    ),
}
STACKS |= {f"served-{name}": replace(STACKS[name], is_served=True) for name in ("flat", "3x2")}


class Bricks:
    """The bricks of a stack, with the one spec that both versions use."""

    def __init__(self, stack, directory):
        self.directory, self.spec = directory, stack.layout.create(directory, "auto")
        self._ports = free_ports("".join(stack.layout.replicas) if stack.is_served else "")
        if stack.is_served:
            clients = "".join(client_volume(name, port, name) for name, port in self._ports.items())
            self.spec.write_text(clients + stack.layout.volumes)

    @contextmanager
    def online(self, checkout=CURRENT, without=""):
        ports = {name: port for name, port in self._ports.items() if name not in without}
        with unplugged(self.directory, without), serving(checkout, self.directory, ports):
            yield


@contextmanager
def unplugged(directory, names):
    with ExitStack() as stack:
        for name in names:
            stack.callback((directory / name).rename(directory / f"{name}.offline").rename, directory / name)
        yield


@pytest.fixture
def bricks(release, stack, tmp_path):
    """The bricks after the release has appended without those that the layout calls `offline`."""
    bricks = Bricks(stack, tmp_path)
    with bricks.online(release):
        release.play(session(bricks.spec, writes(OLD_FILES)))
    with bricks.online(release, without=stack.layout.offline):
        release.python(APPEND, bricks.spec)
    assert files_on_bricks(tmp_path, stack.layout.offline) == OLD_FILES
    return bricks


def notices(vol):
    return [finding for finding in vol.health().findings if finding.code == "weaker-rules"]


@pytest.mark.parametrize("stack", STACKS.values(), ids=STACKS)
def test_stored_volume_opens_whole_and_guarded_without_conversion(stack, bricks, run):
    for missing in (*stack.missing, ""):
        with bricks.online(without=missing), volgraph.open_sync(bricks.spec) as vol:
            assert files_in_volume(vol) == FILES
            plain = [mirror for mirror in vol.graph.find(Afr) if mirror.strict_writes is None]
            assert {(mirror.is_strict, mirror.mode.is_guarded) for mirror in plain} == {(False, True)}
            assert {notice.node for notice in notices(vol)} == set(stack.strict or ["top"])

    with bricks.online():
        succeed(run, "heal", bricks.spec)
        status = succeed(run, "status", bricks.spec)
        assert "blame rules" in status
        assert ("volgraph convert" in status) == bool(stack.strict)
        assert_clean(run, bricks.spec, stack.layout.replicas)


@pytest.mark.parametrize("stack", [pytest.param(stack, id=name) for name, stack in STACKS.items() if stack.strict])
def test_convert_heals_stored_volume_and_makes_it_strict(stack, bricks, run):
    with bricks.online():
        succeed(run, "convert", bricks.spec)
        for replica in stack.layout.replicas:
            assert files_on_bricks(bricks.directory, replica) == FILES
        assert_clean(run, bricks.spec, stack.layout.replicas)

    with bricks.online(without="a"), volgraph.open_sync(bricks.spec) as vol:
        assert {mirror.name: mirror.is_strict for mirror in vol.graph.find(Afr)} == dict.fromkeys(stack.strict, True)
        assert notices(vol) == []
        assert files_in_volume(vol) == FILES
        with vol.open("/t/log1") as log:
            current = log.version
        vol.put("/t/log1", b"123", if_version=current)


def test_volume_from_init_strict_gains_strict_reads_without_conversion(release, tmp_path, run):
    spec = tmp_path / "data.vol"
    release.command("init", "--strict", spec, *(tmp_path / name for name in "abc"))
    assert "strict-reads" not in spec.read_text()
    release.play(session(spec, writes(OLD_FILES)))
    with unplugged(tmp_path, "b"):
        release.python(APPEND, spec)
    assert files_on_bricks(tmp_path, "b") == OLD_FILES

    with unplugged(tmp_path, "a"), volgraph.open_sync(spec) as vol:
        assert files_in_volume(vol) == FILES
        assert vol.graph.top.is_strict
        assert vol.graph.top.mode.strict_reads
        assert "weaker-rules" not in finding_codes(vol)

    succeed(run, "heal", spec)
    assert_clean(run, spec, "abc")
