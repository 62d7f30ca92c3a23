"""`init --deploy`, `renew` and the install scripts, with stubs for systemd. The interop tier runs the units."""

import errno
import itertools
import json
import os
import shlex
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

import volgraph
from tests.support.commands import VOLGRAPH, command, shell_environment
from tests.support.docs import code_blocks
from tests.support.init import fill, handshake, refused, remote, snapshot, strict_mirrors, succeeds
from tests.support.paths import ROOT
from volgraph.admin.health import Health
from volgraph.cli.deploy import credentials, units

THREE = ("a:/srv/x", "b:/srv/x", "c:/srv/x")
STRICT_TREE = ("d:/x", "e:/x", "--tree")
BLAME_TREE = ("d:/x", "--tree", "--glusterfs-rules")
POOL = ("a:/srv/y", "b:/srv/y", "c:/srv/y", "--pool", "--replicas", "3")
ON, OFF = {"strict-writes": "on"}, {"strict-writes": "off"}
NO_QUORUM = {"quorum-type": "none"}
ODD = "x y%n$HOME${z}'\"\\n`id`#"
ETC = Path("root/etc/volgraph/data")


@pytest.fixture(autouse=True)
def workdir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def deploy(*words, spec="data.vol", directory="D"):
    done = command("init", "--deploy", directory, spec, *words)
    assert done.returncode == 0, done.stderr
    return done


def options(name, spec="D/client/data.vol"):
    return volgraph.load(spec).volumes[name].option_map


def holders(pattern):
    return sorted(path.parent.name for path in Path("D").rglob(pattern))


# --- init -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("members", "rules", "keepers", "may_split"),
    [
        (THREE, ON, [*"abc"], False),
        ((*THREE, "--glusterfs-rules"), OFF, [*"abc"], False),
        ((*THREE[:2], "--trash", "--offsite", "far:/x"), ON, [*"ab"], False),
        ((*THREE[:2], "--glusterfs-rules"), OFF | NO_QUORUM, [*"ab"], True),
        ((*THREE, *BLAME_TREE), OFF | NO_QUORUM, [*"abcd"], True),
        ((*THREE, "d:/x", "--tree"), ON, [*"abcd"], False),
        ((*THREE, *STRICT_TREE), ON, [*"abcde"], False),
        ((*THREE, "here"), ON, ["client"], False),
        ((*THREE, *POOL), ON, [*"abc"], False),
    ],
)
def test_rules_and_keepers_depend_on_the_members(members, rules, keepers, may_split):
    done = deploy(*members)

    for mirror in ("mirror1", "mirror2", "namespace") if "--pool" in members else ("mirror",):
        assert options(mirror) == rules | {"quorum-wait": "300"}
        assert all(done.stdout.count(f"- {rule}") == 1 for rule in options(mirror).keys() - NO_QUORUM.keys())
    assert "- the volume outlives any one " in done.stdout
    assert ("split-brain" in done.stderr) == may_split
    assert holders("*-keep.service") == keepers
    assert holders("client.key") == holders("data.vol") == sorted({*keepers, "client"})
    assert os.listdir() == ["D"]
    succeeds("check", *map(str, Path("D").rglob("*.vol")))


@pytest.mark.parametrize(
    ("members", "is_pair"), [(THREE[:2], True), (THREE, False), ((*THREE, "d:/x", "--tree"), False)]
)
def test_only_a_pair_is_advised_to_have_a_client_on_a_third_host(members, is_pair):
    assert ("third host" in deploy(*members).stdout) == is_pair


def test_existing_pair_without_quorum_type_gets_no_warning_of_split_brain():
    succeeds("init", "data.vol", *THREE[:2])
    assert "split-brain" not in deploy().stderr


def test_secrets_are_private_and_the_authority_keeps_its_key():
    output = deploy(*THREE).stdout

    assert not any(path.stat().st_mode & 0o077 for path in Path().rglob("*"))
    for key in (Path("D/authority/ca.key"), Path("D/servers/a/server-a.key")):
        assert [path for path, data in snapshot().items() if data and key.read_bytes() in data] == [key]
    assert options("a")["password"] not in output


