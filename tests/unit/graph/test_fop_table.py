"""The table of fops is complete and typed, and every translator and the wire protocol agree with it."""

import inspect
from collections.abc import Awaitable
from typing import get_origin

import pytest

from volgraph.graph import FOPS, FopKind, Translator
from volgraph.translators import Afr, Memory, Posix, Unify
from volgraph.translators.protocol.wire import procedures

LEFT_OUT = {"put", "compound", "lease", "icreate", "namelink", "getactivelk", "setactivelk"}
"""Fops of GlusterFS that volgraph does not need."""

CALLBACKS = {"release", "forget", "disconnect"}


def test_every_modern_fop_is_in_the_table() -> None:
    wanted = """lookup stat fstat access readlink statfs setattr fsetattr truncate ftruncate fallocate discard zerofill
        open create readv writev flush fsync seek copy_file_range mknod mkdir symlink rename link unlink rmdir opendir
        readdir readdirp fsyncdir setxattr fsetxattr getxattr fgetxattr removexattr fremovexattr xattrop fxattrop lk
        inodelk finodelk entrylk fentrylk rchecksum ipc getspec"""

    assert set(FOPS) == set(wanted.split())
    assert not set(FOPS) & LEFT_OUT


@pytest.mark.parametrize("name", FOPS)
def test_every_fop_takes_call_first_and_is_annotated(name: str) -> None:
    signature = inspect.signature(getattr(Translator, name))
    parameters = list(signature.parameters.values())

    assert [each.name for each in parameters[:2]] == ["self", "call"]
    assert get_origin(signature.return_annotation) is Awaitable
    assert all(each.annotation is not inspect.Parameter.empty for each in parameters[1:])


@pytest.mark.parametrize("cls", [Afr, Memory, Posix, Unify])
@pytest.mark.parametrize("name", FOPS)
def test_fop_overrides_keep_base_signature(cls: type[Translator], name: str) -> None:
    base = list(inspect.signature(getattr(Translator, name)).parameters.values())
    own = list(inspect.signature(getattr(cls, name)).parameters.values())

    assert [(each.name, each.default) for each in own] == [(each.name, each.default) for each in base]


def test_afr_overrides_every_fop_that_changes_something() -> None:
    """A change that afr did not override would go to no child. It must be replicated or refused."""
    changing = {name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)}
    left_alone = {name for name in changing if getattr(Afr, name) is getattr(Translator, name)}

    assert left_alone == {"copy_file_range"}


def test_every_fop_except_getspec_has_wire_procedure() -> None:
    assert set(FOPS) - {row.fop for row in procedures.ROWS} == {"getspec"}
