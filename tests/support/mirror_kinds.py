"""The two kinds of mirror that share the integration tests which need just some mirror.

A test or fixture takes the fixture `mirror_kind`. That is `PAIR`, unless the test, its class or its module is marked
`on_recommended` or `on_both_kinds`.

`PAIR` follows GlusterFS's form of the blame rules, so either replica serves alone. `RECOMMENDED` is strict.
"""

from dataclasses import dataclass

import pytest

from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME_PAIR, STRICT, blame_mirror
from volgraph.translators import Afr, Memory, Posix


@dataclass(frozen=True)
class MirrorKind:
    is_recommended: bool
    replicas: str
    """One letter for each replica."""

    def __str__(self):
        return "recommended" if self.is_recommended else "pair"

    @property
    def init_flags(self):
        return ["--recommended"] if self.is_recommended else ["--glusterfs-rules"]

    def options(self):
        """Return the options of the afr, as a spec writes them."""
        return dict(STRICT if self.is_recommended else BLAME_PAIR)

    def of(self, children, name="mirror", **options):
        return (Afr.recommended if self.is_recommended else blame_mirror)(name, children, **options)

    def in_memory(self, **options):
        return self.of([Memory(name) for name in self.replicas], **options)

    def on_disks(self, directory, **options):
        """Return a mirror of one subdirectory per replica. Missing ones are created."""
        self.make_directories(directory)
        return self.of([Posix(name, directory=str(directory / name)) for name in self.replicas], **options)

    def make_directories(self, directory):
        for name in self.replicas:
            (directory / name).mkdir(parents=True, exist_ok=True)

    def disk_volfile(self, prefix=""):
        """Return the spec of a mirror in which the directory of each replica is `prefix` followed by its name."""
        bricks = "".join(volume(name, "storage/posix", {"directory": prefix + name}) for name in self.replicas)
        return bricks + volume("mirror", "cluster/afr", self.options(), *self.replicas)

    def memory_volfile(self):
        bricks = "".join(volume(name, "storage/memory", {}) for name in self.replicas)
        return bricks + volume("mirror", "cluster/afr", self.options(), *self.replicas)


PAIR = MirrorKind(is_recommended=False, replicas="ab")
RECOMMENDED = MirrorKind(is_recommended=True, replicas="abc")

on_recommended = pytest.mark.parametrize("mirror_kind", [RECOMMENDED], ids=str)
on_both_kinds = pytest.mark.parametrize("mirror_kind", [PAIR, RECOMMENDED], ids=str)
