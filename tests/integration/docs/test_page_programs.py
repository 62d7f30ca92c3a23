"""The program in docs/design/failures.md prints what the page shows."""

from pathlib import Path

from tests.support.commands import shell
from tests.support.docs import code_blocks


def test_a_lost_reply_does_what_the_page_on_failures_says(tmp_path: Path) -> None:
    blocks = dict(code_blocks("docs/design/failures.md"))
    (tmp_path / "lost_reply.py").write_text(blocks["python"])

    assert shell("python lost_reply.py", tmp_path) == blocks["text"]
