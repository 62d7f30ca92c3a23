"""A mirror below features/shard never treats a first block as the whole file."""

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.scenarios.disk_mirrors import unmounted
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Shard

DATA = bytes(range(250)) * 10


def opened(*disks):
    mirror = disk_mirror(*disks, self_heal_daemon=False)
    return volgraph.open_sync(Shard("blocks", [mirror], shard_block_size=1024))


def test_resolving_sharded_file_conflict_requires_discard(a, b):
    with opened(a, b) as vol:
        vol.write_bytes("/long", DATA)
        vol.write_bytes("/short", b"..")
    for online, offline in ((a, b), (b, a)):
        with unmounted(offline), opened(a, b) as vol:
            for path in ("/long", "/short"):
                with vol.open(path, "r+b") as file:
                    file.write(online.name.encode())
    with opened(a, b) as vol:
        (left,) = vol.heal(resolve="source=a").split_brain
        assert "--discard" in left.reason
        assert vol.heal(resolve="source=a", discard=True).clean
        assert {vol.read_bytes(name) for name in vol.listdir("/")} == {b"a" + DATA[1:], b"a.", b"b."}


def test_sharded_file_renamed_on_brick_is_complete_at_both_names(a, b):
    with opened(a, b) as vol:
        vol.write_bytes("/f", DATA)
    (a / "f").rename(a / "g")
    with opened(a, b) as vol:
        assert vol.heal(verify=True).clean
        assert vol.read_bytes("/f") == vol.read_bytes("/g") == DATA


def test_sharded_files_with_equal_first_blocks_still_conflict(a, b):
    with opened(a, b) as vol:
        vol.write_bytes("/first", DATA)
    for online, offline in ((a, b), (b, a)):
        with unmounted(offline), opened(a, b) as vol:
            write_in_place(vol, "/f", DATA + online.name.encode())
    with opened(a, b) as vol:
        assert vol.heal().split_brain
        assert vol.heal(resolve="source=a").clean
        assert {vol.read_bytes(name) for name in vol.listdir("/")} == {DATA, DATA + b"a", DATA + b"b"}
