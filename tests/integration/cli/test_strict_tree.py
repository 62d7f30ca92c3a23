"""A strict tree at the command line: `init --tree`, outages, and the ways into one."""

import json
import os
import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import command, run_printed, shell_words
from tests.support.docs import FENCE, section
from tests.support.init import FILES, files_in, fill, refused, remote, serving, strict_mirrors, succeeds
from tests.support.reloading import COMMAND, Writer, apply_diff, edit, service
from tests.support.waiting import wait_until
from volgraph.cli.common import path_or_root
from volgraph.cli.heal import HealJob, HealOutcome
from volgraph.graph import ROOT_GFID
from volgraph.graph.status import SpecWords
from volgraph.translators import Afr, Memory, Server

LEAVES = "east1", "east2", "west1", "west2", "north1", "north2"


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def servers_in(text):
    """Return the address of each client of a spec, by name."""
    volumes = volgraph.parse(text).volumes.items()
    return {name: each.option_map["remote-host"] for name, each in volumes if each.type.text == "protocol/client"}


def offline_leaves():
    tree = json.loads(command("status", "--format", "json", "m.vol").stdout)
    return {leaf["name"]: leaf["problems"][0]["code"] for leaf in tree["children"] if leaf["state"] != "up"}


# --- the layout -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hosts", "site_servers", "outlives"),
    [
        ("abcde", "aacce", "any one server, or any one site"),
        ("abcdef", "aaccee", "any one server, or any one site"),
        ("abcdefg", "aaaddff", "any one server, or any one site"),
        ("abcdefghi", "aaadddggg", "any one server, or any one site"),
        ("abcabc", "abcabc", "any one server"),
        ("aabbccdd", "aabbccdd", "any one server"),
        ("abcd", "abcd", "any one server, and no site"),
        ("aaabcd", "aaabcd", "any one server except a"),
        ("aabb", "aabb", "no server"),
    ],
)
def test_sites_are_minorities_or_init_says_so(hosts, site_servers, outlives):
    done = command("init", "--tree", "--dry-run", "m.vol", *(f"{host}:/disk{n}" for n, host in enumerate(hosts)))

    assert volgraph.parse(done.stdout).volumes["mirror"].option_map == {}
    Path("m.vol").write_text(done.stdout)
    assert volgraph.link(volgraph.load("m.vol")).top.is_strict
    servers = servers_in(done.stdout)
    assert [servers[name] for name in sorted(servers)] == [f"{host}:24007" for host in site_servers]
    assert done.stderr.splitlines()[-1] == f"m.vol: outlives {outlives}"


def test_local_loopback_and_offsite_members_are_not_relayed():
    members = ["a:/a", "localhost:/near", "local", *(f"{host}:/{host}" for host in "bcd")]
    servers = servers_in(succeeds("init", "--tree", "--dry-run", "--offsite", "far:/far", "m.vol", *members))

    hosts = {name: server.partition(":")[0] for name, server in servers.items()}
    assert hosts == {"a": "a", "b": "a", "c": "c", "d": "d", "near": "localhost", "remote": "far"}


def test_deployment_has_the_same_sites():
    members = [f"{leaf}:/data" for leaf in LEAVES]
    succeeds("init", "--tree", "--deploy", "D", "m.vol", *members)

    planned = servers_in(succeeds("init", "--tree", "--dry-run", "m.vol", *members))
    assert servers_in(Path("D/client/m.vol").read_text()) == planned
    assert servers_in(Path("D/servers/east1/m.east1.vol").read_text()) == {"east2": "east2:24007"}


@pytest.mark.parametrize("words", ["--recommended a b c", "--replicas=2 a b c d", "--pool a b c d"])
def test_unusable_arguments_are_refused(words):
    flag, *members = words.split()
    refused("--tree", flag, "m.vol", *members, status=2)


# --- lost sites -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_formatted", [False, True])
def test_accept_reports_a_complete_replica_while_the_rest_of_its_site_is_blank(is_formatted):
    fill("east1")
    succeeds("init", "--tree", "m.vol", *LEAVES)
    for leaf in "north1", "north2":
        shutil.rmtree(leaf)
        os.mkdir(leaf)
    if is_formatted:
        succeeds("init", "--new-disk", "m.vol", "north1", "north2")

    first = command("accept", "m.vol", "north1")
    assert (first.returncode, files_in("north1")) == (1, FILES)
    assert first.stdout.endswith("north1 is complete and in use; the exit status is 1 because north2 is not\n")

    assert "exit status" not in succeeds("accept", "m.vol", "north2")
    assert files_in("north2") == FILES


