"""`rehearse`: its verdicts against the manual and real servers, its remedies, and its isolation from what is real."""

import errno
import json
import math
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import anyio
import pytest

from tests.support.cases import nightly, nightly_except, soak, soak_except
from tests.support.commands import command
from tests.support.docs import code_blocks
from tests.support.partitions.cluster import Cluster, mirror_spec, volume_block
from tests.support.paths import ROOT
from volgraph import SpecError, Translator, testing
from volgraph.testing.rehearsal import remedies
from volgraph.testing.rehearsal.deployment import deploy
from volgraph.testing.rehearsal.stage import SAFETY, Column
from volgraph.volspec import parse

PAGE = "docs/reference/commands/rehearse.md"
OPT_OUT = "strict-writes off"
NO_QUORUM = "quorum-type none"


def rehearse(spec, *situations, **options):
    return testing.rehearse(spec, situations=situations or None, **{"seconds": math.inf, "remedies": False, **options})


def on_disks(count, *options):
    bricks = (volume_block(name, "storage/posix", [f"directory /absent/{name}"]) for name in "abc"[:count])
    return "".join(bricks) + volume_block("top", "cluster/afr", options, "abc"[:count])


def client(name, host, *options):
    return volume_block(name, "protocol/client", [f"remote-host {host}", f"remote-subvolume {name}", *options])


def on_servers(count, *options):
    clients = (client(name, f"{name}.invalid") for name in "abc"[:count])
    return "".join(clients) + volume_block("top", "cluster/afr", options, "abc"[:count])


# --- verdicts ---------------------------------------------------------------------------------------------------------


def guarantees():
    page = (ROOT / "docs/reference/blame-rules/mirrors.md").read_text()
    lines = re.findall(r"^\| (\d \|.*) \|$", page, re.MULTILINE)
    assert len(lines) >= 5
    rows = [line.split(" | ") for line in lines]
    without_anomalies = ["no", "no", "no", "1"]  # the strict mirror
    return nightly_except(rows, ci=[row for row in rows if row[2:] == without_anomalies])


@pytest.mark.parametrize("layout", [on_disks, soak(on_servers)])
@pytest.mark.parametrize("row", guarantees(), ids=lambda row: " ".join(row[:2]))
def test_verdicts_match_the_table_of_quorums(row, layout):
    count, options, stale, lost, split_brain, offline = row
    mirror = int(count), *([] if options.startswith("default") else re.findall("`(.*?)`", options))

    rows = rehearse(layout(*mirror), "fails", "lost", "unhealed", "in-turn").rows
    rows |= rehearse(on_servers(*mirror), "partition").rows

    def rows_with(column):
        return {name for name in rows if column in rows[name].findings}

    assert bool(rows_with("stale_reads")) == {"possible": True, "no": False}[stale]
    assert bool(rows_with("conflicts")) == {"possible": True, "no": False}[split_brain]
    assert rows_with("lost_writes") == (set() if lost == "no" else {"unhealed"})
    assert ("fails" in rows_with("writable")) == {"0": True, "1": False}[offline]


@pytest.mark.nightly
def test_predicted_stall_is_within_20_percent_of_real_servers(tmp_path):
    """Load can only lengthen the real stall, so a measurement that is too long is repeated."""
    ping = 7
    predicted = rehearse(mirror_spec({"a": 1, "b": 2, "c": 3}, OPT_OUT, ping=ping), "silent").rows["silent"].stall

    with Cluster(tmp_path) as cluster:
        vol = cluster.client(OPT_OUT, ping=ping)
        for _ in range(3):
            cluster.reach(vol, "abc")
            vol.write_bytes("x", b"old")
            cluster.link(vol, "a").silence()
            began = time.monotonic()
            with vol.open("x", "r+b") as file:
                file.write(b"new")
            real = time.monotonic() - began
            if predicted >= 0.8 * real:
                break

    assert predicted == pytest.approx(real, rel=0.2)


def test_strict_reads_do_not_protect_two_partitioned_replicas():
    findings = rehearse(on_servers(2, NO_QUORUM, "strict-reads on"), "partition").rows["partition"].findings

    assert {"stale_reads", "conflicts"} <= findings.keys()


def on_disk_and_server(count):
    return on_disks(count).replace(
        volume_block("b", "storage/posix", ["directory /absent/b"]), client("b", "b.invalid")
    )


