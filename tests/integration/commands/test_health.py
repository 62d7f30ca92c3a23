"""`Health`: the verdict on a volume, what it says to a person, and what it tells another process."""

import json
import time
from pathlib import Path
from typing import Any

import attrs
import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from volgraph import Graph, Seams
from volgraph.admin.health import Health, NextCommand, duration, health_of, judged, moment
from volgraph.admin.render import lines_of
from volgraph.graph.render import Strokes
from volgraph.graph.translator import ELSEWHERE, MAKE_WRITABLE
from volgraph.status import HealProgress, NodeStatus
from volgraph.testing import Fated
from volgraph.testing.runtime.network import SimNetwork
from volgraph.text import SpecWords
from volgraph.translators import Afr, Client, Memory, Server
from volgraph.translators.cluster.afr.membership.identity import FORGOTTEN, UNKNOWN, next_step
from volgraph.translators.cluster.afr.membership.identity import REPLACED as REPLACED_SINCE
from volgraph.translators.storage.posix.disk.diagnose import EMPTY_DISK, NO_COPY
from volgraph.translators.storage.posix.disk.health import REPLACED
from volgraph.translators.storage.posix.disk.lockfile import EJECTED

SPEC = SpecWords("my photos.vol", ["--set", "dir=/mnt/it's"])


def mirror_status(*copies: NodeStatus, **known: Any) -> NodeStatus:
    return NodeStatus(
        "mirror", "cluster/afr", **{"state": "up", "is_mirror": True, "pending": 0, "children": copies, **known}
    )


def copy(name: str, state: str = "up", **known: Any) -> NodeStatus:
    return NodeStatus(name, "storage/posix", state, **known)


def typed(health: Health) -> list[str]:
    return [each.line for each in health.commands]


@pytest.fixture
def disks(tmp_path: Path) -> Path:
    for name in "ab":
        (tmp_path / name).mkdir()
    return tmp_path


def over(disks: Path) -> Afr:
    return disk_mirror(disks / "a", disks / "b", self_heal_daemon=False)


# --- a real mirror ---------------------------------------------------------------------------------------------------


@pytest.mark.anyio
async def test_a_mirror_is_healthy_then_loses_a_copy_then_is_behind_then_healed(
    disks: Path, anyio_backend: str
) -> None:
    async with volgraph.open(over(disks)) as vol:
        await vol.write_bytes("/f", b"1")
        healthy = await vol.health("m.vol")
    (disks / "b").rename(disks / "away")
    async with volgraph.open(over(disks)) as vol:
        await vol.write_bytes("/f", b"22")
        away = await vol.health("m.vol")
    (disks / "away").rename(disks / "b")
    async with volgraph.open(over(disks)) as vol:
        behind = await health_of(vol.graph, "m.vol")
        await vol.heal()
        healed = await vol.health("m.vol")

    assert (healthy.verdict, healthy.sentence, healthy.commands) == ("healthy", "healthy", ())
    assert away.verdict == "degraded"
    assert away.sentence.startswith("degraded: copy b is away (")
    assert "No such file or directory" in away.sentence
    assert away.commands == (NextCommand("volgraph heal m.vol", "when b is back"),)
    assert behind.sentence == "degraded: copy b misses 1 object"
    assert behind.commands == (NextCommand("volgraph heal m.vol", "brings it up to date"),)
    assert healed.verdict == "healthy"
    for each in (healthy, away, behind, healed):
        assert Health.from_json(json.loads(json.dumps(each.as_json()))) == each


@pytest.mark.anyio
async def test_a_conflict_comes_first_and_is_listed_by_a_command(disks: Path, anyio_backend: str) -> None:
    async with volgraph.open(over(disks)) as vol:
        await vol.write_bytes("/f", b"of both")
    for absent, text in (("b", b"of a"), ("a", b"of b, later")):
        (disks / absent).rename(disks / "away")
        top = over(disks)
        top.quorum_type = "none"
        async with volgraph.open(top) as vol:
            await vol.write_bytes("/f", text)
        (disks / "away").rename(disks / absent)
    async with volgraph.open(over(disks)) as vol:
        health = await vol.health("m.vol")

    assert health.verdict == "conflicts"
    assert health.sentence.startswith("1 conflict")
    assert health.commands[0].line == "volgraph heal --info m.vol"


