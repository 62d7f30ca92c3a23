"""Placement as pure functions: hashes, layouts and link files."""

import re
import stat

import pytest
from hypothesis import given
from hypothesis import strategies as st

from volgraph.graph import NULL_GFID, Iatt, Stat
from volgraph.translators import Memory
from volgraph.translators.cluster.distribute.layout import (
    HASHES,
    LINKTO_KEY,
    NO_RANGE,
    RSYNC_NAMES,
    Range,
    child_for,
    has_migrating_mode,
    hash_of,
    hashed_part,
    hashes_of,
    is_complete,
    is_link,
    linkto_of,
    new_layout,
)

HASHED = {
    "a": 0x3A17E4E6,
    "ab": 0xC3AF40D9,
    "abc": 0xBA8BD29A,
    "abcd": 0xD89627F6,
    "hello": 0xA7923147,
    "hello1": 0x4AD4A415,
    "readme.txt": 0x4492B2AB,
    "exactly-16-bytes": 0xC0FB6532,
    "seventeen-bytes-x": 0x081F860F,
    "é": 0x65CFCAA1,
    "日本": 0xB00C9DFC,
    "n" * 255: 0xD7770F82,
}
"""The hashes that GlusterFS computes."""

TEMPORARY = {
    ".readme2.txt.Xy12zz": "readme2.txt",
    ".q.w.e": "q.w",
    ".one.two.three": "one.two",
    ".hidden": ".hidden",
    "..x": "..x",
    "plain.txt": "plain.txt",
}

CHILDREN = [Memory("b0"), Memory("b1"), Memory("b2")]


@pytest.mark.parametrize("name", HASHED)
def test_name_hash_matches_glusterfs(name: str) -> None:
    assert hash_of(name.encode()) == HASHED[name]


@given(st.binary(max_size=255))
def test_name_hash_fits_in_32_bits(name: bytes) -> None:
    assert 0 <= hash_of(name) < HASHES


@given(st.lists(st.binary(min_size=1, max_size=255)))
def test_batch_hashing_matches_single_name_hashing(names: list[bytes]) -> None:
    assert hashes_of(names) == {name: hash_of(name) for name in names}


@pytest.mark.parametrize("name", TEMPORARY)
def test_rsync_temporary_name_hashes_like_final_name(name: str) -> None:
    assert hashed_part(name.encode(), re.compile(RSYNC_NAMES.encode())) == TEMPORARY[name].encode()


def test_layout_of_three_equal_children_matches_glusterfs() -> None:
    b0, b1, b2 = CHILDREN
    layout = new_layout(dict.fromkeys(CHILDREN, 5), 1, 1)

    assert {child.name: part.pack().hex() for child, part in layout.items()} == {
        "b1": "00000001000000000000000055555554",
        "b2": "000000010000000055555555aaaaaaa9",
        "b0": "0000000100000000aaaaaaaaffffffff",
    }
    assert [child_for(layout, HASHED[name]) for name in ("hello1", "hello", "exactly-16-bytes")] == [b1, b2, b0]


def test_layout_is_weighted_by_child_size_like_glusterfs() -> None:
    b0, b1, b2 = CHILDREN

    assert new_layout({b0: 100, b1: 200, b2: 300}, 1) == {
        b1: Range(0, 0x55555554),
        b2: Range(0x55555555, 0xD5555553),
        b0: Range(0xD5555554, HASHES - 1),
    }
    assert new_layout({b0: 1, b1: 1 << 40, b2: 1 << 40}, 0).keys() == {b1, b2}


@pytest.mark.parametrize("count", [1, 2, 3, 7, 128])
def test_new_layout_covers_whole_hash_range(count: int) -> None:
    children = [Memory(f"b{number}") for number in range(count)]
    for turn in (0, count - 1):
        layout = new_layout(dict.fromkeys(children, 7), turn)
        assert is_complete(layout)
        assert layout[children[turn]].first == 0
        assert {child: Range.unpack(part.pack()) for child, part in layout.items()} == layout


def test_layout_with_gap_or_overlap_is_incomplete() -> None:
    b0, b1, _ = CHILDREN
    last = HASHES - 1

    assert not is_complete({})
    assert not is_complete({b0: Range(0, 9)})
    assert not is_complete({b0: Range(0, 9), b1: Range(11, last)})
    assert not is_complete({b0: Range(0, 9), b1: Range(9, last)})
    assert is_complete({b0: Range(10, last), b1: Range(0, 9)})


def test_empty_or_malformed_range_unpacks_to_none() -> None:
    assert Range.unpack(NO_RANGE.pack()) is None
    assert Range.unpack(b"short") is None
    assert Range.unpack(None) is None
    assert Range.unpack(b"\xff" * 16) is None


def test_link_file_is_recognized_by_mode_and_xattr() -> None:
    def iatt(mode: int) -> Iatt:
        return Iatt(NULL_GFID, Stat(st_mode=mode))

    linkto = {LINKTO_KEY: b"photos-client-0\0"}

    assert linkto_of(linkto) == "photos-client-0"
    assert is_link(iatt(stat.S_IFREG | 0o1000), linkto)
    assert not is_link(iatt(stat.S_IFREG | 0o1000), None)
    assert not is_link(iatt(stat.S_IFREG | 0o1644), linkto)
    assert not is_link(iatt(stat.S_IFDIR | 0o1000), linkto)
    assert has_migrating_mode(iatt(stat.S_IFREG | 0o3644))
    assert not has_migrating_mode(iatt(stat.S_IFREG | 0o2644))
    assert not has_migrating_mode(iatt(stat.S_IFDIR | 0o3755))
