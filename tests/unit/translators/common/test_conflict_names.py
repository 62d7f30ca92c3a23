"""The names of conflict copies, and of the files that a pool displaces."""

from fnmatch import fnmatchcase

import pytest

from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.translators.cluster.afr.mirror.options import ReplicaCounts
from volgraph.translators.cluster.unify.scheduler import Case
from volgraph.translators.common.cluster import (
    BLOCKS_TAG,
    conflict_copy_names,
    file_of,
    is_block_copy,
    is_conflict_copy,
    is_conflict_copy_of,
    with_tag,
)

EXTENSIONS = [".csv", ".csv.gz", ".tar.gz", ".parquet", ".JPG", ".1", ".db"]


def first_name(name: bytes, origin: str = "b", suffix: str = "") -> bytes:
    return next(conflict_copy_names(name, origin, 0, suffix))


@pytest.mark.parametrize("extension", EXTENSIONS)
@pytest.mark.parametrize("origin", ["b", "site/b.csv", "\N{SNOWMAN}" * 100], ids=["plain", "dotted", "long"])
@pytest.mark.parametrize("letter", ["x", "\N{SNOWMAN}"], ids=["ascii", "wide"])
def test_conflict_copy_matches_no_extension_and_belongs_to_its_file(extension, origin, letter):
    longest = (NAME_BYTES_MAX - len(extension)) // len(letter.encode())
    for length in range(1, longest + 1):
        file = (letter * length + extension).encode()
        copy = first_name(file, origin)
        assert len(copy) <= NAME_BYTES_MAX
        assert not fnmatchcase(copy.decode(), f"*.{extension.rpartition('.')[2]}")
        assert is_conflict_copy_of(copy, file), copy
        assert not is_conflict_copy_of(copy, b"other" + extension.encode())


def test_truncated_names_that_differ_in_the_extension_keep_their_own_copies():
    text, image = b"x" * 250 + b".txt", b"x" * 250 + b".jpg"
    assert not is_conflict_copy_of(first_name(text), image)


@pytest.mark.parametrize("name", [b"day.csv", b"day.csv.gz", b"day.jsonl", b"x" * 247 + b".parquet", b"city=Oslo"])
def test_table_readers_skip_other_versions_of_a_part(name):
    assert first_name(name).startswith(b"_")
    assert with_tag(name, ".from-b").startswith(b"_")


@pytest.mark.parametrize(
    ("copy", "file"),
    [
        (b"day.conflict-b-2025-12-31.csv", b"day.csv"),
        (b"_day.conflict-b-2025-12-31-2.csv", b"_day.csv"),
        (b"a.tar.conflict-b-2025-12-31.gz", b"a.tar.gz"),
        (b"app.conflict-b-2025-12-31.db-wal", b"app.db-wal"),
        (b"_part-0.parquet.conflict-b-2025-12-31", b"part-0.parquet"),
        (b"x" * 229 + b".conflict-b-2025-12-31.jpg", b"x" * 251 + b".jpg"),
    ],
)
def test_names_of_earlier_releases_are_recognized(copy, file):
    assert is_conflict_copy(copy)
    assert is_conflict_copy_of(copy, file)


def test_log_of_a_saved_database_belongs_to_the_log():
    assert file_of(first_name(b"app.db") + b"-wal") == b"app.db-wal"


def test_block_copy_is_recognized_with_a_long_replica_name():
    assert is_block_copy(first_name(b"disk.img", "r" * 100, BLOCKS_TAG))
    assert is_block_copy(b"disk.conflict-b-blocks-2025-12-31.img")
    assert not is_block_copy(first_name(b"disk.img"))


@pytest.mark.parametrize("name", [b"a.jpg", b"a.csv"])
def test_placement_patterns_match_other_versions_like_their_file(name):
    for version in first_name(name), with_tag(name, ".from-b"):
        pattern = f"*{name.decode()[1:]}"
        assert [Case(each, ()).fits(version) for each in (pattern, "*.txt")] == [True, False]
        assert ReplicaCounts.parse(f"{pattern}:3,*:1", 3).of(version) == 3


@pytest.mark.parametrize("name", [b"report.tmp.from-bob.pdf", b"a.tmp.from-bob", b"a.tmp.conflict-b-2025-12-31"])
def test_name_that_looks_tagged_keeps_its_replicas(name):
    assert ReplicaCounts.parse("*.tmp:1", 3).of(name) == 3


def test_name_with_an_extension_after_the_tag_is_placed_by_that():
    assert not Case("*.tmp", ()).fits(b"report.tmp.from-bob.pdf")
