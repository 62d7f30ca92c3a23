"""Secret options, and the parameters that fill them, appear in no output except a converted spec."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import attrs
import pytest

import volgraph
from tests.support.mirrors import mirror_volfile
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph import Translator, option
from volgraph.cli.main import main
from volgraph.graph import link
from volgraph.graph.linking.redaction import redacted
from volgraph.graph.options import text, uuid
from volgraph.text import SpecWords
from volgraph.translators import Memory
from volgraph.volspec import SpecError, parse

SECRET = "s3cr3tpw"


@attrs.define(eq=False)
class Keyed(Translator):
    key: str = option(text, secret=True)
    token: str | None = option(uuid, default=None, secret=True)
    label: str = option(text, default="")


TYPES = {"features/keyed": Keyed}
PLUGIN = ("--plugin", f"{__name__}:Keyed")


def keyed(*options: str) -> str:
    lines = "".join(f" option {each}\n" for each in options)
    brick = "volume m\n type storage/memory\nend-volume\n"
    return f"{brick}volume k\n type features/keyed\n{lines} subvolumes m\nend-volume\n"


@pytest.mark.parametrize("format", ["tree", "json", "dot", "mermaid", "vol", "yaml"])
def test_show_keeps_a_secret_only_when_it_converts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], format: str
) -> None:
    (tmp_path / "k.vol").write_text(keyed(f"key {SECRET}"))

    assert main(["show", *PLUGIN, "--format", format, str(tmp_path / "k.vol")]) == 0

    out, err = capsys.readouterr()
    assert (SECRET in out) == ("chmod 600" in err) == (format in ("vol", "yaml"))


@pytest.mark.parametrize("as_yaml", [False, True])
def test_commands_redact_secret_and_unused_parameters(as_yaml: bool) -> None:
    source = keyed("key x${a}${b}", "label ${n}")
    if as_yaml:
        source = parse(keyed("key KEY", "label LABEL")).to_yaml().replace("KEY", "x${a}${b}").replace("LABEL", "${n}")
    params = {"a": "1", "b": "p=q", "n": "1", "typo": SECRET}
    link(parse(source, params=params, format="yaml" if as_yaml else "vol"), TYPES)

    words = SpecWords("k.vol", [word for name, value in params.items() for word in ("--set", f"{name}={value}")])
    assert words.command("heal") == "volgraph heal --set a=VALUE --set b=VALUE --set n=1 --set typo=VALUE k.vol"
    assert redacted(["--set=a=overridden", "--set=n=1"]) == ["--set=a=VALUE", "--set=n=1"]


def test_parameter_that_is_secret_in_one_spec_stays_secret() -> None:
    for options in (["key ${a}"], ["key x", "label ${a}"]):
        link(parse(keyed(*options), params={"a": SECRET}), TYPES)

    assert redacted([f"a={SECRET}"]) == ["a=VALUE"]


def test_errors_and_repr_do_not_quote_a_secret() -> None:
    with pytest.raises(SpecError, match="option 'token': the secret is not valid") as in_spec:
        link(parse(keyed("key x", f"token {SECRET}")), TYPES)
    with pytest.raises(ValueError, match="not a valid uuid") as in_python:
        Keyed("k", (Memory("m"),), key="x", token=SECRET)

    assert SECRET not in f"{in_spec.value} {in_python.value} {Keyed('k', (Memory('m'),), key=SECRET)!r}"


def test_keep_leaks_no_secret_parameter(tmp_path: Path) -> None:
    """A conflict makes the page, the log and the event command suggest commands."""
    spec = tmp_path / "m.vol"
    spec.write_text(
        mirror_volfile(tmp_path / "a", tmp_path / "b")
        + "volume spare\n type protocol/client\n option remote-host 127.0.0.1\n option remote-subvolume brick\n"
        + " option password ${pw}\nend-volume\n"
    )
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "photo").write_text(f"edited on {name}" * ord(name))
    with volgraph.open_sync(spec, top="mirror", params={"pw": SECRET}) as vol:
        vol.heal(verify=True)
    events = tmp_path / "events"
    events.touch()
    words = ["keep", "--http", "0", "--on-event", f"sh -c 'env >>{events}'", "--set", f"pw={SECRET}", "--top", "mirror"]

    with subprocess.Popen(
        [sys.executable, "-m", "volgraph", *words, str(spec)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as keep:
        try:
            assert keep.stdout is not None
            url = keep.stdout.readline().split()[-1].rstrip("/")

            def page_with_decisions() -> str:
                with urlopen(f"{url}/health.json", timeout=HANG_SECONDS) as reply:
                    page = reply.read().decode()
                return page if json.loads(page)["decisions"] else ""

            page = wait_until(page_with_decisions, "the conflict on the page")
            wait_until(lambda: "volgraph heal" in events.read_text(), "the event command")
            owner = (tmp_path / "a/.glusterfs/volgraph.owner").read_text()
        finally:
            keep.send_signal(signal.SIGTERM)
        log = keep.communicate(timeout=60)[1]

    for output in (page, events.read_text(), log, owner):
        assert SECRET not in output
    assert all("--set pw=VALUE" in output for output in (page, events.read_text(), log))


@pytest.mark.parametrize("parameter", [SECRET, f"pw{SECRET}", f"pw:{SECRET}", f"={SECRET}"])
def test_parameter_without_a_name_is_refused_without_being_shown(parameter, tmp_path, capsys):
    (spec := tmp_path / "x.vol").write_text(keyed("key ${pw}"))

    assert main(["check", *PLUGIN, "--set", parameter, str(spec)]) == 2
    assert SECRET not in "".join(capsys.readouterr())
