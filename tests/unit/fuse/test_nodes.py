"""The node table of a mount: the inodes that the kernel has looked up."""

import pytest

from volgraph.fuse import abi
from volgraph.fuse.inodes import RECENT_NS, Nodes
from volgraph.graph import NULL_GFID, ROOT_GFID, Fd, Gfid, Iatt, Stat


def iatt(low: int, high: int = 7, **st: int) -> Iatt:
    return Iatt(Gfid(high.to_bytes(8, "big") + low.to_bytes(8, "big")), Stat(**st))


@pytest.fixture
def forgotten() -> list[Gfid]:
    return []


@pytest.fixture
def nodes(forgotten: list[Gfid]) -> Nodes:
    return Nodes(forgotten.append)


def test_node_number_is_low_half_of_gfid(nodes: Nodes) -> None:
    assert nodes[abi.ROOT].gfid == ROOT_GFID
    assert nodes.found(iatt(12345), nodes.root, b"f").number == 12345


def test_colliding_gfids_get_distinct_node_numbers(nodes: Nodes) -> None:
    found = [nodes.found(iatt(low, high), nodes.root, b"%d-%d" % (low, high)) for low in (0, 1, 9) for high in (5, 6)]
    assert len({node.number for node in found} | {abi.ROOT}) == 7
    assert all(nodes[node.number] is node for node in found)


def test_node_is_dropped_after_last_forget_and_close(nodes: Nodes, forgotten: list[Gfid]) -> None:
    node = nodes.found(iatt(9), nodes.root, b"f")
    nodes.found(iatt(9), nodes.root, b"f")
    file = nodes.opened(node, Fd(node.gfid))
    nodes.forgotten(9, 1)
    nodes.forgotten(9, 1)
    assert (len(nodes), forgotten) == (2, [])
    nodes.closed(file)
    assert (len(nodes), forgotten) == (1, [node.gfid])
    assert nodes.loc(nodes.root, b"f").gfid == NULL_GFID


def test_entry_maps_to_gfid_last_seen_by_kernel(nodes: Nodes) -> None:
    directory, file = nodes.found(iatt(8), nodes.root, b"d"), nodes.found(iatt(9), nodes.root, b"f")
    nodes.moved(nodes.root, b"f", directory, b"g")
    assert nodes.loc(nodes.root, b"f").gfid == NULL_GFID
    assert nodes.loc(directory, b"g").gfid == file.gfid
    assert nodes.path(directory, b"g") == b"d/g"
    nodes.moved(nodes.root, b"d", nodes.root, b"e")
    assert nodes.path(directory, b"g") == b"e/g"
    other = nodes.found(iatt(10), directory, b"g")  # another machine has replaced it
    assert nodes.loc(directory, b"g").gfid == other.gfid
    assert file.places == ()


def test_rename_between_hard_links_keeps_both(nodes: Nodes) -> None:
    file = nodes.found(iatt(9), nodes.root, b"f")
    nodes.found(iatt(9), nodes.root, b"g")
    nodes.moved(nodes.root, b"f", nodes.root, b"g")
    assert {name for _, name in file.places} == {b"f", b"g"}
    nodes.gone(nodes.root, b"g")
    assert nodes.loc(nodes.root, b"f").gfid == file.gfid


def test_ctime_advances_with_every_step_of_the_volume(nodes: Nodes) -> None:
    node = nodes.found(iatt(9), nodes.root, b"f")
    reported = [node.ctime_ns(iatt(9, st_ctime_ns=each), lambda: 0) for each in (50, 50, 60, 20, 20, 30, 70)]
    assert reported == [50, 50, 60, 61, 61, 62, 70]


def directory(ctime: int, mtime: int = 50) -> Iatt:
    return iatt(9, st_mode=0o40755, st_ctime_ns=ctime, st_mtime_ns=mtime)


@pytest.mark.parametrize(
    ("later", "reported"),
    [(directory(60), 50), (directory(60, mtime=60), 60), (directory(50 + RECENT_NS), 50 + RECENT_NS)],
    ids=["post-op", "new entry", "late step"],
)
def test_directory_hides_only_a_prompt_step_with_the_same_mtime(nodes: Nodes, later: Iatt, reported: int) -> None:
    node = nodes.found(directory(50), nodes.root, b"d")
    assert [node.ctime_ns(each, lambda: 0) for each in (directory(50), later, later)] == [50, reported, reported]


@pytest.mark.parametrize(
    "learn",
    [
        lambda nodes: nodes.changed(directory(0).gfid, b""),
        lambda nodes: nodes.changed(ROOT_GFID, b"d"),
        lambda nodes: nodes.changed(NULL_GFID, b""),
        lambda nodes: nodes.moved(nodes.root, b"d", nodes.root, b"e"),
        lambda nodes: nodes.found(directory(60), nodes.root, b"e"),
    ],
    ids=["object notified", "name notified", "reconnected", "renamed", "seen under a new name"],
)
def test_hidden_step_of_a_directory_is_reported_once_a_change_is_known(nodes: Nodes, learn) -> None:
    node = nodes.found(directory(50), nodes.root, b"d")
    assert [node.ctime_ns(directory(each), lambda: 0) for each in (50, 60)] == [50, 50]
    learn(nodes)
    assert node.ctime_ns(directory(60), lambda: 0) == 60


def test_abi_packs_negative_times_and_matches_kernel_struct_sizes() -> None:
    packed = abi.Answers(1.5).attributes(9, iatt(9, st_mtime_ns=-1), 0)
    seconds, ns, _, _, _, _, _, mtime, _, _, mtime_ns, *_ = abi.ATTRIBUTES.unpack(packed)
    assert (seconds, ns, mtime, mtime_ns) == (1, 500_000_000, -1, 999_999_999)
    sizes = {abi.REQUEST: 40, abi.ANSWER: 16, abi.ENTRY: 128, abi.ATTRIBUTES: 104, abi.SETATTR: 88}
    sizes |= {abi.INIT_REPLY: 64, abi.SPACE: 80, abi.LOCK: 48, abi.DIRENT: 24, abi.IO: 40}
    assert {layout: layout.size for layout in sizes} == sizes