def test_two_bricks_of_a_host_get_their_own_ports_and_units():
    done = deploy("a:/one", "a:/two", "b:/three", spec="data.yaml")

    assert holders("*-serve-*") == [*"aab"]
    assert [options(name, "D/client/data.yaml")["remote-host"] for name in ("one", "two")] == ["a:24007", "a:24008"]
    assert "warning" in done.stderr


@pytest.mark.parametrize(
    "words",
    [
        ("data.vol",),
        ("data.vol", "one", "two"),
        ("my data.vol", *THREE),
        ("ca.pem", *THREE),
        *(("data.vol", *THREE, word) for word in ("--pool", "--merge", "--resume", "--offsite=here", "--mount=mnt")),
        ("data.vol", *THREE, "--no-tls"),
        *(("data.vol", *THREE, word) for word in ("--mount=/srv", "--mount=/srv/x/y", "localhost:/x", "d:/a\tb")),
    ],
)
def test_undeployable_arguments_are_refused(words):
    assert refused("--deploy", "D", *words, status=2)


def test_existing_directory_spec_or_brick_is_not_taken_for_new():
    succeeds("init", "old.vol", "one", "two")

    assert "two" in refused("--deploy", "two", "data.vol", *THREE)
    assert "old.vol" in refused("--deploy", "D", "old.vol", *THREE, status=2)
    assert "one" in refused("--deploy", "D", "data.vol", "one", *THREE)


def test_dry_run_writes_nothing():
    assert "strict-writes" in volgraph.parse(deploy(*THREE, "--dry-run").stdout).volumes["mirror"].option_map
    assert not os.listdir()


def test_missing_cryptography_names_the_extra(monkeypatch):
    monkeypatch.setattr(credentials, "find_spec", lambda name: None)
    assert "pip install cryptography" in refused("--deploy", "D", "data.vol", *THREE, status=2)


@pytest.mark.parametrize(
    "shape", [(), ("--no-tls",), ("--recommended",), ("--pool",), ("d:/x", "--tree"), BLAME_TREE, STRICT_TREE, POOL]
)
def test_existing_volume_keeps_its_names_and_options(shape):
    succeeds("init", "data.vol", *THREE, *shape)
    deploy()

    for old in Path().glob("*.vol"):
        new = next(Path("D").rglob(old.name))
        for name, volume in volgraph.load(old).volumes.items():
            changed = dict(options(name, new).items() ^ volume.option_map.items())
            assert all("ssl-" in key or key in ("quorum-wait", "auto-format") or name == "namespace" for key in changed)
            has_tls = options(name, new).get("transport.socket.ssl-enabled") == "on"
            assert has_tls == volume.type.text.startswith("protocol/")
    assert "does not exist" not in command("check", *map(str, Path("D").rglob("*.vol"))).stderr
    (second := sorted(Path().glob("data.*.vol"))[1]).unlink()
    assert second.name in refused("--deploy", "E", "data.vol")


def test_cipher_key_stays_with_the_client():
    succeeds("init", "data.vol", *THREE)
    succeeds("keygen", "key")
    with open("data.vol", "a") as spec:
        spec.write("volume top\n type features/cipher\n option key-file key\n subvolumes mirror\nend-volume\n")
    deploy()

    assert options("top") == {"key-file": os.path.abspath("key")}
    assert holders("*-keep.service") == ["client"]


def test_units_escape_specifiers_variables_and_quotes():
    lines = units.serve_unit("data", "data.a.vol", ['/a b%n$c"\\'], 24007).splitlines()

    assert r'RequiresMountsFor="/a b%%n$c\"\\"' in lines
    assert r' "/a b%%n$$c\"\\"' in units.mount_unit("data", "data.vol", [], '/a b%n$c"\\')


def test_example_unit_has_the_same_confinement():
    assert "\n".join(units.CONFINEMENT) in (ROOT / "examples/volgraph-serve@.service").read_text()


# --- certificates -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["nas.example", "192.0.2.1", "[2001:db8::1]", "long." * 20 + "example"])
def test_old_and_renewed_certificates_pass_strict_verification_in_their_role_only(host):
    deploy(f"{host}:/one", f"{host}:/two")
    shutil.copytree("D", "old")
    succeeds("renew", "D")

    for ours, theirs in (("D", "old"), ("old", "D")):
        (server,), client = Path(ours).rglob("server-*.pem"), f"{theirs}/client/client.pem"
        assert handshake(server, client, host.strip("[]"))
        assert not handshake(server, client, "other.example")
        assert not handshake(server, server, host.strip("[]"))
        assert not handshake(client, client, "client")


