"""What a mount remembers of the objects that the kernel knows."""

import pytest

from volgraph.fuse import abi
from volgraph.fuse.session import Nodes
from volgraph.graph import NULL_GFID, ROOT_GFID, Fd, Gfid, Iatt, Stat


def iatt(low: int, high: int = 7, **st: int) -> Iatt:
    return Iatt(Gfid(high.to_bytes(8, "big") + low.to_bytes(8, "big")), Stat(**st))


@pytest.fixture
def forgotten() -> list[Gfid]:
    return []


@pytest.fixture
def nodes(forgotten: list[Gfid]) -> Nodes:
    return Nodes(forgotten.append)


def test_a_node_number_is_the_low_half_of_the_gfid(nodes: Nodes) -> None:
    assert nodes[abi.ROOT].gfid == ROOT_GFID
    assert nodes.found(iatt(12345), nodes.root, b"f").number == 12345


def test_two_objects_never_share_a_number(nodes: Nodes) -> None:
    found = [nodes.found(iatt(low, high), nodes.root, b"%d-%d" % (low, high)) for low in (0, 1, 9) for high in (5, 6)]
    assert len({node.number for node in found} | {abi.ROOT}) == 7
    assert all(nodes[node.number] is node for node in found)


def test_an_object_is_forgotten_after_its_last_lookup_and_its_last_file(nodes: Nodes, forgotten: list[Gfid]) -> None:
    node = nodes.found(iatt(9), nodes.root, b"f")
    nodes.found(iatt(9), nodes.root, b"f")
    file = nodes.opened(node, Fd(node.gfid))
    nodes.forgotten(9, 1)
    nodes.forgotten(9, 1)
    assert (len(nodes), forgotten) == (2, [])
    nodes.closed(file)
    assert (len(nodes), forgotten) == (1, [node.gfid])
    assert nodes.loc(nodes.root, b"f").gfid == NULL_GFID


def test_a_name_is_known_with_the_object_that_the_kernel_has_seen_there(nodes: Nodes) -> None:
    folder, file = nodes.found(iatt(8), nodes.root, b"d"), nodes.found(iatt(9), nodes.root, b"f")
    nodes.moved(nodes.root, b"f", folder, b"g")
    assert nodes.loc(nodes.root, b"f").gfid == NULL_GFID
    assert nodes.loc(folder, b"g").gfid == file.gfid
    assert nodes.path(folder, b"g") == b"d/g"
    nodes.moved(nodes.root, b"d", nodes.root, b"e")
    assert nodes.path(folder, b"g") == b"e/g"
    other = nodes.found(iatt(10), folder, b"g")  # another machine has replaced it
    assert nodes.loc(folder, b"g").gfid == other.gfid
    assert file.places == ()


def test_a_rename_of_one_hard_link_to_another_leaves_both(nodes: Nodes) -> None:
    file = nodes.found(iatt(9), nodes.root, b"f")
    nodes.found(iatt(9), nodes.root, b"g")
    nodes.moved(nodes.root, b"f", nodes.root, b"g")
    assert {name for _, name in file.places} == {b"f", b"g"}
    nodes.gone(nodes.root, b"g")
    assert nodes.loc(nodes.root, b"f").gfid == file.gfid


def test_the_ctime_moves_only_with_what_programs_can_see(nodes: Nodes) -> None:
    node = nodes.found(iatt(9), nodes.root, b"f")
    assert node.ctime_ns(iatt(9, st_ctime_ns=5)) == 5
    assert node.ctime_ns(iatt(9, st_ctime_ns=6)) == 5
    assert node.ctime_ns(iatt(9, st_ctime_ns=7, st_size=1)) == 7
    node.touched()
    assert node.ctime_ns(iatt(9, st_ctime_ns=8, st_size=1)) == 8


def test_times_before_1970_and_sizes_of_messages() -> None:
    packed = abi.Answers(1.5).attributes(9, iatt(9, st_mtime_ns=-1), 0)
    seconds, ns, _, _, _, _, _, mtime, _, _, mtime_ns, *_ = abi.ATTRIBUTES.unpack(packed)
    assert (seconds, ns, mtime, mtime_ns) == (1, 500_000_000, -1, 999_999_999)
    sizes = {abi.REQUEST: 40, abi.ANSWER: 16, abi.ENTRY: 128, abi.ATTRIBUTES: 104, abi.SETATTR: 88}
    sizes |= {abi.INIT_REPLY: 64, abi.SPACE: 80, abi.LOCK: 48, abi.DIRENT: 24, abi.IO: 40}
    assert {layout: layout.size for layout in sizes} == sizes
