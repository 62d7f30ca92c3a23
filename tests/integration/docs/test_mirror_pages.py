"""The examples of the pages on mirrors, strict writes and guarantees run as printed."""

from tests.support.commands import shell
from tests.support.docs import code_blocks, section
from tests.support.paths import ROOT
from tests.support.reloading import apply_diff


def strict_bricks(directory):
    markers = sorted(directory.glob("*/.glusterfs/volgraph.metadata"))
    return "".join(marker.parts[-3] for marker in markers if "strict" in marker.read_text())


def test_mirrors_guide_writes_to_three_strict_bricks(reader):
    reader.follow(section("guide/mirrors.md"))

    assert reader.contents("hello", *"abc") == {"hello\n"}
    assert strict_bricks(reader.directory) == "abc"


def test_strict_writes_guide_keeps_files_through_conversions_and_new_disks(reader):
    (reader.directory / "a").mkdir()
    reader.save("a/note.txt", "hello\n")
    replace, resize = section("guide/strict-writes.md").split("## Change the number of replicas")

    reader.follow(replace)
    assert reader.contents("note.txt", "c") == {"hello\n"}
    assert strict_bricks(reader.directory) == "abc"

    for step in resize.split("```diff\n")[1:]:
        diff, rest = step.split("```\n", 1)
        apply_diff(reader.directory / "data.vol", diff)
        reader.follow(rest)
    assert reader.contents("note.txt", *"bcd") == {"hello\n"}
    assert shell("volgraph status data.vol", reader.directory).startswith("healthy\n")


def test_strict_volume_of_guarantees_guide_runs_reference_examples(reader, monkeypatch):
    monkeypatch.chdir(reader.directory)
    reader.follow(section("guide/guarantees.md"))

    exec(dict(code_blocks("docs/reference/commands/convert.md"))["python"], {})
    shell(dict(code_blocks("docs/reference/translators/cluster-afr.md"))["sh"], reader.directory)

    assert (reader.directory / "a/disk.img").stat().st_size == 4 << 20


def test_limits_page_links_to_the_limits_of_every_reference_page():
    docs = ROOT / "docs"
    pages = [page.relative_to(docs) for page in docs.glob("reference/**/*.md") if "\n## Limits\n" in page.read_text()]
    limits = (docs / "limits.md").read_text()

    assert pages
    assert [page for page in pages if f"({page}#limits)" not in limits] == []
