"""The programs in docs/python.md and docs/design/failures.md print what their pages show."""

from pathlib import Path

from tests.support.commands import shell
from tests.support.docs import code_blocks


def test_the_page_on_python_prints_what_it_says(tmp_path: Path) -> None:
    blocks = code_blocks("docs/python.md")
    (tmp_path / "page.py").write_text("\n".join(text for kind, text in blocks if kind == "python"))

    assert shell("python page.py", tmp_path) == "".join(text for kind, text in blocks if kind == "text")


def test_a_lost_reply_does_what_the_page_on_failures_says(tmp_path: Path) -> None:
    blocks = dict(code_blocks("docs/design/failures.md"))
    (tmp_path / "lost_reply.py").write_text(blocks["python"])

    assert shell("python lost_reply.py", tmp_path) == blocks["text"]
