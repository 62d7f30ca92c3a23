"""No error or warning about a broken spec shows any part of a secret, and ordinary options are still quoted."""

from pathlib import Path

import attrs
import pytest
import yaml

import volgraph
from tests.support.secret_specs import MARK, TYPES, Vault, all_text_of, broken_specs
from volgraph import Translator, option
from volgraph.cli.main import main
from volgraph.graph import all_that_is_wrong, link
from volgraph.graph.options import OptionType
from volgraph.opening import graph_of
from volgraph.text import SpecWords
from volgraph.translators import Client, Memory
from volgraph.volspec import SpecError, build, load, parse, yaml_form

PLUGIN = ("--plugin", "tests.support.secret_specs:Vault")


def library_output(text: str, format: str) -> str:
    """Return the errors of parsing and of linking a spec, or else its warnings, with the `repr` of what was built."""
    try:
        spec = parse(text, format=format)
    except SpecError as error:
        return all_text_of(error) + all_text_of(all_that_is_wrong(error, TYPES))
    try:
        graph = link(spec, TYPES)
    except SpecError as error:
        return all_text_of(error) + repr(spec.volumes)
    return repr((graph.warnings, graph.top, spec, spec.volumes))


@pytest.mark.parametrize(
    ("format", "loader", "count"), [("vol", "", 600), ("yaml", "CSafeLoader", 600), ("yaml", "SafeLoader", 200)]
)
def test_library_shows_no_secret_of_generated_specs(format, loader, count, monkeypatch):
    monkeypatch.setattr(yaml_form, "_Loader", getattr(yaml, loader, yaml.SafeLoader))

    outputs = {text: library_output(text, format) for text in broken_specs(format, seed=count, count=count)}

    assert {text: output for text, output in outputs.items() if MARK in output} == {}
    assert sum("SpecError" in output for output in outputs.values()) > count / 2


@pytest.mark.parametrize("format", ["vol", "yaml"])
def test_commands_show_no_secret_of_generated_specs(format, tmp_path, capsys):
    spec, failures = tmp_path / f"broken.{format}", 0
    for text in broken_specs(format, seed=1, count=40):
        spec.write_bytes(text.replace("/srv/", f"{tmp_path}/").encode(errors="surrogateescape"))

        main(["show", "--format", "json", *PLUGIN, str(spec)])
        if main(["check", *PLUGIN, str(spec)]):
            failures += 1
            assert main(["status", "--json", *PLUGIN, str(spec)])

        assert MARK not in "".join(capsys.readouterr()), text
    assert failures > 20


CLIENT = "volume b\n type protocol/client\n option remote-host 127.0.0.1\n option remote-subvolume b\n{}\nend-volume\n"
YAML_CLIENT = (
    "volumes:\n b:\n  type: protocol/client\n  options:\n   remote-host: 127.0.0.1\n   remote-subvolume: b\n{}\n"
)
POSIX = "volume b\n type storage/posix\n{}\nend-volume\n"
FOLLOW = "volume a\n type storage/memory\nend-volume\nvolume b\n type features/follow\n{}\n subvolumes a\nend-volume\n"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (CLIENT.format("option password Xy7a Xy7b"), ["5:22: ", "option password ***\n", "must be in quotes"]),
        (CLIENT.format("option password Xy7\\abc"), ["5:20: a backslash outside a string"]),
        (CLIENT.format("option password Xy7`abc"), ["5:20: a back-tick"]),
        (CLIENT.format("option password a${Xy7"), ["does not begin a parameter"]),
        (CLIENT.format("option password ${pw}"), ["--set pw=VALUE"]),
        (CLIENT.format("option password=Xy7"), ["no blank between 'password' and its value"]),
        (CLIENT.format("option pasword Xy7"), ["unknown option 'pasword'", "did you mean 'password'?"]),
        (CLIENT.format("option\u00a0password Xy7"), ["U+00A0 NO-BREAK SPACE"]),
        (CLIENT.format("option remote-port x # Xy7"), ["'x' is not a whole number", "option remote-port x ***\n"]),
        (CLIENT.format("option password Xy7 option remote-port x"), ["'***' is not a whole number"]),
        *((YAML_CLIENT.format(f"   password: {each}"), ["password: ***\n"]) for each in ("*Xy7", "!Xy7", "@Xy7")),
        (YAML_CLIENT.format("   password: Xy7: abc"), ["7:17: YAML: mapping values", "password: ***\n"]),
        (YAML_CLIENT.format("     password=Xy7"), ["continues into the line of a secret option"]),
        (YAML_CLIENT.format("     remote-port: 1"), ["YAML: mapping values", "remote-port: ***\n"]),
        (POSIX.format("option directory my files"), ["found 'files'", "option directory my files\n", '"my files"']),
        (POSIX.format('option directory "/srv'), ['close it: "/srv"']),
        (POSIX.format("option directory /srv/disk-${n}"), ["--set n=VALUE"]),
        (POSIX.format("option directory `pwd`"), ["option directory `pwd`\n"]),
        (CLIENT.replace("127.0.0.1", "anna:Xy7@srv1").format(""), ["option remote-host anna:***\n"]),
        (FOLLOW.format("option url s3://key:Xy7@bucket/a"), ["option url s3://***\n", "without credentials"]),
        (FOLLOW.format("option url s3://key:Xy7 Xy7@bucket/a"), ["option url s3://***\n"]),
        (FOLLOW.format("option url az://container/a?sig=Xy7"), ["option url az://container/a?***\n"]),
    ],
)
def test_error_hides_secret_and_shows_the_rest(text, shown):
    with pytest.raises(SpecError) as caught:
        graph_of(text)

    assert MARK not in all_text_of(caught.value)
    assert [each for each in shown if each not in f"{caught.value}\n"] == []


