"""Behaviour of the standard library that differs between the supported Pythons."""

import os

from volgraph.testing import survives


def test_survives_records_what_a_link_to_a_symlink_really_links():
    """`os.link` links the symlink on Python 3.11, and its target on 3.14."""

    def work(folder):
        (folder / "file").touch()
        os.symlink("file", folder / "symlink")
        os.link(folder / "symlink", folder / "link")

    assert "3 calls" in str(survives(work, lambda *_: None))
