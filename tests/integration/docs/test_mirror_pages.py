"""The examples of the pages on mirrors, the blame rules and guarantees run as printed."""

import volgraph
from tests.support.commands import shell
from tests.support.docs import code_blocks, section
from tests.support.reloading import edit


def strict_bricks(directory):
    markers = sorted(directory.glob("*/.glusterfs/volgraph.metadata"))
    return "".join(marker.parts[-3] for marker in markers if "strict" in marker.read_text())


def mirror_options(reader):
    return volgraph.load(reader.directory / "data.vol").volumes["mirror"].option_map


def test_mirrors_guide_creates_a_strict_mirror_and_adds_a_wait(reader):
    reader.follow(section("guide/mirrors.md"), edits="data.vol")

    assert mirror_options(reader) == {"quorum-wait": "60"}
    assert reader.run("volgraph status data.vol").startswith("healthy\n")
    assert strict_bricks(reader.directory) == "abc"


def test_conversion_keeps_files_and_can_be_undone(reader):
    (reader.directory / "a").mkdir()
    reader.save("a/note.txt", "hello\n")

    reader.follow(section("guide/blame-rules.md", "Convert a mirror"), edits="data.vol")

    assert mirror_options(reader) == {}
    assert reader.contents("note.txt", *"abc") == {"hello\n"}
    assert strict_bricks(reader.directory) == "abc"

    edit(reader.directory / "data.vol", "type cluster/afr", "type cluster/afr\n  option strict-writes off")
    reader.run("volgraph convert data.vol")

    assert reader.run("volgraph cat data.vol:/note.txt") == "hello\n"
    assert strict_bricks(reader.directory) == ""


def test_laptop_writes_while_its_server_is_offline(reader):
    reader.follow(section("reference/blame-rules/mirrors.md", "Use disks separately"))
    reader.save("note.txt", "hello\n")
    (server,) = (job for job in reader.jobs if job.args.startswith("volgraph serve"))

    reader.kill(server)
    reader.run("volgraph cp note.txt laptop.vol:/")
    reader.run("volgraph serve laptop.far.vol &")
    reader.run("volgraph heal --until-healthy 60 laptop.vol")

    assert reader.contents("note.txt", "near", "far") == {"hello\n"}
    assert volgraph.load(reader.directory / "laptop.vol").volumes["mirror"].option_map["quorum-type"] == "none"


def test_strict_volume_of_guarantees_guide_runs_reference_examples(reader, monkeypatch):
    monkeypatch.chdir(reader.directory)
    reader.follow(section("guide/guarantees.md"))

    exec(dict(code_blocks("docs/reference/commands/convert.md"))["python"], {})
    shell(dict(code_blocks("docs/reference/translators/cluster-afr.md"))["sh"], reader.directory)

    assert (reader.directory / "a/disk.img").stat().st_size == 4 << 20