@pytest.mark.parametrize(
    ("kind", "sources", "is_claimed"),
    [("pending", "ab", True), ("pending", "b", False), ("failed", "ab", False), ("split_brain", "ab", False)],
)
def test_accept_calls_a_replica_complete_only_if_it_is_a_source_of_all_that_is_left(kind, sources, is_claimed):
    report = volgraph.HealReport(pending=[volgraph.HealItem(ROOT_GFID, ("c",), ("a", "b"))])
    getattr(report, kind).append(volgraph.HealItem(ROOT_GFID, ("c",), tuple(sources)))
    with volgraph.open_sync(Afr("m", [*map(Memory, "abc")])) as vol:
        outcome = HealOutcome(vol.graph, report, [], [], vol.status(), [], [])

    *_, last = outcome.lines(HealJob(path_or_root("m.vol"), accept="a"), SpecWords("m.vol"), 20, False)

    assert last.startswith("a is complete") == is_claimed


def test_status_separates_offline_leaves_with_commas():
    succeeds("init", "--tree", "m.vol", *LEAVES)
    for leaf in LEAVES[:4]:
        shutil.rmtree(leaf)

    assert "east1, east2, west1 and west2 are offline" in command("status", "m.vol").stdout


# --- real servers -----------------------------------------------------------------------------------------------------


def test_printed_commands_run_a_tree_that_survives_a_leaf_or_a_site():
    fill("west2")
    members = remote(*LEAVES)
    output = succeeds("init", "--tree", "m.vol", *members)
    assert command("check", *map(str, Path().glob("*.vol"))).stderr == ""
    *starts, finish = [line.strip() for line in output.splitlines() if line.startswith("    ")]

    with ExitStack() as stack:
        servers = {}
        for line in starts:
            spec = shell_words(line)[-1]
            servers[spec.split(".")[1]] = server = stack.enter_context(ExitStack())
            server.enter_context(volgraph.open_sync(spec))
        for _ in range(2):
            run_printed(finish)
        assert ([files_in(leaf) for leaf in LEAVES], strict_mirrors("m.vol")) == ([FILES] * 6, ["mirror"])

        servers["east2"].close()
        wait_until(lambda: offline_leaves() == {"east2": "remote-down"}, "the leaf's outage")
        servers["east1"].close()
        assert offline_leaves() == {"east1": "unreachable", "east2": "unreachable"}
        succeeds("mv", "m.vol:/letter", "m.vol:/moved")

        with serving("east2", "east1"):
            succeeds("heal", "--until-healthy", "60", "m.vol")
    assert {files_in(leaf).get("moved") for leaf in LEAVES} == {FILES["letter"]}

    written = servers_in(Path("m.vol").read_text())
    os.unlink("m.vol")
    done = command("init", "--tree", "m.vol", *members)
    assert (done.returncode, "password" in done.stderr, servers_in(done.stdout)) == (1, True, written)


@pytest.mark.parametrize("sites", ["east", nightly("east west north")])
def test_flat_mirror_becomes_a_tree_beside_a_writer(sites):
    """Follow the guide for each site, with its names, ports and passwords."""
    members = remote(*LEAVES)
    ports = {leaf: member.split(":")[1] for leaf, member in zip(LEAVES, members, strict=True)}
    succeeds("init", "data.vol", *(each.replace("127.0.0.1", "localhost") for each in members))
    for leaf in LEAVES:
        password = volgraph.load("data.vol").volumes[leaf].option_map["password"]
        for spec in ("data.vol", f"data.{leaf}.vol"):
            edit(Path(spec), password, f"{leaf.upper()}-PASSWORD")
    edit(Path("data.vol"), "type protocol/client\n", "type protocol/client\n  option reconnect-interval 0.2\n")
    Path("flat.vol").write_text(Path("data.vol").read_text())

    def relay(site):
        text = section("reference/stacking.md", "Turn a flat mirror into a strict tree")
        text = re.sub("2411([12])", lambda port: ports[site + port[1]], text)
        specs = iter([f"data.{site}1.vol"] * 2 + ["data.vol"])
        for language, block in FENCE.findall(text.replace("east", site).replace("EAST", site.upper())):
            if language == "diff":
                apply_diff(Path(next(specs)), block)
            for line, _ in COMMAND.findall(block):
                run_printed(line)
                writer.advance()
        volume.reconfigure()

    with ExitStack() as stack:
        for leaf in LEAVES:
            stack.enter_context(service("serve", f"data.{leaf}.vol", cwd="."))
        succeeds("init", "--resume", "data.vol")
        stack.enter_context(service("keep", "data.vol", cwd="."))
        volume = stack.enter_context(volgraph.open_sync("data.vol", reloadable=True))
        with volume.open("/log", "a") as log, Writer(log.write) as writer:
            for site in sites.split():
                relay(site)
            assert len({child.server for child in volume.health().tree.children}) == 6 - len(sites.split())
        succeeds("heal", "--until-healthy", "60", "data.vol")
        assert succeeds("cat", "flat.vol:/log") == writer.data.decode()
    assert {Path(leaf, "log").read_bytes() for leaf in LEAVES} == {writer.data}