@pytest.mark.nightly
@pytest.mark.parametrize("layout", [on_disks, on_servers, on_disk_and_server])
def test_plain_pair_has_no_stale_read_conflict_or_silent_loss(layout):
    rows = rehearse(layout(2)).rows

    assert ("silent" in rows) == (layout is not on_disks)
    assert not [(name, column) for name, row in rows.items() for column in SAFETY if column in row.findings]
    assert [name for name, row in rows.items() if row.refused_writes] == ["unhealed"]
    assert not rows["fails"].findings
    assert not rows["lost"].findings


def test_refusal_after_the_loss_of_the_only_current_replica_is_no_silent_loss():
    result = rehearse(on_disks(2), "unhealed", seconds=0)
    row = result.rows["unhealed"]

    assert list(row.findings) == ["writable"]
    assert row.refused_writes.cases == ["a misses a write, then b is lost"]
    assert re.search(r"(?m)none +refused +none\n\nrefused: .*quorum-count 2", str(result))
    assert "refused writes: a misses" in result.timelines("unhealed")


@pytest.mark.parametrize(
    ("options", "is_silent"), [([NO_QUORUM], True), (["quorum-type fixed", "quorum-count 2"], False)], ids=str
)
def test_pair_with_a_quorum_option_loses_the_write_silently_or_never_takes_it(options, is_silent):
    row = rehearse(on_disks(2, *options), "unhealed", seconds=0).rows["unhealed"]

    assert ("lost_writes" in row.findings, row.refused_writes) == (is_silent, None)


def test_bricks_of_one_host_fail_together():
    spec = client("a", "nas.invalid:1") + client("b", "NAS.invalid:2") + volume_block("top", "cluster/afr", [], "ab")

    assert rehearse(spec, "lost").rows["lost"].findings["lost_writes"].cases == ["a+b is lost"]


def test_pool_loses_files_with_each_disk_but_not_with_its_namespace():
    findings = rehearse(ROOT / "examples/pool.vol", "lost").rows["lost"].findings

    assert findings["lost_writes"].cases == [f"disk{number} is lost" for number in (1, 2, 3)]
    assert "names is lost" in findings["writable"].cases


def test_files_are_named_after_placement_rules():
    findings = rehearse(on_disks(2, "replicate *.[tT]mp:1,*:2"), "lost").rows["lost"].findings

    assert findings["lost_writes"].cases == ["a is lost"]
    assert {done.key for done in findings["lost_writes"].story.evidence} == {"x.tmp"}


def test_encrypted_write_on_a_surviving_disk_is_not_lost():
    spec = on_disks(2, "quorum-type fixed", "quorum-count 2")
    spec += volume_block("cipher", "features/cipher", ["key-file /absent/key"], ["top"])

    assert list(rehearse(spec, "lost").rows["lost"].findings) == ["writable"]


def test_conflict_that_a_policy_resolves_is_reported():
    spec = on_disks(2, NO_QUORUM, "favorite-child-policy newest")

    assert "conflicts" in rehearse(spec, "in-turn").rows["in-turn"].findings


class NoSync(Translator):
    async def fsync(self, call, fd, datasync):
        return await self.child.flush(call, fd)


@pytest.mark.parametrize(
    "brick", [volume_block("a", "storage/memory", []), client("a", "a.invalid")], ids=["disk", "server"]
)
def test_power_loss_finds_a_plugin_that_skips_fsync(brick):
    spec, types = brick + volume_block("top", "my/no-sync", [], "a"), {"my/no-sync": NoSync}

    assert "lost_writes" in rehearse(spec, "power", types=types).rows["power"].findings
    assert not rehearse(spec, "power", types=types, top="a").rows["power"].findings


# --- remedies ---------------------------------------------------------------------------------------------------------

STRICT_PAIR = {"strict-writes": "on", "quorum-type": ""}
BOTH = {"quorum-type": "fixed", "quorum-count": "2"}


def test_option_that_does_not_clear_the_cell_is_not_suggested(monkeypatch):
    useless = remedies.Remedy(["conflicts"], lambda node: {"choose-local": "off"})
    monkeypatch.setattr(remedies, "REMEDIES", (useless,))

    result = rehearse(on_disks(2, NO_QUORUM), "in-turn", remedies=True)

    assert (result.reruns, result.rows["in-turn"].findings["conflicts"].remedy) == (1, {})