@pytest.mark.anyio
async def test_two_objects_at_one_name_are_a_conflict_and_nothing_that_a_copy_misses(
    disks: Path, anyio_backend: str
) -> None:
    async with volgraph.open(over(disks)) as vol:
        await vol.mkdir("/d")
    for absent, path in (("b", "/d/only-on-a"), ("b", "/d/f"), ("a", "/d/f")):
        (disks / absent).rename(disks / "away")
        top = over(disks)
        top.quorum_type = "none"
        async with volgraph.open(top) as vol:
            await vol.write_bytes(path, f"without {absent}".encode())
        (disks / "away").rename(disks / absent)
    async with volgraph.open(over(disks)) as vol:
        before = await vol.health("m.vol")
        await vol.heal()
        healed = await vol.health("m.vol")
        await vol.pending()
        listed = vol.status()
        await vol.heal("/d/f", resolve="source=a")
        decided = await vol.health("m.vol")

    assert before.sentence == "1 conflict; copy b misses 1 object"
    assert typed(before) == ["volgraph heal --info m.vol", "volgraph heal m.vol"]
    assert (healed.sentence, healed.tree.pending) == ("1 conflict", 1)
    assert typed(healed) == ["volgraph heal --info m.vol"]
    assert (listed.conflicts, listed.pending) == (1, 1)
    assert decided.verdict == "healthy"


