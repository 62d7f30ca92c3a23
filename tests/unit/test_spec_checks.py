"""Which edits of a spec keep its volume."""

import pytest

from tests.support.rules import blame_mirror
from volgraph.graph import Placed, Placement, Translator
from volgraph.spec_checks import volume_change
from volgraph.translators import Cipher, Client, Distribute, Posix, Server, Shard, Trash, Unify
from volgraph.translators.base import BlockTransform


class Compress(Translator, Placed):
    def placement(self):
        return Placement(transforms=True)


class Checksum(BlockTransform):
    pass


class Stripe(Translator):
    children_allowed = (2, None)


def brick(name, directory=None):
    return Posix(name, directory=f"/bricks/{directory or name}")


def mirror(*children, name="mirror"):
    return blame_mirror(name, children)


def pool(*children):
    return Unify("pool", children, namespace=brick("namespace"))


def cipher(child):
    return Cipher(f"encrypted-{child.name}", [child], key_file="/key")


def client(export, host="127.0.0.1"):
    return Client("far", remote_host=host, remote_subvolume=export)


def server(*exports):
    return Server("server", exports)


A, B, C, D = map(brick, "abcd")
AB, CD = mirror(A, B), mirror(C, D, name="other")

SAME = {
    "add a replica": (AB, mirror(A, B, C)),
    "remove a replica": (AB, mirror(A)),
    "replace a disk": (AB, mirror(A, brick("b", "new"))),
    "rename everything": (AB, mirror(brick("y", "b"), brick("x", "a"), name="m")),
    "add an encrypted replica": (AB, mirror(A, B, cipher(C))),
    "remove an encrypted replica": (mirror(A, B, cipher(C)), AB),
    "remove a pair from a pool": (pool(AB, CD), pool(AB)),
    "mirror a disk of a pool": (pool(A, C), pool(AB, C)),
    "mirror a brick below a cipher": (cipher(A), cipher(AB)),
    "add a trash": (AB, Trash("trash", [AB])),
    "drop a trash": (Trash("trash", [AB]), AB),
    "move a server": (client("mirror"), client("mirror", "127.0.0.2")),
    "add exports": (server(AB), server(AB, A, CD)),
    "remove the export of a brick": (server(A, B), server(A)),
}
OTHER = {
    "append a brick": (AB, C),
    "append a brick to a client": (client("mirror"), C),
    "bypass a mirror": (AB, Trash("trash", [A])),
    "bypass a mirror of one": (mirror(A), A),
    "bypass the top of a tree": (mirror(AB, CD, name="top"), AB),
    "bypass a pair in a pool": (pool(AB, CD), pool(A, CD)),
    "bypass a pool": (pool(AB, CD), AB),
    "bypass a plugin's cluster": (Stripe("stripe", [A, B]), A),
    "bypass a served mirror": (client("mirror"), client("a")),
    "export only a replica": (server(AB, A), server(A)),
    "export only a replica, through a layer": (server(AB, Translator("x", [A])), server(Translator("x", [A]))),
    "swap exports": (server(AB, CD), server(mirror(C, D), mirror(A, B, name="other"))),
    "replace all disks": (AB, mirror(brick("a", "x"), brick("b", "y"))),
    "turn a mirror into a pool": (AB, Distribute("mirror", [A, B])),
    "move a cipher": (cipher(AB), mirror(cipher(A), cipher(B))),
    "replace a disk and drop its cipher": (mirror(A, cipher(B)), mirror(A, brick("b", "new"))),
}


@pytest.mark.parametrize("edit", SAME)
def test_compatible_spec_edit_keeps_volume_identity(edit):
    assert volume_change(*SAME[edit]) == ""


@pytest.mark.parametrize("edit", OTHER)
def test_incompatible_spec_edit_is_reported_as_volume_change(edit):
    assert volume_change(*OTHER[edit])


@pytest.mark.parametrize("kind", [Cipher, Shard, Compress, Checksum])
def test_transform_cannot_be_added_or_dropped(kind):
    for transformed in (kind("layer", [AB]), mirror(A, kind("layer", [B]))):
        assert "'layer'" in volume_change(AB, transformed)
        assert "'layer'" in volume_change(transformed, AB)
        assert volume_change(transformed, transformed) == ""
