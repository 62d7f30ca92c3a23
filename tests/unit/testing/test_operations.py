"""The operations of the fault sweeps cover every modifying fop."""

import errno

import pytest

from tests.proofs.operations_attributes import CHANGES_OF_ATTRIBUTES
from tests.support.kit.inline import as_coroutine, opened_inline
from tests.support.simulation.operations import CHANGES_OF_CONTENTS, CHANGES_OF_NAMES
from volgraph.graph import FOPS, Fd, FopKind, Translator
from volgraph.testing.sweeps.harness import run_inline
from volgraph.testing.sweeps.operations import CALL, Operation, a_file
from volgraph.translators import Afr, Memory

CHANGES = (*CHANGES_OF_CONTENTS, *CHANGES_OF_ATTRIBUTES, *CHANGES_OF_NAMES)
REPLICATED = {
    *("writev", "truncate", "ftruncate", "fallocate", "discard", "zerofill", "fsync"),
    *("setattr", "fsetattr", "setxattr", "fsetxattr", "removexattr", "fremovexattr", "xattrop", "fxattrop"),
    *("create", "mknod", "mkdir", "link", "symlink", "unlink", "rmdir", "rename"),
}
"""The fops that afr applies to all replicas in a transaction."""


class FopRecorder(Translator):
    """Records which fops pass through."""

    def relay(self, fop, *args, **kwargs):  # type: ignore[no-untyped-def]
        self.seen = {*getattr(self, "seen", ()), fop.__name__}
        return super().relay(fop, *args, **kwargs)


def fops_of(operation: Operation) -> set[str]:
    """Run `operation` on one brick, assert its declared effect, and return the fops that it sent after its setup."""
    top = FopRecorder("top", [Memory("disk")])
    with opened_inline(top):
        fd: Fd = run_inline(operation.prepare(top))
        assert run_inline(operation.look(top)) == operation.before
        top.seen = set()
        if operation.refusal:
            with pytest.raises(OSError) as refused:
                run_inline(operation.perform(top, fd))
            assert refused.value.errno == operation.refusal
        else:
            run_inline(operation.perform(top, fd))
        seen: set[str] = top.seen
        if "O_TRUNC" not in operation.name:  # a brick leaves truncation to the translators above it
            assert run_inline(operation.look(top)) == operation.after
    return seen


@pytest.mark.parametrize("operation", CHANGES, ids=lambda operation: operation.name)
def test_operation_has_its_declared_effect(operation: Operation) -> None:
    assert fops_of(operation)


def test_operation_names_are_unique() -> None:
    assert len({operation.name for operation in CHANGES}) == len(CHANGES)


def test_every_fop_that_changes_something_is_swept() -> None:
    swept = set().union(*map(fops_of, CHANGES))

    assert swept >= REPLICATED, f"not swept: {sorted(REPLICATED - swept)}"


def test_afr_refuses_copy_file_range_the_only_unswept_change() -> None:
    """The caller then falls back to reading and writing."""
    changing = (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)

    assert {name for name, kind in FOPS.items() if kind in changing} == REPLICATED | {"copy_file_range"}
    with opened_inline(Afr("mirror", [Memory("a"), Memory("b")], self_heal_daemon=False)) as graph:
        fd = run_inline(a_file(graph.top))
        with pytest.raises(OSError) as refused:
            run_inline(as_coroutine(graph.top.copy_file_range(CALL, fd, 0, fd, 8, 4, 0)))
        assert refused.value.errno == errno.EOPNOTSUPP
