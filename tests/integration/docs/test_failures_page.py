"""The program in docs/design/failures.md prints what the page shows."""

from pathlib import Path

from tests.support.commands import shell
from tests.support.docs import code_blocks


def test_lost_reply_example_prints_documented_output(tmp_path: Path) -> None:
    blocks = dict(code_blocks("docs/design/failures.md"))
    (tmp_path / "lost_reply.py").write_text(blocks["python"])

    assert shell("python lost_reply.py", tmp_path) == blocks["text"]
