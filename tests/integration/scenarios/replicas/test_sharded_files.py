"""A mirror below a features/shard never makes a file of a first block alone."""

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.scenarios.histories import away
from volgraph.translators import Shard

DATA = bytes(range(250)) * 10


def opened(*disks):
    mirror = disk_mirror(*disks, self_heal_daemon=False)
    return volgraph.open_sync(Shard("blocks", [mirror], shard_block_size=1024))


def test_a_conflict_is_decided_only_if_the_loser_may_go(a, b):
    with opened(a, b) as vol:
        vol.write_bytes("/long", DATA)
        vol.write_bytes("/short", b"..")
    for there, gone in ((a, b), (b, a)):
        with away(gone), opened(a, b) as vol:
            for path in ("/long", "/short"):
                with vol.open(path, "r+b") as file:
                    file.write(there.name.encode())
    with opened(a, b) as vol:
        (left,) = vol.heal(resolve="source=a").split_brain
        assert "--discard" in left.reason
        assert vol.heal(resolve="source=a", discard=True).clean
        assert {vol.read_bytes(name) for name in vol.listdir("/")} == {b"a" + DATA[1:], b"a.", b"b."}


def test_a_file_that_a_person_has_renamed_is_whole_at_both_names(a, b):
    with opened(a, b) as vol:
        vol.write_bytes("/f", DATA)
    (a / "f").rename(a / "g")
    with opened(a, b) as vol:
        assert vol.heal(verify=True).clean
        assert vol.read_bytes("/f") == vol.read_bytes("/g") == DATA


def test_two_files_are_not_equal_by_their_first_blocks(a, b):
    with opened(a, b) as vol:
        vol.write_bytes("/first", DATA)
    for there, gone in ((a, b), (b, a)):
        with away(gone), opened(a, b) as vol:
            vol.write_bytes("/f", DATA + there.name.encode())
    with opened(a, b) as vol:
        assert vol.heal().split_brain
        assert vol.heal(resolve="source=a").clean
        assert {vol.read_bytes(name) for name in vol.listdir("/")} == {DATA, DATA + b"a", DATA + b"b"}