@pytest.mark.anyio
@pytest.mark.parametrize("first", ["a look", "a heal"])
async def test_a_file_against_a_folder_is_one_conflict_with_all_that_is_in_the_folder(
    disks: Path, first: str, anyio_backend: str
) -> None:
    async with volgraph.open(over(disks)) as vol:
        await vol.write_bytes("/old", b"old")
    (disks / "b").rename(disks / "away")
    async with volgraph.open(over(disks)) as vol:
        await vol.unlink("/old")
    (disks / "away").rename(disks / "b")
    (disks / "a/x").write_text("a file")
    (disks / "b/x/below").mkdir(parents=True)
    (disks / "b/x/below/photo").write_text("photo")
    async with volgraph.open(over(disks)) as vol:
        if first == "a look":
            with pytest.raises(OSError, match="heal --info"):
                await vol.read_bytes("/x")
        report = await vol.heal()
        healed, listed = await vol.health("m.vol"), await vol.pending()
        await vol.heal("/x", resolve="source=b")
        decided = await vol.health("m.vol")

    for each in (report, listed):
        assert (each.pending, each.failed) == ([], [])
        assert [conflict.name for item in each.split_brain for conflict in item.conflicts] == [b"x"]
    assert (healed.sentence, typed(healed)) == ("1 conflict", ["volgraph heal --info m.vol"])
    assert decided.verdict == "healthy"


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_a_client_sees_the_copies_behind_its_server(anyio_backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("volgraph.translators.protocol.server.extensions.FRESH_SECONDS", 0)
    network, disks = SimNetwork(seed=1, delay=(0.0, 0.0)), [Fated(name, [Memory(f"{name}-disk")]) for name in "ab"]
    server = Server("server", (Afr("mirror", disks),), listen_port=1, auth={"mirror": "*"})
    far = Client("far", remote_host="server", remote_port=1, remote_subvolume="mirror")
    async with (
        Graph(server, Seams(network=network.at("server"))),
        volgraph.open(far, seams=Seams(network=network.at("client"))) as vol,
    ):
        well = await vol.health("m.vol")
        disks[1].go_down()
        health = await vol.health("m.vol")

    assert well.verdict == "healthy"
    assert well.tree.behind is not None
    assert [copy.name for copy in well.tree.behind.children] == ["a", "b"]
    assert health.sentence.startswith("degraded: copy b is away since ")
    assert health.sentence.endswith(", at the server of far")
    assert [command.line for command in health.commands] == ["volgraph heal m.vol"]
    assert [line.split(" (")[0] for line in "\n".join(lines_of(health, Strokes())).splitlines()[2:7]] == [
        *("far", "└── mirror", "    ├── a", "    │   └── a-disk", "    └── b")
    ]
    assert Health.from_json(health.as_json()) == health


# --- the verdict -----------------------------------------------------------------------------------------------------


def test_the_verdict_and_what_is_said_first() -> None:
    at_work = mirror_status(copy("a"), copy("b", misses=58), pending=58, progress=HealProgress(42, 100, 170.0))
    lost = mirror_status(
        copy("a"), copy("b", "down", reason="host: refused", away_since=time.time()), conflicts=2, pending=2
    )
    down = mirror_status(
        copy("a", "down", reason="gone"), copy("b", "down"), state="down", reason="below quorum: a, b down"
    )

    assert judged(mirror_status(copy("a"), copy("b")), SPEC).verdict == "healthy"
    assert judged(at_work, SPEC).sentence == "healing 42 %, 3 min left"
    assert judged(lost, SPEC).verdict == "conflicts"
    assert judged(lost, SPEC).sentence.startswith("2 conflicts; copy b is away since ")
    assert judged(lost, SPEC).sentence.endswith(" (host: refused)")
    assert judged(down, SPEC).sentence == "down: b: down; a: gone; mirror: below quorum: a, b down"


def test_a_folder_without_a_copy_may_be_a_new_disk() -> None:
    lost = mirror_status(copy("a"), copy("b", "down", reason=f"/mnt/b: {NO_COPY}"))

    assert typed(judged(lost, SpecWords("m.vol"))) == ["volgraph heal m.vol", "volgraph heal --accept b m.vol"]


def test_a_disk_that_was_just_put_in_is_looked_at_before_anything_else_is_typed() -> None:
    lost = mirror_status(copy("a"), copy("b", "down", reason=f"/mnt/b: {REPLACED}"))

    assert judged(lost, SpecWords("m.vol")).commands == (
        NextCommand("volgraph status m.vol", "in a moment: tells whether b has its own disk"),
    )


def test_a_forgotten_copy_is_accepted_and_not_healed() -> None:
    forgotten = mirror_status(copy("a"), copy("b", "down", reason="gone", kept_out="it was forgotten"))

    assert typed(judged(forgotten, SpecWords("m.vol"))) == ["volgraph heal --accept b m.vol"]


def test_a_mirror_without_a_quorum_says_last_how_to_go_on_without_a_dead_server() -> None:
    dead = {"reason": "Connection refused", "way_back": "start the server on far"}
    down = mirror_status(
        copy("a"), copy("b", "down", **dead), copy("c", "down", **dead), state="down", reason="below quorum"
    )
    forget = [f"volgraph heal --forget {name} m.vol" for name in "bc"]
    assert typed(judged(down, SpecWords("m.vol"))) == ["volgraph serve SPEC", *forget]

    none_whole = mirror_status(*down.children[1:], state="down", reason="below quorum")
    assert typed(judged(none_whole, SpecWords("m.vol"))) == ["volgraph serve SPEC"]

    forgotten = mirror_status(
        copy("a"), copy("b", "down", kept_out="it was forgotten", **dead), state="down", reason="few"
    )
    assert "volgraph serve SPEC" not in typed(judged(forgotten, SpecWords("m.vol")))


def test_a_disk_with_a_successor_is_not_accepted_without_a_thought_of_the_spec() -> None:
    why = "another disk has taken its place since (put that disk back or bring this one up to date: heal --accept b)"
    (command,) = judged(mirror_status(copy("a"), copy("b", kept_out=why)), SpecWords("m.vol")).commands
    assert command.purpose.startswith("only if")
    assert "the spec is old" in command.purpose


def test_a_heal_that_finds_no_room_promises_no_end() -> None:
    at_work = mirror_status(copy("a"), copy("b", free=0), progress=HealProgress(2, 3, 4.0))

    assert judged(at_work, SPEC).sentence == "degraded: mirror heals, and b has no room"


def test_an_ejected_copy_can_be_taken_back() -> None:
    ejected = mirror_status(copy("a"), copy("b", "down", reason=EJECTED))

    assert typed(judged(ejected, SpecWords("m.vol"))) == ["volgraph heal m.vol", "volgraph eject --undo m.vol b"]


def test_a_part_of_a_unify_is_no_copy_and_a_single_node_has_none() -> None:
    unify = NodeStatus("all", "cluster/unify", "up", children=(copy("a"), copy("b", "down")))

    assert judged(unify, SPEC).sentence == "degraded: part b is away"
    assert judged(unify, SPEC).commands == ()
    assert judged(copy("a", health=("full",)), SPEC).sentence == "degraded: a is full"


def test_a_full_disk_of_a_unify_is_told_though_the_others_have_room() -> None:
    disks = copy("a", size=1000, free=9), copy("b", size=1000, free=10)
    health = judged(NodeStatus("all", "cluster/unify", "up", children=disks), SPEC)

    assert (health.verdict, health.sentence) == ("healthy", "healthy; a is full: new files go to other disks")
    assert typed(health) == ["volgraph balance --set \"dir=/mnt/it's\" 'my photos.vol'"]


def test_the_command_that_starts_a_brick_of_a_cluster_comes_first() -> None:
    start = "gluster volume start photos force"
    dead = copy("b", "down", reason="nas:/b: the process of this brick does not run", way_back=f"to start it: {start}")
    parts = NodeStatus("all", "cluster/distribute", "up", children=(copy("a"), dead))
    pair = NodeStatus("pair", "cluster/replicate", "down", reason="below quorum", children=(dead,), is_mirror=True)
    of_pairs = NodeStatus("all", "cluster/distribute", "up", children=(copy("a"), pair))

    assert typed(judged(parts, SpecWords("m.vol"))) == [start]
    assert typed(judged(mirror_status(copy("a"), dead), SpecWords("m.vol"))) == [start, "volgraph heal m.vol"]
    assert typed(judged(of_pairs, SpecWords("m.vol"))) == [start]


@pytest.mark.parametrize("why", [NO_COPY, REPLACED])
def test_a_new_disk_can_take_the_place_of_a_dead_one_in_a_unify(why: str) -> None:
    unify = NodeStatus("all", "cluster/unify", "up", children=(copy("a"), copy("b", "down", reason=f"/mnt/b: {why}")))

    assert typed(judged(unify, SpecWords("m.vol"))) == ["volgraph heal --accept b m.vol"]


def test_commands_are_spelled_out_as_a_shell_takes_them() -> None:
    why = "it is not known here (if it is to be filled: heal --accept b)"
    out = judged(mirror_status(copy("a"), copy("b", kept_out=why), health=(f"b kept out: {why}",)), SPEC)
    suspect = judged(mirror_status(copy("a", health=("suspect",)), copy("b2")), SPEC)
    unmounted = judged(
        mirror_status(copy("a"), copy("b", "down", reason="/mnt/b c is not mounted (to mount it: mount /mnt/b c)")),
        SPEC,
    )

    assert typed(out) == ["volgraph heal --set \"dir=/mnt/it's\" --accept b 'my photos.vol'"]
    assert out.sentence == f"degraded: copy b is kept out: {why}"
    assert [line.split()[4] for line in typed(suspect)] == ["--verify"]
    assert typed(unmounted)[0] == "mount '/mnt/b c'"


def test_an_advice_about_a_copy_is_not_taken_for_one_about_another() -> None:
    empty = mirror_status(copy("b"), copy("b2"), health=("b2 is empty and b is not: heal --accept b2 fills it",))

    assert [line.split()[5] for line in typed(judged(empty, SPEC))] == ["b2"]


def test_a_full_disk_needs_room_before_a_heal() -> None:
    disk = copy("b-disk", health=("full",))
    for full in (
        copy("b", health=("full",), misses=2),
        copy("b", children=(disk,), misses=2),
        copy("b", behind=disk, misses=2),
    ):
        health = judged(mirror_status(copy("a"), full), SpecWords("m.vol"))

        assert health.sentence.startswith("degraded: copy b misses 2 objects; b")
        assert typed(health) == ["volgraph rm m.vol:/PATH", "volgraph heal m.vol"]
        assert health.commands[1].purpose == "when b has room"


def test_each_conflict_counts_once_whichever_mirrors_know_it() -> None:
    one, two = (mirror_status(copy(f"{name}1"), copy(f"{name}2"), conflicts=1) for name in "ab")

    spread = NodeStatus("top", "cluster/unify", "up", children=(one, attrs.evolve(two, name="other")))
    above = mirror_status(one, copy("c"), conflicts=1)

    assert judged(spread, SPEC).sentence == "2 conflicts"
    assert judged(attrs.evolve(above, name="above"), SPEC).sentence == "1 conflict"


def test_a_disk_without_enough_room_for_what_it_misses_says_how_much_more_it_needs() -> None:
    small = copy("b", misses=2, lacks=5 << 20, free=1 << 20)

    health = judged(mirror_status(copy("a"), small), SpecWords("m.vol"))

    assert health.sentence == "degraded: copy b misses 2 objects, and its disk lacks 4.0 MiB of room"
    assert typed(health) == ["volgraph rm m.vol:/PATH", "volgraph heal m.vol"]


def test_a_disk_that_can_only_be_read_is_made_writable_before_a_heal() -> None:
    disk = copy("brick", health=("read-only",), way_back="make its disk writable: mount -o remount,rw /mnt/my disk")

    health = judged(mirror_status(copy("a"), copy("b", behind=disk, misses=2)), SpecWords("m.vol"))

    assert typed(health) == ["mount -o remount,rw '/mnt/my disk'", "volgraph heal m.vol"]
    assert health.commands[0].purpose.startswith("makes the disk of b writable, on its server; if it has errors")


def test_the_files_of_a_read_only_disk_of_a_pool_are_saved_before_it_is_made_writable() -> None:
    way_back = "make its disk writable: mount -o remount,rw /mnt/b"
    disks = (copy("a"), copy("b", "down", reason="brick /mnt/b: Read-only file system", way_back=way_back))
    health = ("b can only be read (drain b saves its files)",)
    pool = NodeStatus("pool", "cluster/unify", "up", children=disks, health=health)

    assert typed(judged(pool, SpecWords("p.vol"))) == ["volgraph drain p.vol b", "mount -o remount,rw /mnt/b"]


def test_a_copy_that_is_down_as_its_disk_can_only_be_read_names_the_command_that_helps() -> None:
    way_back = "make its disk writable: mount -o remount,rw /mnt/b"
    away = copy("b", "down", reason="brick /mnt/b/photos: Read-only file system", way_back=way_back)

    assert typed(judged(mirror_status(copy("a"), away), SpecWords("m.vol"))) == [
        "mount -o remount,rw /mnt/b",
        "volgraph heal m.vol",
    ]


def test_a_full_copy_and_one_away_explain_why_programs_find_no_room() -> None:
    full, away = copy("b", health=("full",)), copy("c", "down", reason="it is off")
    words = "programs may get 'No space left on device', as b is full and c is away"

    assert words in judged(mirror_status(copy("a"), full, away), SPEC).sentence
    for go_on in ((copy("a"), full), (copy("a"), full, copy("c")), (copy("a"), copy("b"), away)):
        assert "programs may get" not in judged(mirror_status(*go_on), SPEC).sentence


def test_what_a_full_disk_left_unfinished_is_not_blamed_on_a_killed_program() -> None:
    health = judged(mirror_status(copy("a"), copy("b", health=("full",)), unfinished=1), SpecWords("m.vol"))

    assert health.sentence == "degraded: mirror: b had no room while a program changed 1 object; b is full"
    assert typed(health) == ["volgraph rm m.vol:/PATH", "volgraph heal m.vol"]


def test_of_a_volume_that_is_down_each_server_and_disk_says_what_brings_it_back() -> None:
    away = [
        copy("a", "down", reason="/mnt/a: No such file or directory", way_back="mount the disk at /mnt/a"),
        copy("b", "down", reason="nas: Connection refused", way_back="start the server on nas"),
    ]

    health = judged(mirror_status(*away, state="down", reason="below quorum"), SpecWords("m.vol"))

    assert "(mount the disk at /mnt/a)" in health.sentence
    assert "(start the server on nas)" in health.sentence
    (command,) = health.commands
    assert (command.line, command.host) == ("volgraph serve SPEC", "nas")


def test_a_server_that_hangs_and_one_that_is_dead_have_a_hint_each() -> None:
    away = [
        copy("a", "down", reason="no answer in 10 s", way_back="the server on nas hangs"),
        copy("b", "down", reason="no answer in 10 s", way_back="the server on attic hangs"),
        copy("c", "down", reason="nas:7001: Connection refused", way_back="start the server on nas"),
        copy("d", "down", reason="nas:7002: Connection refused", way_back="start the server on nas"),
    ]
    working, broken = mirror_status(copy("here"), *away), mirror_status(*away, state="down")

    for health in (judged(working, SpecWords("m.vol")), judged(broken, SpecWords("m.vol"))):
        serving = [each for each in health.commands if "serve" in each.line]
        assert sorted((each.host, each.purpose.split()[2]) for each in serving) == [
            ("attic", "names"),
            ("nas", "names"),
            ("nas", "starts"),
        ]


def test_who_has_an_empty_folder_in_place_of_one_disk_brings_the_other_disk_back_first() -> None:
    away = copy("a", "down", reason="gone", way_back="mount the disk at /a")
    health = judged(
        mirror_status(away, copy("b", kept_out=UNKNOWN), state="down", reason="below quorum"), SpecWords("m.vol")
    )

    first = "first bring a back (mount the disk at /a): then this says what b needs"
    assert health.commands == (NextCommand("volgraph status m.vol", first),)


def test_work_goes_on_without_a_copy_unless_a_person_knows_that_it_was_used_alone() -> None:
    away, then = copy("a", "down", reason="gone", may_be_newer=True), time.time()
    health = judged(mirror_status(away, copy("b"), last_change=then), SpecWords("m.vol"))

    since = f"if a was used without b since {moment(then)}, it has newer files: bring it back first"
    assert health.sentence == f"degraded: copy a is away (gone); work goes on; {since}"


def test_what_no_waiting_cures_is_corrected_in_the_spec() -> None:
    login = "correct username and password of a in the spec"
    health = judged(
        mirror_status(copy("a", "down", reason="wrong password", way_back=login), copy("b")), SpecWords("m.vol")
    )

    assert "correct username and password of a in m.vol" in health.sentence
    assert typed(health) == ["volgraph status m.vol"]


def test_a_command_that_helps_twice_is_typed_once() -> None:
    told = judged(mirror_status(copy("a"), copy("b", misses=1), pending=2, unfinished=1), SpecWords("m.vol"))

    assert typed(told) == ["volgraph heal m.vol"]


def test_what_a_killed_program_left_is_told() -> None:
    told = judged(mirror_status(copy("a"), copy("b"), pending=1, unfinished=1), SpecWords("m.vol"))

    assert told.sentence == "degraded: mirror: a change of 1 object was cut off"
    assert typed(told) == ["volgraph heal m.vol"]


def test_progress_and_times_are_those_of_all_mirrors() -> None:
    inner = attrs.evolve(
        mirror_status(), name="inner", progress=HealProgress(1, 4, 9.0), healed_at=7.0, compared_at=3.0
    )
    outer = mirror_status(inner, copy("b"), progress=HealProgress(2, 4, 5.0), healed_at=5.0, compared_at=4.0)
    health = judged(outer, SPEC)

    assert health.progress == HealProgress(3, 8, 9.0)
    assert (health.healed_at, health.compared_at) == (7.0, 3.0)
    assert judged(attrs.evolve(outer, compared_at=None), SPEC).compared_at is None
    assert judged(mirror_status(), SPEC).progress is None


def test_times_are_told_as_people_read_them() -> None:
    assert [duration(each) for each in (0.2, 60, 61, 7200, 7201, 200_000)] == [
        *("1 s", "60 s", "2 min", "120 min", "3 h", "3 days")
    ]
    assert len(moment(time.time())) == len("14:03")
    assert moment(0.0).startswith(("1970-01-01 ", "1969-12-31 "))
    assert [HealProgress(done, 1000).percent for done in (0, 999, 1000)] == [0, 99, 100]


# --- JSON ------------------------------------------------------------------------------------------------------------


def test_json_keeps_the_keys_of_the_top_node() -> None:
    health = judged(mirror_status(copy("a"), copy("b", health=("full",), latency=0.1)), SPEC)
    told = health.as_json()

    assert [told[key] for key in ("name", "type", "state", "health")] == ["mirror", "cluster/afr", "up", []]
    assert told["children"][1]["health"] == ["full"]
    assert set(attrs.fields_dict(NodeStatus)) <= told.keys()
    assert (told["verdict"], told["sentence"]) == ("degraded", "degraded: b is full")


def test_an_older_or_newer_program_is_understood() -> None:
    assert Health.from_json({"verdict": "healthy", "news": 1}).sentence == "healthy"


@pytest.mark.parametrize(
    "change",
    [
        *({"verdict": "fine"}, {"verdict": None}, {"commands": ["rm"]}, {"children": {}}, {"children": ["a"]}),
        *({"pending": -1}, {"pending": 1.5}, {"pending": True}, {"latency": "1"}, {"latency": float("nan")}),
        *({"healed_at": 1e300}, {"health": [1]}, {"progress": 1}, {"name": 7}, {"size": float("inf")}),
    ],
)
def test_what_makes_no_sense_is_an_error(change: dict[str, Any]) -> None:
    told = judged(mirror_status(copy("a")), SPEC).as_json()
    Health.from_json(told)

    with pytest.raises(OSError, match="cannot be read"):
        Health.from_json(told | change)


def test_a_tree_without_end_is_an_error() -> None:
    told = judged(mirror_status(copy("a")), SPEC).as_json()
    told["children"] = [told]

    for other in (told, [], None):
        with pytest.raises(OSError, match="cannot be read"):
            Health.from_json(other)


@pytest.mark.anyio
async def test_a_large_number_is_estimated_from_a_part(
    disks: Path, anyio_backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with volgraph.open(over(disks)) as vol:
        await vol.mkdir("/d")
    (disks / "b").rename(disks / "away")
    async with volgraph.open(over(disks)) as vol:
        for number in range(60):
            await vol.write_bytes(f"/d/{number}", b"text")
        exact = (await vol.health()).tree
        monkeypatch.setattr("volgraph.translators.cluster.afr.heal.pending.LOOKED_AT_MAX", 10)
        estimated = (await vol.health()).tree

    assert exact.pending == estimated.pending == 61  # with the directory
    assert [copy.misses for copy in estimated.children] == [0, 61]


def test_a_disk_that_may_be_elsewhere_is_waited_for_or_found_in_the_spec() -> None:
    moved = copy("a", "down", reason="gone", way_back=f"mount the disk; {ELSEWHERE}")
    health = judged(mirror_status(moved, copy("b")), SpecWords("m.vol"))

    assert "if it is elsewhere now, correct its directory in m.vol" in health.sentence
    assert typed(health) == ["volgraph status m.vol", "volgraph heal m.vol"]


def test_an_empty_disk_in_place_of_a_copy_can_be_accepted() -> None:
    health = judged(mirror_status(copy("a", "down", reason="gone", way_back=EMPTY_DISK), copy("b")), SpecWords("m.vol"))

    assert typed(health) == ["volgraph heal m.vol", "volgraph heal --accept a m.vol"]


@pytest.mark.parametrize("why", [FORGOTTEN, REPLACED_SINCE, "it is an older state of itself: restored from a backup?"])
def test_who_accepts_an_older_disk_knows_that_deleted_files_come_back(why: str) -> None:
    kept_out = f"{why} ({next_step(Memory('b'), why)})"
    (command,) = judged(mirror_status(copy("a"), copy("b", kept_out=kept_out)), SpecWords("m.vol")).commands

    assert command.line == "volgraph heal --accept b m.vol"
    assert command.purpose.endswith("files that only it has come back, also if they were deleted since")


def test_a_heal_that_fills_a_new_disk_tells_no_share_and_no_time() -> None:
    filling = mirror_status(copy("a"), copy("b"), progress=HealProgress(1200, 1210, fills=True))

    assert judged(filling, SPEC).sentence == "healing, 1,200 objects so far"


def test_a_mirror_that_is_down_names_the_ways_to_the_files_of_a_disk_that_is_here() -> None:
    def commands(last: NodeStatus) -> list[str]:
        down = mirror_status(copy("a", "down", reason="gone"), last, state="down", reason="below quorum")
        return [each.line for each in judged(down, SpecWords("m.vol")).commands]

    read_only = copy("b", "down", reason="Read-only file system", way_back=f"{MAKE_WRITABLE}/mnt/b")

    assert "volgraph cp -r --copy b m.vol:/ FOLDER" in commands(read_only)
    assert "volgraph eject --undo m.vol b" in commands(copy("b", "down", reason=EJECTED))
    assert not [line for line in commands(copy("b", health=("full",))) if " rm " in line]
