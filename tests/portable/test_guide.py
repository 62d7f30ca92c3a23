"""The example of docs/guide/other-systems.md."""

from tests.support.docs import code_blocks

CHECK = """
fs, path = fsspec.url_to_fs("volgraph://data.vol:/hello.txt", uid=1000, gid=1000)
print(fs.read_text(path), fs.info(path)["uid"], fs.info(path)["gid"])
"""


def test_example_writes_a_file_as_the_named_user(other_python, tmp_path):
    (tmp_path / "data.vol").write_text("volume data\n type storage/memory\nend-volume\n")
    (example,) = (text for language, text in code_blocks("docs/guide/other-systems.md") if language == "python")

    done = other_python.run("-c", example + CHECK)

    assert (done.stdout.split(), done.stderr) == (["hello", "1000", "1000"], "")