def volume_in(spec, name):
    return re.search(rf"^volume {name}\n.*?^end-volume\n", Path(spec).read_text(), re.S | re.M)[0]


def remove_leaf(spec, leaf):
    text = Path(spec).read_text().replace(volume_in(spec, leaf), "")
    text = re.sub(rf"^ *option auth\.\w+\.{leaf}\..*\n", "", text, flags=re.M)
    Path(spec).write_text(re.sub(rf"^( *subvolumes.*) {leaf}\b", r"\1", text, flags=re.M))


def test_leaves_are_forgotten_and_accepted_through_a_relay():
    """Remove a site server's own brick. Then remove the leaf that another relays, and add it as a new one."""
    succeeds("init", "--tree", "m.vol", *remote(*LEAVES))
    edit(Path("m.vol"), "type protocol/client\n", "type protocol/client\n  option reconnect-interval 0.2\n")
    with ExitStack() as stack:
        stack.enter_context(serving("east2", "north2", "north1"))
        west2 = stack.enter_context(ExitStack())
        west2.enter_context(serving("west2"))
        for site in "east1", "west1":
            stack.enter_context(service("serve", f"m.{site}.vol", cwd="."))
        succeeds("init", "--resume", "m.vol")
        volume = stack.enter_context(volgraph.open_sync("m.vol", reloadable=True))

        def forget(leaf):
            wait_until(lambda: [*offline_leaves()] == [leaf], "the leaf's outage")
            succeeds("forget", "m.vol", leaf)
            remove_leaf("m.vol", leaf)
            volume.reconfigure()
            writer.advance()

        with volume.open("/log", "a") as log, Writer(log.write) as writer:
            remove_leaf("m.east1.vol", "east1")
            succeeds("reload", "m.east1.vol")
            forget("east1")

            with_west2 = {spec: spec.read_text() for spec in map(Path, ["m.west1.vol", "m.vol", "m.west2.vol"])}
            west2.close()
            forget("west2")

            for spec, text in with_west2.items():
                Path(spec.name.replace("west2", "west3")).write_text(text.replace("west2", "west3"))
            os.mkdir("west3")
            succeeds("init", "--resume", "m.west3.vol")
            stack.enter_context(serving("west3"))
            succeeds("reload", "m.west1.vol")
            assert "another client" in command("accept", "m.vol", "west3").stderr
            volume.reconfigure()
            succeeds("accept", "m.vol", "west3")
        succeeds("heal", "--until-healthy", "60", "m.vol")
    assert {Path(leaf, "log").read_bytes() for leaf in ("east2", "west1", "west3", "north1", "north2")} == {writer.data}


# --- trees of mirrors -------------------------------------------------------------------------------------------------


def test_stored_tree_of_mirrors_is_converted_by_the_hint_of_init():
    fill("a")
    succeeds("init", "--tree", "--glusterfs-rules", "top.vol", *"abcdef")
    refused("--tree", "--recommended", "m.vol", *"abcdef")

    done = command("init", "--tree", "m.vol", *"abcdef")
    run_printed(re.search("volgraph convert .*", done.stderr)[0])
    assert (strict_mirrors("m.vol"), succeeds("cat", "m.vol:/letter")) == (["mirror"], FILES["letter"])


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        ("--glusterfs-rules a b c", "one strict mirror"),
        ("a b c", "volgraph convert top.vol"),
        ("--recommended a b c", "keeps it from opening"),
        ("a b", "list the leaves in this spec"),
    ],
)
def test_check_finds_a_strict_mirror_in_the_spec_of_a_server(words, warning):
    succeeds("init", "top.vol", *(f"{word}:/{word}" if len(word) == 1 else word for word in words.split()))
    site = Server("server", [Afr("a", [*map(Memory, "xyz")])], auth={"a": ["127.0.0.1"]})
    Path("site.vol").write_text(volgraph.to_spec(site).to_vol())

    assert "strict" not in command("check", "top.vol", "top.a.vol").stderr
    done = command("check", "top.vol", "site.vol")
    found = [line for line in done.stderr.splitlines() if "strict" in line]
    assert (done.returncode, [warning in line for line in found]) == (0, [True])