def test_renew_replaces_exactly_the_certificates():
    deploy(*THREE)
    before, now = snapshot(), datetime.now(UTC)
    succeeds("renew", "D", "--days", "9")

    changed = dict(snapshot().items() - before.items())
    assert set(changed) == {path for path in before if path.suffix == ".pem" and path.name != "ca.pem"}
    assert len({data for path, data in changed.items() if path.name == "client.pem"}) == 1
    for certificate in map(x509.load_pem_x509_certificate, changed.values()):
        assert certificate.not_valid_before_utc < now - timedelta(days=1)
        assert round((certificate.not_valid_after_utc - now) / timedelta(days=1)) == 9


@pytest.mark.parametrize("name", ["authority/ca.key", "servers/c/server-c.pem"])
def test_renew_changes_nothing_if_a_file_is_foreign_damaged_or_missing(name):
    deploy(*THREE)
    deploy(*THREE, directory="other")
    for damage in (Path("other", name).replace, lambda path: path.write_text("x"), Path.unlink):
        damage(Path("D", name))
        before = snapshot()
        assert command("renew", "D").returncode == 1
        assert snapshot() == before


def test_check_warns_of_a_mismatched_key():
    deploy(*THREE)
    assert "does not match" not in command("check", "D/servers/a/data.a.vol").stderr
    shutil.copy("D/servers/b/server-b.key", "D/servers/a/server-a.key")

    done = command("check", "D/servers/a/data.a.vol")
    assert (done.returncode, done.stderr.count("does not match")) == (0, 1)


def test_renew_refuses_a_later_format():
    deploy(*THREE)
    Path("D/format").write_text("2\n")
    before = snapshot()
    assert (command("renew", "D").returncode, snapshot()) == (1, before)


def test_added_server_matches_its_client_volume_and_is_never_overwritten():
    deploy(*THREE)
    succeeds("renew", "D", "--add", "a.example:/x")
    new, before = Path("D/servers/a.example"), snapshot()

    assert handshake(new / "server-a.example.pem", "D/client/client.pem", "a.example")
    assert options("a-new", new / "for-clients.txt")["password"] in options("server", new / "data.a-new.vol").values()
    assert command("renew", "D", "--add", "a.example:/y").returncode == 1
    assert snapshot() == before


# --- resizing ---------------------------------------------------------------------------------------------------------

GROW, SHRINK = ("renew", "D", "--grow", "d:/srv/x", "e:/srv/x"), ("renew", "D", "--shrink", "a", "e")


def replicas(spec):
    return "".join(word.text for word in volgraph.load(spec).volumes["mirror"].subvolumes)


def unchanged_by(*words):
    before, done = snapshot(), command(*words)
    assert (done.stdout, snapshot()) == ("", before)
    return done.returncode


def test_guide_has_the_steps_that_renew_prints():
    deploy(*(f"srv{number}:/srv/data" for number in (1, 2, 3)), directory="cluster")
    for flag in ("--grow", "--shrink"):
        (block,) = (text for _, text in code_blocks("docs/reference/deployments.md") if flag in text)
        first, *steps = block.splitlines()
        printed = succeeds(*first.split()[1:]).replace("CLIENT", "app").splitlines()
        assert [line.strip() for line in printed if line.startswith(" ")] == steps


@pytest.mark.parametrize("spec", ["data.vol", "data.yaml"])
def test_resizing_keeps_the_edits_of_each_copy(spec):
    deploy(*THREE, "--trash", spec=spec)
    option = "  option ping-timeout 7\n" if spec.endswith(".vol") else "      ping-timeout: 7\n"
    for path in Path("D").rglob(spec):
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line + option * ("username" in line) for line in lines) + f"# {path.parent.name}\n")
    before = snapshot()
    succeeds(*GROW)

    assert holders(spec) == holders("server-units") == [*"abc", "client", *"de"]
    assert {replicas(path) for path in Path("D").rglob(spec)} == {"abcde"}
    assert options("e", f"D/client/{spec}")["ping-timeout"] == "7"
    assert options("e", f"D/servers/a/{spec}")["password"] in options("server", "D/servers/e/data.e.vol").values()
    assert handshake("D/servers/e/server-e.pem", "D/servers/d/client.pem", "e")
    keepers = [path.read_text() for path in Path("D").rglob("*-keep.service")]
    assert [("--verify-every" in text, "serve-e" in text) for text in keepers] == [(True, True)] * 5
    assert not any(path.stat().st_mode & 0o077 for path in Path().rglob("*"))

    succeeds("renew", "D", "--shrink", "d", "e")
    assert {path: data for path, data in snapshot().items() if "removed" not in path.parts} == before


