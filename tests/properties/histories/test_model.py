"""The model rejects each kind of anomaly, and allows both outcomes of a failed operation."""

import pytest

from tests.support.histories.model import Entry, Mismatch, Model, Op

CREATE, WRITE = Op("create", "/f", size=3, tag=1), Op("write", "/f", size=3, tag=2)
ROOT = {"/": Entry("directory", b"", ("/",))}


def after(*ops: Op) -> Model:
    model = Model()
    for op in ops:
        model.observe(op, None)
    return model


def test_model_rejects_stale_read() -> None:
    with pytest.raises(Mismatch, match="returned b'<1>', expected b'<2>'"):
        after(CREATE, WRITE).observe(Op("read", "/f"), b"<1>")


def test_model_rejects_lost_file() -> None:
    with pytest.raises(Mismatch, match="returned 'ENOENT'"):
        after(CREATE).observe(Op("unlink", "/f"), "ENOENT")


def test_model_rejects_resurrected_entry() -> None:
    with pytest.raises(Mismatch, match="/f: found file"):
        after(CREATE, Op("unlink", "/f")).compare("brick", ROOT | {"/f": Entry("file", b"<1>", ("/f",))})


def test_model_rejects_hard_link_split_into_separate_files() -> None:
    separate = {path: Entry("file", b"<1>", (path,)) for path in ("/f", "/g")}

    with pytest.raises(Mismatch, match=r"expected file b'<1>' \('/f', '/g'\)"):
        after(CREATE, Op("link", "/f", "/g")).compare("brick", ROOT | separate)


@pytest.mark.parametrize(("seen", "other"), [(b"<1>", b"<2>"), (b"<2>", b"<1>"), (b"", b"<2>")])
def test_model_requires_one_consistent_outcome_for_failed_write(seen: bytes, other: bytes) -> None:
    model = after(CREATE)
    model.observe_failure(WRITE)
    model.observe(Op("read", "/f"), seen)

    with pytest.raises(Mismatch):
        model.observe(Op("read", "/f"), other)
