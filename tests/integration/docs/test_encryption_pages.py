"""The examples of the pages on encryption and on block transforms print what the pages show."""

from tests.support.commands import shell
from tests.support.docs import code_blocks, section
from tests.support.quick_reader import QuickReader


def test_encryption_guide_example_encrypts_one_replica(tmp_path):
    QuickReader(tmp_path).follow(section("guide/encryption.md"))

    assert b"combination" not in (tmp_path / "usb/note").read_bytes()


def test_checksum_translator_passes_kit_and_repairs_replica(tmp_path):
    translator, program, output = (text for _, text in code_blocks("docs/guide/block-transform.md"))
    (tmp_path / "checksum.py").write_text(translator)
    (tmp_path / "program.py").write_text(program)

    assert len(translator.splitlines()) <= 30
    assert shell("python program.py", tmp_path) == output