@pytest.mark.parametrize(
    ("spec", "old", "new", "keeps_comments"),
    [
        ("data.vol", "subvolumes a b c", 'subvolumes "a"  b "c" # three', True),
        ("data.vol", "\n", "\r\n", True),
        ("data.yaml", "subvolumes: [a, b, c]", "subvolumes:\n    - a\n    - b\n    - c", True),
        ("data.yaml", "  ", "    ", True),
        ("data.yaml", "[a, b, c]", "[\n      a,\n      b,\n      c,\n    ]", True),
        ("data.yaml", "ca-list: ca.pem\n", 'ca-list: "ca.\\\n        pem"\n', False),
    ],
)
def test_resizing_handles_other_layouts_of_a_spec(spec, old, new, keeps_comments):
    deploy(*THREE, spec=spec)
    path = Path("D/servers/b", spec)
    assert old in path.read_text()
    path.write_text("# mine\n" + path.read_text().replace(old, new))

    assert ("comments" in command(*GROW).stderr) != keeps_comments
    succeeds(*SHRINK)
    assert (replicas(path), volgraph.load(path)) == ("bcd", volgraph.load(f"D/client/{spec}"))
    assert path.read_text().startswith("# mine") == keeps_comments


@pytest.mark.parametrize("words", [GROW, SHRINK], ids=["grow", "shrink"])
@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.nightly)])
def test_interrupted_resize_is_finished_by_repeating_it(words, step, monkeypatch):
    deploy(*THREE)
    if words == SHRINK:
        succeeds(*GROW)
    shutil.copytree("D", "start")
    steps, names = succeeds(*words), sorted(Path("D").rglob("*"))

    def fail_after(count, calls, real):
        def call(*paths):
            if next(calls) == count:
                raise OSError(errno.EIO, "interrupted")
            real(*paths)

        return call

    for count in itertools.count(0, step):
        shutil.rmtree("D")
        shutil.copytree("start", "D")
        with monkeypatch.context() as patch:
            calls = itertools.count()
            for name in ("replace", "rename"):
                patch.setattr(os, name, fail_after(count, calls, getattr(os, name)))
            was_interrupted = command(*words).returncode
        assert (succeeds(*words), sorted(Path("D").rglob("*"))) == (steps, names)
        copies = [Path("D/client/data.vol"), *Path("D/servers").rglob("data.vol")]
        assert len({path.read_text() for path in copies}) == 1
        assert options("d")["password"] in options("server", "D/servers/d/data.d.vol").values()
        if not was_interrupted:
            break
    assert count > 9


@pytest.mark.parametrize(
    ("members", "words", "status"),
    [
        (THREE, ("--grow", "d:/x", "e:/x", "f:/x"), 2),
        (THREE, ("--grow", "d:/x", "d:/y"), 2),
        *((THREE, ("--grow", "d:/x", word), 2) for word in ("here", "e:/mnt/data/x", "localhost:/x", "e:/a\tb")),
        (THREE, ("--grow", "d:/x", "a:/other"), 1),
        (THREE[:2], ("--grow", "d:/x", "e:/x"), 2),
        (THREE, ("--shrink", "a", "b"), 2),
        ((*THREE, "d:/x"), ("--shrink", "../servers/a"), 2),
        (tuple(f"{host}:/x" for host in "abcdef"), ("--shrink", *"abc"), 2),
        (("a:/one", "a:/two", "b:/three", "c:/four"), ("--shrink", "one"), 1),
        (THREE[:2], ("--shrink", "a"), 2),
        ((*THREE, "d:/x", "--glusterfs-rules"), ("--shrink", "a"), 1),
        ((*THREE, "d:/x", "--tree"), ("--grow", "e:/x"), 1),
        ((*THREE, *BLAME_TREE), ("--grow", "e:/x"), 1),
        ((*THREE, *POOL), ("--grow", "e:/x"), 1),
        ((*THREE, *STRICT_TREE), ("--shrink", "b"), 1),
        ((*THREE, "here"), ("--grow", "e:/x"), 1),
    ],
)
def test_refused_resize_changes_nothing(members, words, status):
    deploy(*members)
    assert unchanged_by("renew", "D", *words) == status


