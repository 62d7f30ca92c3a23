"""The mounts inside a brick, as the mount table shows them."""

import pytest

from volgraph.translators.storage.posix.disk.nested import mounts_below


def table(*mounts):
    """Each mount is `ID PARENT POINT TYPE`."""
    return "\n".join("{} {} 0:1 / {} rw - {} device rw".format(*each.split()) for each in mounts).encode()


@pytest.mark.parametrize(
    ("mounts", "expected"),
    [
        ([], (b"ext4", [])),
        (["2 1 /mnt/a btrfs", "3 1 /mnt/ab tmpfs"], (b"btrfs", [])),
        (
            ["2 1 /mnt xfs", r"3 2 /mnt/a/my\040videos nfs", "4 3 /mnt/a/my\\040videos/x tmpfs"],
            (b"xfs", [b"my videos"]),
        ),
        (["2 1 /mnt/a/hidden tmpfs", "3 1 /mnt/a xfs"], (b"xfs", [])),
        (
            ["2 1 /mnt/a xfs", "3 2 /mnt/a/hidden tmpfs", "4 2 /mnt/a btrfs", "5 4 /mnt/a/d/e tmpfs"],
            (b"btrfs", [b"d/e"]),
        ),
        (["2 1 /mnt/a btrfs", "3 1 /mnt xfs"], (b"xfs", [])),
    ],
)
def test_only_visible_mounts_on_the_bricks_file_system_count(mounts, expected):
    assert mounts_below(b"/mnt/a", table("1 0 / ext4", *mounts)) == expected
    assert mounts_below(b"/mnt/a", table(*reversed(mounts), "1 1 / ext4")) == expected


def test_table_of_a_chroot_has_no_root():
    assert mounts_below(b"/a", table("2 1 /proc proc", "3 1 /a/videos tmpfs")) == (b"", [b"videos"])