@pytest.mark.parametrize(
    ("spec", "situation", "column", "options", "costs"),
    [
        (on_disks(2, NO_QUORUM), "in-turn", "conflicts", STRICT_PAIR, ["readable", "writable"]),
        nightly(
            on_disks(2, NO_QUORUM, "favorite-child-policy newest"),
            "in-turn",
            "conflicts",
            BOTH,
            ["readable", "writable"],
        ),
        nightly(on_disks(2, "quorum-type auto"), "fails", "writable", STRICT_PAIR, []),
        nightly(on_disks(2, OPT_OUT), "fails", "writable", {"strict-writes": "on"}, []),
        nightly(on_servers(2, NO_QUORUM), "silent", "stall", {"laggard-timeout": "2"}, []),
        soak(on_disks(3, OPT_OUT), "unhealed", "lost_writes", {"strict-writes": "on"}, []),
        soak(on_servers(3, OPT_OUT), "partition", "stale_reads", {"strict-reads": "on"}, []),
    ],
    ids=["strict-pair", "quorum", "first-decides", "needs-both", "laggard", "strict-writes", "strict-reads"],
)
def test_remedy_is_reported_with_its_costs(spec, situation, column, options, costs):
    finding = rehearse(spec, situation, remedies=True).rows[situation].findings[column]

    assert (finding.remedy, finding.costs) == ({"top": options}, costs)


def tree(*options):
    sites = "".join(volume_block(site, "cluster/afr", [], site) for site in ("ab", "cd", "ef"))
    clients = "".join(client(name, f"{name}.invalid") for name in "abcdef")
    return clients + sites + volume_block("top", "cluster/afr", options, ["ab", "cd", "ef"])


def candidates(spec, column):
    return [changes for changes, _ in remedies.candidates(deploy(parse(spec), {}, (), ""), column)]


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        (on_servers(3), {"quorum-wait", "ping-timeout"}),
        (on_servers(2), {"quorum-wait", "ping-timeout"}),
        (on_servers(2, "quorum-type fixed", "quorum-count 2"), {"quorum-wait", "ping-timeout"}),
        (tree(), {"quorum-wait", "ping-timeout"}),
        (on_servers(3, "replicate *:2"), {"quorum-wait", "ping-timeout", "laggard-timeout"}),
        (on_disks(3, OPT_OUT), {"strict-reads", "strict-writes", "laggard-timeout"}),
    ],
    ids=["strict", "pair", "pair-without-failover", "flattened", "guarded", "opted-out"],
)
def test_remedies_set_nothing_that_is_derived(spec, expected):
    tried = (options for column in Column for changes in candidates(spec, column) for options in changes.values())

    assert {key for options in tried for key in options} == expected


def test_top_of_a_tree_that_opts_out_is_made_strict():
    assert {"top": {"strict-writes": "on"}} in candidates(tree(OPT_OUT), Column.LOST_WRITES)


def test_blame_pair_with_a_finding_is_advised_to_convert():
    spec = on_disks(2, NO_QUORUM)

    assert re.search(r"(?m)^note: top .* option quorum-type.* volgraph convert", str(rehearse(spec, "in-turn")))
    assert "note:" not in str(rehearse(spec, "healthy"))


@pytest.mark.parametrize(("options", "is_noted"), [((), True), (["strict-writes on"], False), ([OPT_OUT], False)])
def test_report_says_that_stored_bricks_may_have_weaker_rules(options, is_noted):
    notes = rehearse(on_disks(3, *options), "healthy").not_simulated

    assert any("top ran the strict protocol" in note for note in notes) == is_noted


def test_lack_of_time_is_reported_and_suggests_nothing():
    result = rehearse(on_disks(2, NO_QUORUM), "in-turn", remedies=True, seconds=0)
    row = result.rows["in-turn"]

    assert (row.runs, row.planned, row.findings["conflicts"].remedy) == (1, 2, None)
    assert sum("--seconds" in note for note in result.not_simulated) == 2
    assert any("recoveries" in note for note in result.not_simulated)


# --- isolation --------------------------------------------------------------------------------------------------------