def test_pair_grows_to_three_and_shrinks_back():
    deploy(*THREE[:2])
    before = snapshot()
    grown = command("renew", "D", "--grow", "c:/srv/x")
    assert ({replicas(path) for path in Path("D").rglob("data.vol")}, holders("*-keep.service")) == ({"abc"}, [*"abc"])
    assert grown.stdout.endswith("volgraph accept --wait 60 /etc/volgraph/data/data.vol c\n")

    shrunk = command("renew", "D", "--shrink", "c")
    assert all("tolerates no outage" in done.stderr for done in (grown, shrunk))
    assert {path: data for path, data in snapshot().items() if "removed" not in path.parts} == before


def test_plain_mirror_is_resized_as_a_strict_one():
    succeeds("init", "data.vol", *THREE)
    deploy()
    assert "tolerates" in command(*GROW).stderr

    assert "convert" in succeeds(*SHRINK)  # only its bricks know whether it is strict
    assert (replicas("D/client/data.vol"), options("mirror")) == ("bcd", {"quorum-wait": "300"})


@pytest.mark.parametrize("name", ["install.sh", "data.vol"])
def test_damaged_directory_is_not_resized_but_its_certificates_are_renewed(name):
    deploy(*THREE)
    Path("D/servers/c", name).write_text("'")
    old = Path("D/client/client.pem").read_text()

    assert unchanged_by(*GROW)
    succeeds("renew", "D")
    assert Path("D/client/client.pem").read_text() != old


def test_added_server_gets_a_keeper_once_it_is_a_replica():
    deploy(*THREE)
    for host in "de":
        succeeds("renew", "D", "--add", f"{host}:/srv/x")
    for path in Path("D").rglob("data.vol"):
        path.write_text(path.read_text().replace("a:24007", "d:24007"))

    succeeds("renew", "D")
    assert holders("*-keep.service") == [*"abcd"]
    succeeds("renew", "D", "--grow", "e:/srv/x")
    assert (holders("*-keep.service"), replicas("D/servers/e/data.vol")) == ([*"abcde"], "abce")


def test_hints_name_the_units_only_beside_their_list():
    deploy(*(each.replace("127.0.0.1", f"127.0.0.{n}") for n, each in enumerate(remote(*"abc"), 1)))

    def hints(*words):
        done = command(*words, "--wait", "0.2")
        return done.stdout + done.stderr

    for text in (hints("status", "D/client/data.vol"), hints("ls", "D/servers/127.0.0.1/data.vol:/")):
        assert "127.0.0.2: systemctl start volgraph-data-serve-b\n" in text
        assert "volgraph serve" not in text
    os.unlink("D/client/server-units")
    assert "volgraph serve SPEC" in hints("status", "D/client/data.vol")


# --- install scripts --------------------------------------------------------------------------------------------------

STUBS = {
    "systemctl": 'cd "$DESTDIR"; case "$1 $2" in *is-active) test -e "$3";; stop*) rm -f "$2";;'
    ' re*) : >"$2"; echo "$1 $2" >>calls; [ $1 != reload ] || ! grep -q refused etc/volgraph/data/data.vol;; esac',
    "systemd-escape": "echo disk.mount",
    "chattr": 'pwd >"$DESTDIR/immutable"; chmod 700 "$(pwd)"',
    "volgraph": 'case $1 in stat) mkdir "$BRICK/.glusterfs";;'
    ' status) [ ! -e "$DESTDIR/down" ] || { cat "$DESTDIR/down"; false; };; esac',
    "ssh": 'cd /; echo "$1" >"$DESTDIR/host"; sh -c "$2"',
    "getent": 'case $2 in a) echo "192.0.2.1 STREAM a";; *[.:]*) echo "$2 STREAM";; *) exit 2;; esac',
    "ip": 'case $3 in *1) echo "local $3 dev lo";; *) echo "$3 dev eth0";; esac',
    "sudo": '"$@"',
    "sync": "",
}
SERVE, KEEP = "volgraph-data-serve-a.service", "volgraph-data-keep.service"