@pytest.mark.parametrize("value", ["Xy7\n", "Xy7 b", "Xy7a", "Xy7b"])
def test_invalid_secret_from_parameter_is_not_shown(value, tmp_path, capsys):
    spec = tmp_path / "vault.vol"
    spec.write_text(FOLLOW.replace("follow", "vault").format("option directory ${token}"))

    assert main(["check", *PLUGIN, "--set", f"token={value}", str(spec)]) == 1

    assert MARK not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "words",
    [
        ("status", "--set", "user=anna", "pw=Xy7", "client.vol"),
        ("status", "client.vol", "--set", "pw", "Xy7"),
        ("check", "--set", "user=anna", "pw=Xy7", "client.vol"),
        ("check", "gluster://anna:Xy7@127.0.0.1/b"),
        ("status", "gluster://anna:Xy7@127.0.0.1/b"),
    ],
)
def test_wrong_command_line_does_not_show_secret(words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("client.vol").write_text(CLIENT.format("option username ${user}\noption password ${pw}"))

    assert main(words) != 0

    assert MARK not in "".join(capsys.readouterr())


@attrs.define(eq=False)
class Keyring(Translator):
    pin: str = option(OptionType("pin", {"known": "1"}.__getitem__), secret=True)


SECRET = f"{MARK}b"
ONE_LINE = f"volume b type protocol/client option password {SECRET} end-volume"
MISUSES = {
    "invalid secret": lambda: Vault("v", [Memory("m")], directory=f"{SECRET} "),
    "type that raises KeyError": lambda: Keyring("k", [Memory("m")], pin=SECRET),
    "line feed": lambda: build([("b", "protocol/client", {"password": f"{SECRET}\n"}, [])]),
    "text for a spec": lambda: link(ONE_LINE),
    "text for a path": lambda: load(ONE_LINE),
    "dict for a spec": lambda: graph_of({"password": SECRET}),
    "list of parameters": lambda: parse("", params=[f"pw={SECRET}"]),
    "parameter of another type": lambda: parse("", params={"pw": SECRET, "port": None}),
    "truncated UTF-16": lambda: parse(ONE_LINE.encode("utf-16")[:-1]),
    "URL for a file": lambda: load(f"gluster://anna:{SECRET}@127.0.0.1/b"),
}


@pytest.mark.parametrize("case", MISUSES)
def test_wrong_call_does_not_show_secret(case):
    with pytest.raises((ValueError, TypeError, OSError)) as caught:
        MISUSES[case]()

    assert MARK not in all_text_of(caught.value).replace("\\x00", "")


def test_reprs_of_graph_omit_secret_parameter():
    graph = graph_of(CLIENT.format("option password ${pw}"), params={"pw": SECRET})

    assert MARK not in repr((graph, graph.origin, graph.top, SpecWords("a.vol", ["--set", f"pw={SECRET}"])))


def test_suggested_command_hides_parameter_of_spec_that_was_not_linked():
    words = SpecWords("a.vol", ["--set", f"unheard-of={SECRET}"])

    assert words.command("heal") == "volgraph heal --set unheard-of=VALUE a.vol"


def test_reprs_of_spec_built_in_python_omit_secret():
    client = Client("b", remote_host="127.0.0.1", remote_subvolume="b", username="anna", password=SECRET)
    spec = volgraph.to_spec(client)

    assert spec.volumes["b"].option_map["password"] == SECRET
    assert MARK not in repr((spec, spec.volumes, spec.volumes["b"].options, Vault("v", [client], directory=SECRET)))
