"""The programs in docs/survives.md, docs/python.md and docs/design/failures.md print what their pages show."""

from pathlib import Path

from tests.support.commands import shell
from tests.support.docs import code_blocks


def test_the_program_that_loses_its_notes_fails_as_shown(tmp_path: Path) -> None:
    page = dict(code_blocks("docs/survives.md")[:2])
    (tmp_path / "test_notes.py").write_text(page["python"])
    without_others = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 pytest -p volgraph.testing.plugin"  # they take seconds to load

    assert page["text"] in shell(f"{without_others} test_notes.py || true", tmp_path)


def test_the_page_on_python_prints_what_it_says(tmp_path: Path) -> None:
    blocks = code_blocks("docs/python.md")
    (tmp_path / "page.py").write_text("\n".join(text for kind, text in blocks if kind == "python"))

    assert shell("python page.py", tmp_path) == "".join(text for kind, text in blocks if kind == "text")


def test_a_lost_reply_does_what_the_page_on_failures_says(tmp_path: Path) -> None:
    blocks = dict(code_blocks("docs/design/failures.md"))
    (tmp_path / "lost_reply.py").write_text(blocks["python"])

    assert shell("python lost_reply.py", tmp_path) == blocks["text"]