@pytest.fixture
def install(tmp_path):
    """A function that runs a script below `root`. It returns the exit status, and the units restarted or reloaded."""
    if shutil.which("openssl") is None:
        pytest.skip("NOT RUN: openssl")
    fill("bin", {name: f"#!/bin/sh\n{text}\n" for name, text in STUBS.items()})
    for stub in Path("bin").iterdir():
        stub.chmod(0o700)
    os.makedirs("root/tmp")
    environment = shell_environment() | {"DESTDIR": f"{tmp_path}/root", "TMPDIR": f"{tmp_path}/root/tmp"}
    environment |= {"PATH": f"{tmp_path}/bin:{environment['PATH']}", "BRICK": str(tmp_path / ODD), "VOLGRAPH": ""}
    environment["SSL_CERT_FILE"] = os.devnull  # loading the system's authorities is most of openssl's time

    def run(*words, directory="D/servers/a"):
        Path("root/calls").write_text("")
        done = subprocess.run(["sh", f"{directory}/install.sh", *words], env=environment, stdin=subprocess.DEVNULL)
        return done.returncode, Path("root/calls").read_text().splitlines()

    return run


@pytest.fixture
def members(tmp_path):
    return f"a:{tmp_path / ODD}", *THREE[1:]


def append(path, text):
    Path(path).write_text(Path(path).read_text() + text)


def test_second_install_loads_certificates_without_a_restart(install, members):
    deploy(*members)
    assert install("admin@a") == (0, [f"restart {SERVE}", f"restart {KEEP}"])
    assert (Path("root/host").read_text(), os.listdir("root/tmp")) == ("admin@a\n", [])
    succeeds("renew", "D")

    assert install() == (0, [f"reload {SERVE}", f"reload {KEEP}"])
    assert (ETC / "server-a.pem").read_text() == Path("D/servers/a/server-a.pem").read_text()
    assert not any(path.stat().st_mode & 0o077 for path in (ETC, *ETC.rglob("*")))


def test_install_never_overwrites_an_edited_spec(install, members):
    deploy(*members)
    install()
    append("D/servers/a/data.vol", "# first\n")
    assert install()[0] == 0
    append(ETC / "data.vol", "# on the host\n")
    assert install()[0] == 0
    append("D/servers/a/data.vol", "# second\n")

    assert install() == (1, [])
    assert (ETC / "data.vol").read_text().endswith("# first\n# on the host\n")


def test_no_start_only_reloads_what_is_running(install, members):
    deploy(*members)
    assert install("--no-start", "admin@a") == (0, [])
    assert (ETC / "data.vol").exists()
    install()
    Path("root", KEEP).unlink()

    assert install("--no-start") == (0, [f"reload {SERVE}"])
    assert install() == (0, [f"reload {SERVE}", f"restart {KEEP}"])


def test_spec_that_a_reload_refuses_is_taken_back(install, members):
    deploy(*members)
    install()
    old = (ETC / "data.vol").read_text()
    append("D/servers/a/data.vol", "# refused\n")

    for _ in range(2):
        assert install() == (1, [f"reload {SERVE}", f"reload {KEEP}", f"reload {KEEP}"])
        assert (ETC / "data.vol").read_text() == old


def test_other_servers_are_installed_only_if_the_volume_opens_with_them(install, members, capfd):
    deploy(*members)
    install()
    succeeds(*GROW)
    Path("root/down").touch()
    assert (install(), replicas(ETC / "data.vol")) == ((1, []), "abc")
    Path("root/down").unlink()

    assert (install(), replicas(ETC / "data.vol")) == ((0, [f"reload {SERVE}", f"reload {KEEP}"]), "abcde")
    assert "try-restart" not in capfd.readouterr().err


