"""Behaviour of the standard library that differs between the supported Pythons."""

import os

from volgraph.testing import check_crash_safety


def test_crash_check_records_hard_link_to_symlink():
    """`os.link` links the symlink on Python 3.11, and its target on 3.14."""

    def work(directory):
        (directory / "file").touch()
        os.symlink("file", directory / "symlink")
        os.link(directory / "symlink", directory / "link")

    assert "3 calls" in str(check_crash_safety(work, lambda *_: None))