AUDITED = """
import json, sys
sys.modules.update(dict.fromkeys(["hypothesis", "pytest", "obstore"]))  # obstore's sockets would raise no audit event
from volgraph.cli.main import main

def audit(event, args):
    is_file_access = event == "open" or event.startswith(("os.", "sqlite3."))
    is_network = event.startswith("socket.") and event != "socket.gethostname"
    if is_network or event == "subprocess.Popen" or (is_file_access and "/precious/" in repr(args)):
        events.append(event)
        raise RuntimeError(event)

events = []
sys.addaudithook(audit)
try:
    status = main(sys.argv[1:])
except Exception as error:
    status = repr(error)
print(json.dumps([status, events, sorted(name for name in sys.modules if name.startswith("their_"))]))
"""
PLUGINS = {
    "their_store.py": "raise RuntimeError",
    "their_filter.py": "import volgraph\nclass Filter(volgraph.Translator): pass",
    "their_policy.py": "raise RuntimeError",
    "their-1.dist-info/METADATA": "Name: their\nVersion: 1",
    "their-1.dist-info/entry_points.txt": "[volgraph.translators]\nstorage/theirs = their_store:Store\n"
    "their/filter = their_filter:Filter\nfeatures/trash = their_filter:Filter\n"
    "[volgraph.schedulers]\ntheirs = their_policy:policy",
}