@pytest.mark.parametrize(("state", "status", "installed"), [("up", 0, "abcde"), ("down", 1, "abc")])
def test_missing_majority_stops_only_a_spec_that_does_not_open(install, members, state, status, installed):
    """`status` exits with 1, but this host's server may be the one that restores the majority."""
    deploy(*members)
    install()
    tree = volgraph.NodeStatus("mirror", "cluster/afr", state, children=(volgraph.NodeStatus("a", "brick", "up"),))
    Path("root/down").write_text(json.dumps(Health("down", "down", tree).as_json(), indent=2))
    Path("root", SERVE).unlink()
    assert install() == (0, [f"restart {SERVE}", f"reload {KEEP}"])

    succeeds(*GROW)
    assert (install()[0], replicas(ETC / "data.vol")) == (status, installed)


def test_group_reads_only_the_files_of_clients_until_it_is_revoked(install, members):
    group = 4242 if os.geteuid() == 0 else os.getegid()

    def shared():
        found = {os.path.relpath(path, ETC): path.lstat() for path in (ETC, *ETC.rglob("*")) if not path.is_symlink()}
        return {name: (each.st_mode & 0o077, each.st_gid) for name, each in found.items() if each.st_mode & 0o077}

    deploy(*members)
    install()
    append(ETC / "data.vol", "# on the host\n")
    names = ("data.vol", "ca.pem", "client.pem", "client.key", "server-units")
    expected = {".": (0o050, group)} | dict.fromkeys(names, (0o040, group))

    assert (install("--group", str(group), "admin@a")[0], shared()) == (0, expected)
    succeeds("renew", "D")
    assert (install()[0], shared()) == (0, expected)
    assert "secret" not in command("check", str(ETC / "data.vol")).stderr
    for words in (("--group", "0"), ()):
        assert (install(*words)[0], shared()) == (0, {})


@pytest.mark.parametrize(("words", "status"), [((), 2), (("--no-start",), 2), ((ODD, "admin@a"), 1), (("9" * 30,), 1)])
def test_missing_or_unknown_group_installs_nothing(install, members, words, status):
    deploy(*members)
    assert (install("--group", *words), ETC.exists()) == ((status, []), False)


def test_group_is_refused_where_it_could_not_open_the_volume(install, members, tmp_path):
    deploy(*members, "here", "--mount", f"{tmp_path}/mnt")
    for directory in ("D/client", "D/servers/a"):
        assert (install("--group", "4242", directory=directory), ETC.exists()) == ((1, []), False)


def test_install_refuses_to_replace_another_deployment(install, members):
    deploy(*members)
    deploy(*members, directory="other")
    install()

    assert install(directory="other/servers/a") == (1, [])
    assert (ETC / "client.key").read_text() == Path("D/client/client.key").read_text()


def test_blank_disk_is_formatted_again_only_on_request(install, members):
    deploy(*members)
    install()
    Path(ODD, ".glusterfs").rmdir()

    assert (install()[0], os.listdir(ODD)) == (1, [])
    assert install("--new-disk") == (0, [f"restart {SERVE}", f"reload {KEEP}"])
    assert os.listdir(ODD) == [".glusterfs"]
    assert not list(ETC.glob(".formatting*"))
    assert install("--new-disk") == (0, [f"reload {SERVE}", f"reload {KEEP}"])


def test_server_spec_refuses_the_mount_point_of_a_missing_disk(tmp_path):
    deploy(f"a:{tmp_path}/disk", *THREE[1:])
    os.mkdir("disk")
    spec = "D/servers/a/data.a.vol"

    for words in (("status", spec), ("ls", spec)):
        done = command(*words)
        assert (done.returncode, os.listdir("disk")) == (1, [])
        assert "--new-disk" in done.stdout + done.stderr
    Path("on.vol").write_text(Path(spec).read_text().replace("auto-format off", "auto-format on"))
    succeeds("ls", "on.vol")
    succeeds("ls", spec)


def test_mirror_formats_a_guarded_brick_only_when_it_is_accepted():
    fill("one", {"file": "kept"})
    succeeds("init", "--recommended", "m.vol", "one", "two", "three")
    shutil.rmtree("two")
    os.mkdir("two")

    assert (succeeds("cat", "m.vol:/file"), os.listdir("two")) == ("kept", [])
    succeeds("accept", "m.vol", "two")
    assert Path("two/file").read_text() == "kept"


