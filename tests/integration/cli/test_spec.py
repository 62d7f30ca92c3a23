"""check, show and explain through `main`; help and bad command lines."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.support.commands import Runner, runner
from volgraph import __version__, parse, volspec
from volgraph.cli import COMMANDS
from volgraph.cli.main import main

GOOD = "volume a\n  type storage/memory\nend-volume\n\nvolume top\n  type debug/trace\n  subvolumes a\nend-volume\n"
BAD = "volume a\n  type storage/posix\n  option directry /srv/a\nend-volume\n"
PLUGIN = """
from volgraph import Translator

class LoudReader(Translator):
    '''Reads loudly.'''

class Named(Translator):
    '''Has a name of its own.'''
    type_name = "my/named"

NotOne = 5
"""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Runner:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "good.vol").write_text(GOOD)
    (tmp_path / "bad.vol").write_text(BAD)
    return runner(capsys)


def test_check_reports_a_result_for_each_spec(run: Runner) -> None:
    assert run("check", "good.vol") == (0, "good.vol: ok, 2 volumes, top top\n", "")
    status, out, error = run("check", "bad.vol", "missing.vol", "good.vol")

    assert (status, out) == (1, "good.vol: ok, 2 volumes, top top\n")
    lines = error.splitlines()
    assert lines[0].startswith("bad.vol:3:10: ")
    assert lines[1:] == [
        "      option directry ***",
        "             ^",
        "  in volume 'a'",
        "  hint: did you mean 'directory'?",
        "volgraph: missing.vol: No such spec",
    ]


def test_check_succeeds_despite_warnings(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "w.vol").write_text(GOOD + "volume io\n  type performance/io-threads\n  subvolumes a\nend-volume\n")
    status, out, error = run("check", "w.vol")

    assert (status, out) == (0, "w.vol: ok, 2 volumes, top io\n")
    assert "w.vol: warning: volume io: performance/io-threads" in error
    assert "volume top: not used below io" in error


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("subvolumes a", "nothing is mirrored, because it has only one replica"),
        ("subvolumes a b c\n  option replicate *:1", "gives most files only one copy"),
        ("subvolumes a b c\n  option replicate *.tmp:1,*:2", ""),
        ("subvolumes a b c", ""),
    ],
)
def test_check_warns_about_mirror_without_redundancy(run: Runner, tmp_path: Path, line: str, warning: str) -> None:
    bricks = "".join(f"volume {name}\n  type storage/memory\nend-volume\n" for name in "abc")
    (tmp_path / "m.vol").write_text(f"{bricks}volume mirror\n  type cluster/afr\n  {line}\nend-volume\n")
    status, _, error = run("check", "m.vol")

    output = [each for each in error.splitlines() if "volume mirror:" in each and "blame rules" not in each]
    assert (status, len(output)) == (0, bool(warning))
    assert warning in error
    assert ("follows the blame rules" in error) == ("replicate" in line)


def test_check_does_not_create_brick_directory(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "p.vol").write_text(f"volume p\n  type storage/posix\n  option directory {tmp_path}/none\nend-volume\n")

    assert run("check", "p.vol")[0] == 0
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize(
    ("second", "how"),
    [
        ("one", "is"),
        ("./one/", "is"),
        ("link", "is"),
        ("one/inside", "lies inside"),
        ("link/inside/deeper", "lies inside"),
        ("../{directory}/one/not-there-yet", "lies inside"),
    ],
)
def test_check_finds_bricks_that_share_a_directory(second: str, how: str, run: Runner, tmp_path: Path) -> None:
    (tmp_path / "one" / "inside").mkdir(parents=True)
    (tmp_path / "link").symlink_to("one")
    second = second.format(directory=tmp_path.name)
    bricks = [
        f"volume {name}\n type storage/posix\n option directory {where}\nend-volume\n"
        for name, where in (("a", "one"), ("b", second))
    ]
    mirror = (
        "volume m\n type cluster/afr\n option quorum-type fixed\n option quorum-count 2\n subvolumes a b\nend-volume\n"
    )
    (tmp_path / "m.vol").write_text("".join(bricks) + mirror)
    status, out, error = run("check", "m.vol")

    assert (status, out) == (1, "")
    assert f"m.vol:7:19: the directory {second} {how} that of brick 'a'\n" in error
    assert error.endswith("  hint: give each brick its own directory, outside the others\n")


def test_check_accepts_sibling_bricks_with_common_name_prefix(run: Runner, tmp_path: Path) -> None:
    bricks = [f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in ("a", "ab")]
    (tmp_path / "m.vol").write_text("".join(bricks) + "volume m\n type cluster/afr\n subvolumes a ab\nend-volume\n")

    assert run("check", "m.vol")[:2] == (
        0,
        "m.vol: ok, 3 volumes, top m\nm.vol: outlives any one brick\n",
    )


def test_check_honours_dialect_and_top_options(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "old.vol").write_text("volume m\n  option size-limit 1MB\n  type storage/memory\nend-volume\n")

    assert run("check", "old.vol")[0] == 1
    assert run("check", "--dialect", "1.3", "old.vol")[0] == 0
    assert run("check", "--top", "a", "good.vol")[1] == "good.vol: ok, 1 volume, top a\n"
    assert "no volume 'b'" in run("check", "--top", "b", "good.vol")[2]


def test_check_warns_about_unused_parameter(run: Runner) -> None:
    status, out, error = run("check", "--set", "dir=/mine", "good.vol")

    assert (status, out.startswith("good.vol: ok")) == (0, True)
    assert error == "good.vol: warning: parameter dir: no ${dir} in this spec\n"


def test_show_renders_every_format(run: Runner) -> None:
    assert run("show", "good.vol")[1] == "top (debug/trace)\n└── a (storage/memory)\n"
    assert run("show", "--format", "mermaid", "good.vol")[1].startswith("graph TD\n")
    assert run("show", "--format", "dot", "good.vol")[1].startswith("digraph volume {\n")
    assert json.loads(run("show", "--format", "json", "good.vol")[1])["top"] == "top"
    assert parse(run("show", "--format", "vol", "good.vol")[1]) == parse(GOOD)
    assert volspec.parse_yaml(run("show", "--format", "yaml", "good.vol")[1]) == parse(GOOD)


def test_show_warns_when_output_contains_a_password(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "s.vol").write_text(
        f"{GOOD}volume server\n  type protocol/server\n  option auth.login.top.allow anna\n"
        "  option auth.login.anna.password secret\n  subvolumes top\nend-volume\n"
    )

    assert "this spec contains a password" in run("show", "--format", "vol", "s.vol")[2]
    assert run("show", "--format", "vol", "good.vol")[2] == ""


def test_check_warns_about_missing_certificate_file(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "client.pem").touch(0o600)
    given = {"own-cert": "client.pem", "private-key": "client.pem", "ca-list": "authorty.pem"}
    options = "".join(f"  option transport.socket.ssl-{key} {tmp_path}/{file}\n" for key, file in given.items())
    (tmp_path / "c.vol").write_text(
        "volume far\n  type protocol/client\n  option remote-host nas\n  option remote-subvolume b\n"
        f"  option transport.socket.ssl-enabled on\n{options}end-volume\n"
    )
    error = run("check", "c.vol")[2]

    assert error.count("warning") == 1
    assert f"{tmp_path}/authorty.pem does not exist on this machine: correct transport.socket.ssl-ca-list" in error


def test_show_prints_diagnostic_for_invalid_spec(run: Runner) -> None:
    status, out, error = run("show", "bad.vol")

    assert (status, out) == (1, "")
    assert error.startswith("bad.vol:3:10: ")


def test_explain_lists_all_types_or_details_one(run: Runner) -> None:
    status, listed, _ = run("explain")
    lines = listed.splitlines()

    assert status == 0
    assert lines[0].split() == ["TYPE", "WHAT", "IT", "DOES"]
    assert {"cluster/afr", "storage/posix", "protocol/server"} <= {line.split()[0] for line in lines}
    assert not [line for line in lines if "cannot load" in line]
    _, output, _ = run("explain", "storage/posix")
    for part in (
        "directory",
        "required",
        "option directory",
        "hard links",
        "every fop but ipc, getspec",
        "subvolumes  none",
    ):
        assert part in output


def test_explain_accepts_type_name_without_category(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "more.py").write_text(PLUGIN)

    assert run("explain", "afr") == run("explain", "cluster/afr")
    assert run("explain", "posx")[2] == "volgraph: unknown type 'posx'\nhint: did you mean 'posix'?\n"
    assert run("explain", "--plugin", "my/trace=more:Named", "trace") == (
        2,
        "",
        "volgraph: several types are called trace\nhint: write debug/trace or my/trace\n",
    )


def test_every_type_can_be_explained(run: Runner) -> None:
    for line in run("explain")[1].splitlines()[1:]:
        name = line.split()[0]
        status, output, error = run("explain", name)
        assert (status, error, output.startswith(f"{name}  (")) == (0, "", True)
        assert "end-volume" in output, "an example"


def test_explain_suggests_nearest_match_for_unknown_type(run: Runner) -> None:
    assert run("explain", "storage/posx") == (
        2,
        "",
        "volgraph: unknown type 'storage/posx'\nhint: did you mean 'storage/posix'?\n",
    )


def test_plugin_type_comes_from_argument_attribute_or_class_name(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "my_plugin.py").write_text(PLUGIN)

    assert "Reads loudly." in run("explain", "--plugin", "my_plugin:LoudReader", "features/loud-reader")[1]
    assert "Has a name of its own." in run("explain", "--plugin", "my_plugin:Named", "my/named")[1]
    assert "Reads loudly." in run("explain", "--plugin", "x/y=my_plugin:LoudReader", "x/y")[1]
    listed = run("explain", "--plugin", "my_plugin:LoudReader")[1].splitlines()
    assert [line.split(maxsplit=1) for line in listed if "loud" in line] == [["features/loud-reader", "Reads loudly."]]


@pytest.mark.parametrize("reference", ["my_plugin:NotOne", "my_plugin:Nothing", "nowhere:Class", "my_plugin", ":", ""])
def test_invalid_plugin_reference_is_a_usage_error(run: Runner, tmp_path: Path, reference: str) -> None:
    (tmp_path / "my_plugin.py").write_text(PLUGIN)
    status, out, error = run("explain", "--plugin", reference)

    assert (status, out) == (2, "")
    assert error.startswith(f"volgraph: --plugin {reference}: ")
    assert error.count("\n") == 1


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("def (", "cannot load broken:Broken: invalid syntax (broken.py, line 1)"),
        ("import nowhere", "cannot load broken:Broken: No module named 'nowhere'"),
        ("\nraise RuntimeError('first\\nsecond')", "cannot load broken:Broken: RuntimeError: first ("),
    ],
)
def test_plugin_import_failure_is_reported_in_one_line(run: Runner, tmp_path: Path, text: str, output: str) -> None:
    (tmp_path / "broken.py").write_text(text)
    status, out, error = run("explain", "--plugin", "broken:Broken")

    assert (status, out) == (2, "")
    assert error.startswith(f"volgraph: --plugin broken:Broken: {output}")
    assert error.count("\n") == 1


@pytest.mark.parametrize(
    "arguments", [(), ("no-such-command",), ("check",), ("show", "--format", "png", "x"), ("demo", "--files", "1")]
)
def test_usage_error_exits_2_and_points_to_help(run: Runner, arguments: tuple[str, ...]) -> None:
    status, out, error = run(*arguments)

    assert (status, out) == (2, "")
    assert error.startswith("volgraph")
    assert error.endswith(" --help)\n")
    assert error.count("\n") == 1


def test_version_flag_prints_the_version(run: Runner) -> None:
    assert run("--version") == (0, f"volgraph {__version__}\n", "")


def test_explain_does_not_wrap_names_at_hyphens(run: Runner) -> None:
    output = run("explain", "cluster/afr")[1]

    assert not [line for line in output.splitlines() if line.startswith(" " * 12) and line.endswith("-")]


def test_help_describes_every_command(run: Runner) -> None:
    status, out, _ = run("--help")

    assert status == 0
    assert sorted(re.findall(r"^  ([a-z]+)\s", out, re.MULTILINE)) == sorted(COMMANDS)
    for command in COMMANDS:
        status, output, _ = run(command, "--help")
        assert status == 0
        assert re.search(r"\n\n[A-Z](.|\n.)+[.]\n\n", output), output


@pytest.mark.parametrize("cluster", ["cluster/afr", "cluster/unify"])
def test_check_flags_two_clients_of_the_same_export(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], cluster: str
) -> None:
    client = (
        "volume {}\n  type protocol/client\n  option remote-host 127.0.0.1\n  option remote-port {}\n"
        "  option remote-subvolume {}\nend-volume\n"
    )
    options = "" if cluster == "cluster/afr" else "  option namespace three\n"
    mirror = f"volume m\n  type {cluster}\n{options}  subvolumes one two\nend-volume\n"
    spec = tmp_path / "m.vol"
    given = [("one", 7001, "brick"), ("two", 7001, "brick"), ("three", 7001, "other")]
    spec.write_text("".join(client.format(*each) for each in given) + mirror)

    status, error = main(["check", str(spec)]), capsys.readouterr().err
    if cluster == "cluster/afr":
        assert status == 1
        assert "one and two are the same replica: both reach brick of 127.0.0.1:7001" in error
        assert "give each replica its own server" in error
    else:
        assert status == 0
        assert "warning: volume two: it reaches brick of 127.0.0.1:7001, as one does" in error