@pytest.fixture
def audited(tmp_path):
    """Run a command beside installed plugins. Return its status, forbidden events and imported plugins, and stderr."""
    for name, text in PLUGINS.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)

    def run(spec, *argv):
        (tmp_path / "spec.vol").write_text(spec)
        line, environment = [sys.executable, "-c", AUDITED, *argv, "spec.vol"], {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(line, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
        return json.loads(done.stdout.splitlines()[-1]), done.stderr

    return run


def test_rehearsal_opens_no_brick_socket_bucket_or_key_file(audited, tmp_path):
    for name in ("a", "far"):
        (tmp_path / "precious" / name).mkdir(parents=True)
    tls = ["transport.socket.ssl-enabled on"]
    tls += [f"transport.socket.ssl-{name} precious/tls" for name in ("own-cert", "private-key", "ca-list")]
    bucket = "url s3://bucket/x", "endpoint http://127.0.0.1:1", "credentials-file precious/s3", "key-file precious/key"
    watch = "remote-host 127.0.0.1", "remote-port 1", "volfile-id b", "bricks b"
    volumes = [
        volume_block("a", "storage/posix", ["directory precious/a"]),
        client("b", "127.0.0.1:1,127.0.0.1:2", "username anna", "password secret", *tls),
        volume_block("watch", "protocol/spec-watch", watch, "b"),
        volume_block("c", "storage/theirs", ["path precious/c"]),
        volume_block("mirror", "cluster/afr", [], ["a", "watch", "c"]),
        volume_block("cipher", "features/cipher", ["passphrase-file precious/words"], ["mirror"]),
        volume_block("far", "storage/posix", ["directory precious/far"]),
        volume_block("far-cipher", "features/cipher", ["key-file precious/key"], ["far"]),
        volume_block("copy", "features/follow", ["target far-cipher"], ["cipher"]),
        volume_block("cloud", "features/follow", bucket, ["copy"]),
        volume_block("server", "protocol/server", ["listen-port 0", "volume-filename precious/vol", *tls], ["cloud"]),
        volume_block("filter", "their/filter", [], ["server"]),
    ]
    options = "--allow", "their/filter", "--timeline", "silent", "--seconds", "0"

    assert audited("".join(volumes), "rehearse", *options) == ([0, [], ["their_filter"]], "")
    assert audited(volumes[0], "ls")[0][1], "the hook misses a real open"


def test_unnamed_plugins_are_refused_without_an_import(audited):
    spec = on_disks(2) + volume_block("names", "storage/memory", [])
    spec += volume_block("pool", "cluster/unify", ["namespace names", "scheduler theirs"], ["top"])
    spec += volume_block("filter", "their/filter", [], ["pool"]) + volume_block("bin", "features/trash", [], ["filter"])

    outcome, error = audited(spec, "rehearse")

    assert outcome == [1, [], []]
    assert re.findall(r"--allow (\S+),", error) == ["theirs", "their/filter", "features/trash"]
    assert audited(spec + "volume unfinished\n", "rehearse")[0] == [1, [], []]


@pytest.mark.parametrize(
    ("spec", "code"), [("gluster://nas.invalid/photos", errno.EINVAL), (ROOT / "examples/read-only.vol", errno.EROFS)]
)
def test_url_and_read_only_volume_are_refused(spec, code):
    with pytest.raises(OSError, match="hint") as raised:
        rehearse(spec)

    assert raised.value.errno == code


def test_options_of_replaced_nodes_are_validated():
    with pytest.raises(SpecError, match="directroy"):
        rehearse(on_disks(2).replace("directory", "directroy"))


# --- specs and output -------------------------------------------------------------------------------------------------


def test_sites_of_a_strict_tree_fail_as_wholes():
    sites = {"a1": "a", "a2": "a", "a3": "a", "b1": "b", "b2": "b", "c1": "c"}
    clients = "".join(client(leaf, f"{site}.invalid") for leaf, site in sites.items())
    result = rehearse(clients + volume_block("top", "cluster/afr", ["strict-writes on"], list(sites)), "fails")

    row = result.rows["fails"]
    assert (row.runs, row.findings["writable"].cases) == (3, ["a1+a2+a3 fails"])
    assert any("a1+a2+a3, b1+b2:" in note for note in result.not_simulated)


EXAMPLES = sorted(
    {str(path.relative_to(ROOT / "examples")) for path in ROOT.glob("examples/**/*.vol")} - {"read-only.vol"}
)


@pytest.mark.parametrize(
    "name", soak_except(EXAMPLES, ci=["home.vol", "server-side-afr.vol", "stock-glusterfs-client.vol"])
)
def test_example_has_no_finding_without_a_fault(name):
    params = {"name": "east", "port": "1", "first": "a.invalid", "second": "b.invalid"}
    result = rehearse(ROOT / "examples" / name, "healthy", params=params)

    assert not result.rows["healthy"].findings
    assert not [note for note in result.not_simulated if "no test file" in note]


@pytest.mark.parametrize(
    "arguments",
    [
        "--trash --offsite far new.yaml a b c",
        soak("--pool new.vol a b"),
        soak("--tree new.vol a b c d e"),
        soak("--tree new.vol a.invalid:/a b.invalid:/b c.invalid:/c d.invalid:/d"),
        soak("--offsite c.invalid:/c new.vol a b.invalid:/b"),
    ],
)
def test_spec_from_init_survives_power_loss(arguments, tmp_path):
    spec = Path(tmp_path, re.search(r"new\.\w+", arguments)[0])
    spec.write_text(command("init", "--dry-run", *arguments.split(), cwd=tmp_path).stdout)

    assert not rehearse(spec, "power", seconds=0).rows["power"].findings


def test_json_and_timeline_show_the_same_run():
    arguments = "rehearse", "examples/mirror.vol", "--seconds", "0", "--timeline", "unhealed"
    row = json.loads(command(*arguments, "--format", "json", cwd=ROOT).stdout)["situations"]["unhealed"]

    assert (row["runs"], row["lost_writes"], row["refused_writes"], row["conflicts"]) == (1, False, True, False)
    assert row["findings"]["writable"]["timeline"] in command(*arguments, cwd=ROOT).stdout
    assert command(*arguments[:-1], "partition", cwd=ROOT).returncode == 2


def test_rehearsal_runs_and_draws_inside_an_event_loop():
    async def cell():
        return rehearse(on_disks(2), "unhealed", seconds=0).rows["unhealed"].refused_writes.story

    story = anyio.run(cell)

    assert story.played.reached(story.evidence[0]) == {"b"}
    assert "DESTROYED" in story.svg()


def test_documented_examples_run_as_shown(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, (_, session), (_, program) = code_blocks(PAGE)
    init, _, line, output = session.split("\n", 3)

    assert command(*init.split()[2:]).returncode == 0
    assert command(*line.split()[2:], "--seconds", "inf").stdout.startswith(output.removesuffix("...\n"))
    exec(program, {})


def test_option_without_effect_is_reported_once(caplog):
    bricks = "".join(f"volume {name}\n type storage/memory\nend-volume\n" for name in "ab")
    mirror = "volume m\n type cluster/afr\n option quorum-count 2\n subvolumes a b\nend-volume\n"
    testing.rehearse(bricks + mirror, situations=["healthy"])
    assert len([message for message in caplog.messages if "quorum-count" in message]) == 1