@pytest.mark.parametrize(
    ("source", "target", "suffixes"),
    [
        ("D/servers/b/server-b", "servers/a/server-a", [".key"]),
        ("D/servers/b/server-b", "servers/a/server-a", [".pem", ".key"]),
        ("other/servers/a/server-a", "servers/a/server-a", [".pem", ".key"]),
        ("D/servers/b/server-b", "client/client", [".pem", ".key"]),
    ],
    ids=["key", "name", "authority", "role"],
)
def test_misplaced_certificate_is_neither_installed_nor_renewed(install, members, tmp_path, source, target, suffixes):
    deploy(*members, "--mount", f"{tmp_path}/mnt")
    deploy(*members, directory="other")
    for suffix in suffixes:
        shutil.copy(source + suffix, f"D/{target}{suffix}")

    assert install(directory=Path("D", target).parent) == (1, [])
    assert not ETC.exists()
    before = snapshot()
    assert (command("renew", "D").returncode, snapshot()) == (1, before)


@pytest.mark.parametrize(("host", "warns"), [("a", False), ("b", True), ("192.0.2.2", True), ("[2001:db8::1]", False)])
def test_install_only_warns_on_another_host(install, tmp_path, capfd, host, warns):
    deploy(f"{host}:{tmp_path / ODD}", "near")

    assert install(directory=next(Path("D/servers").iterdir()))[0] == 0
    assert ("another server" in capfd.readouterr().err) == warns


def test_missing_brick_of_an_existing_volume_is_not_created(install, members):
    succeeds("init", "data.vol", *members)
    deploy()

    assert install()[0] == 1
    assert not os.path.exists(ODD)


@pytest.mark.parametrize("name", [".hidden", ".glusterfs/x"])
def test_directory_with_files_needs_an_option_that_starts_no_client(install, members, name):
    deploy(*members)
    fill(ODD, {name: ""})

    assert install() == (1, [])
    assert not ETC.exists()
    assert install("--existing") == (0, [f"restart {SERVE}"])


def test_server_can_be_a_client_whose_mount_point_is_empty_and_immutable(install, members, tmp_path):
    point = tmp_path / "mnt" / ODD
    deploy(*members, "--mount", str(point))
    install()
    fill(point, {"file": ""})
    assert install(directory="D/client") == (1, [])
    (point / "file").unlink()

    assert install(directory="D/client") == (0, ["restart volgraph-data-mount.service"])
    assert point.samefile(Path("root/immutable").read_text().strip())


@contextmanager
def serving(spec):
    with subprocess.Popen([*VOLGRAPH, "serve", spec], env=shell_environment(), stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout.readline().startswith(b"serving")
            yield
        finally:
            server.terminate()


@pytest.mark.nightly
def test_installed_pool_of_mirrors_is_created_by_its_first_client(install, tmp_path):
    deploy("--pool", "--replicas", "3", "--mount", f"{tmp_path}/mnt", *remote(*"abcdef"))
    Path("bin/volgraph").write_text(f'#!/bin/sh\nexec {shlex.join(VOLGRAPH)} "$@"\n')
    assert install(directory="D/servers/127.0.0.1")[0] == 0

    with ExitStack() as servers:
        for name in "bcdef":
            servers.enter_context(volgraph.open_sync(ETC / f"data.{name}.vol"))
        with volgraph.open_sync(ETC / "data.a.vol"), volgraph.open_sync("D/client/data.vol") as volume:
            volume.write_text("/letter", "dear")
        assert strict_mirrors("D/client/data.vol") == ["mirror1", "mirror2", "namespace"]
        assert succeeds("cat", "D/client/data.vol:/letter") == "dear"


@pytest.mark.soak
def test_existing_volume_serves_its_files_after_the_installation(install, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    fill("far")
    succeeds("init", "data.vol", "near", f"127.0.0.1:{port}:{tmp_path}/far")
    with serving("data.far.vol"):
        succeeds("init", "--resume", "data.vol")
    deploy("--mount", f"{tmp_path}/mnt")
    Path("bin/volgraph").write_text(f'#!/bin/sh\nexec {shlex.join(VOLGRAPH)} "$@"\n')
    assert install(directory="D/servers/127.0.0.1")[0] == 0

    with serving(ETC / "data.far.vol"):
        assert succeeds("cat", "--top", "far", "D/client/data.vol:/letter") == "dear"
        succeeds("status", "--check", "D/client/data.vol")
        assert command("cat", "--top", "far", "data.vol:/letter").returncode == 1
