"""The mode that a spec proposes, the options that follow from it, and the flattening of trees."""

import errno

import pytest
from attrs import evolve

import volgraph
from tests.support.waiting import until
from volgraph.graph import Graph, link
from volgraph.graph.linking import render
from volgraph.graph.status import SPEC, Code
from volgraph.graph.status.text import remedies_of
from volgraph.sharing.fingerprint import described
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Server, Trace, Trash, Unify
from volgraph.translators.cluster.afr.mirror.mode import GLUSTERFS_KEYS, Obstacle, Reason
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.volspec import SpecError, parse


def bricks(names):
    return [Memory(name) for name in names]


def client(name):
    return Client(name, remote_host=f"{name}.example", remote_subvolume="brick")


def pool(names):
    namespace, *data = bricks(names)
    return Unify(names, data, namespace=namespace)


def tree(left=(), **options):
    return Afr("top", [Afr("left", bricks("ab"), **dict(left)), Afr("right", bricks("cd"))], **options)


def names(nodes):
    return [node.name for node in nodes]


def warnings_of(stack):
    return link(volgraph.to_spec(stack)).warnings


# --- flat mirrors -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("replicas", ["a", "ab", "abc", "abcd", "abcde"])
def test_any_number_of_bricks_is_strict(replicas):
    mode = Afr("m", bricks(replicas)).mode

    assert (mode.is_strict, mode.strict_reads, mode.laggard_timeout) == (True, True, 0)
    assert mode.quorum == Quorum(len(replicas), len(replicas) // 2 + 1)


@pytest.mark.parametrize(("given", "expected"), [(None, 2), (0, 0), (5, 5)])
def test_one_server_gives_a_strict_mirror_a_laggard_timeout(given, expected):
    mirror = Afr("m", [*bricks("ab"), Trace("log", [client("c")])], laggard_timeout=given)

    assert mirror.mode.laggard_timeout == expected


@pytest.mark.parametrize(
    ("text", "format"),
    [
        (
            "".join(f"volume {name}\n type storage/memory\nend-volume\n" for name in "abc")
            + "volume m\n type cluster/afr\n option replicate *:3\n subvolumes a b c\nend-volume\n",
            "vol",
        ),
        (volgraph.to_spec(Afr("m", bricks("abc"))).to_yaml(), "yaml"),
    ],
    ids=["volfile of 2007", "yaml"],
)
def test_spec_without_protocol_option_is_strict(text, format):
    graph = link(parse(text, format=format))

    assert graph.top.is_strict
    assert graph.warnings == []


def test_opting_out_gives_the_rules_of_glusterfs_without_a_warning():
    mirror = Afr("m", map(client, "abc"), strict_writes=False)

    assert (mirror.is_strict, mirror.mode.is_guarded, mirror.mode.strict_reads) == (False, False, False)
    assert mirror.mode.laggard_timeout == 0
    assert warnings_of(mirror) == []


@pytest.mark.parametrize(
    ("children", "options", "obstacle", "named"),
    [
        (lambda: bricks("abc"), {"replicate": "*:2"}, Obstacle(Reason.OPTION, "replicate"), "option replicate"),
        (lambda: [*bricks("ab"), Trash("t", bricks("c"))], {}, Obstacle(Reason.LAYER, "t"), "t is not a brick"),
        (lambda: [pool("abc"), pool("def"), pool("ghi")], {}, Obstacle(Reason.POOL, "abc"), "abc is a pool"),
    ],
)
def test_obstacle_in_the_spec_gives_the_guarded_rules_and_a_warning(children, options, obstacle, named):
    mirror = Afr("m", children(), **options)

    assert (mirror.mode.obstacle, mirror.mode.is_guarded, mirror.mode.strict_reads) == (obstacle, True, True)
    assert any("follows the blame rules" in each and named in each for each in warnings_of(mirror))


def test_strict_mirror_reads_strictly_despite_the_option():
    mirror = Afr("m", bricks("abc"), strict_reads=False)

    assert mirror.mode.strict_reads
    assert warnings_of(mirror) == [
        "volume m: option 'strict-reads' has no effect unless the mirror follows the blame rules"
    ]


def test_derived_values_are_neither_saved_nor_shown():
    mirror = Afr("m", map(client, "abc"))

    assert volgraph.to_spec(mirror).volumes["m"].option_map == {}
    assert described(mirror)[-1]["options"] == {}
    assert "strict" not in repr(mirror)


def test_pair_of_pools_needs_overlapping_quorums_unless_it_chooses():
    assert Afr("m", [pool("abc"), pool("def")]).mode.is_guarded
    assert not Afr("m", [pool("abc"), pool("def")], quorum_type="none").mode.quorum.overlaps


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("replicas", "options", "reason"),
    [
        ("ab", {"quorum_type": "auto"}, "option quorum-type"),
        ("abc", {"strict_writes": False}, "option strict-writes off"),
        ("abc", {"quorum_type": "none"}, "option quorum-type"),
    ],
)
async def test_error_of_if_version_has_the_reason_and_the_remedy(replicas, options, reason):
    async with volgraph.open(Afr("m", bricks(replicas), **options)) as vol:
        with pytest.raises(OSError, match=f"(?s){reason}.*hint: .*volgraph convert") as raised:
            await vol.put("/f", b"", if_version=None)

    assert raised.value.errno == errno.EOPNOTSUPP


# --- pairs ------------------------------------------------------------------------------------------------------------

BOTH, EITHER, FIRST = Quorum(2, 2), Quorum(2, 1), Quorum(2, 2, tie_break=True)
GLUSTERD = {"pending_names": ("x", "y")}
CONVERT, FORGET_B = ("volgraph", "convert", SPEC), ("volgraph", "forget", SPEC, "b")


@pytest.mark.parametrize("chosen", [{}, {"strict_writes": True}], ids=str)
@pytest.mark.parametrize("count", [None, 2])
def test_strict_pair_has_a_tiebreaker_unless_its_quorum_is_fixed(count, chosen):
    fixed = {} if count is None else {"quorum_type": "fixed", "quorum_count": count}
    mode = (mirror := Afr("m", bricks("ab"), **chosen, **fixed)).mode

    assert (mode.is_strict, mode.quorum, mode.has_tiebreaker, mode.needs_both) == (True, BOTH, not fixed, False)
    assert warnings_of(mirror) == []


@pytest.mark.parametrize("replicas", ["a", "abc"])
def test_other_counts_have_no_tiebreaker_and_no_need_for_both(replicas):
    assert not Afr("m", bricks(replicas)).mode.has_tiebreaker
    assert not Afr("m", bricks(replicas), strict_writes=False).mode.needs_both


@pytest.mark.parametrize(
    ("options", "key", "quorum"),
    [
        ({"quorum_type": "none"}, "quorum-type", EITHER),
        ({"quorum_type": "auto"}, "quorum-type", FIRST),
        ({"quorum_type": "fixed", "quorum_count": 1}, "quorum-count", EITHER),
    ],
)
def test_weaker_quorum_gives_a_pair_the_blame_rules_and_a_warning(options, key, quorum):
    mode = (mirror := Afr("m", bricks("ab"), **options)).mode

    assert (mode.obstacle, mode.quorum) == (Obstacle(Reason.OPTION, key), quorum)
    assert (mode.is_guarded, mode.has_tiebreaker, mode.needs_both) == (quorum.overlaps, False, False)
    assert any(f"because it has option {key}" in each for each in warnings_of(mirror))
    with pytest.raises(SpecError, match=key):
        warnings_of(Afr.recommended("m", bricks("ab"), **options))


def stored(**options):
    mirror = Afr("m", bricks("ab"), **options)
    mirror.assume_stored()
    return mirror


BLAME_PAIRS = {
    "stored": stored,
    "glusterd": lambda **options: Afr("m", bricks("ab"), **GLUSTERD, **options),
    "layered": lambda **options: Afr("m", [Memory("a"), Trash("b", bricks("c"))], **options),
    "option": lambda **options: Afr("m", bricks("ab"), favorite_child_policy="newest", **options),
    "opted out": lambda **options: Afr("m", bricks("ab"), strict_writes=False, **options),
}


@pytest.mark.parametrize("kind", BLAME_PAIRS)
def test_flat_pair_under_the_blame_rules_needs_both_replicas(kind):
    mode = (mirror := BLAME_PAIRS[kind]()).mode

    assert (mode.is_strict, mode.has_tiebreaker, mode.needs_both) == (False, False, True)
    assert mode.quorum == evolve(BOTH, was_none=True)
    assert not mode.quorum.rules_out_divergence
    assert (mode.is_guarded, mode.strict_reads) == (False, False)
    assert mirror.weaker_rules().message.endswith(", so it needs both replicas")


@pytest.mark.parametrize(("quorum_type", "quorum"), [("none", EITHER), ("auto", FIRST)])
@pytest.mark.parametrize("kind", BLAME_PAIRS)
def test_quorum_type_ends_the_need_for_both_replicas(kind, quorum_type, quorum):
    mirror = BLAME_PAIRS[kind](quorum_type=quorum_type)

    assert (mirror.mode.quorum, mirror.mode.needs_both) == (quorum, False)
    assert "needs both" not in mirror.weaker_rules().message


def test_first_replica_of_a_stacked_pair_may_serve_alone():
    top = tree({"favorite_child_policy": "newest"})
    stacked = [top, top.children[0], Afr("m", [pool("abc"), Memory("d")])]

    assert [(each.mode.quorum, each.mode.needs_both) for each in stacked] == [(evolve(FIRST, was_none=True), False)] * 3


@pytest.mark.parametrize("value", ["on", "off"])
def test_wait_for_peer_is_accepted_and_changes_nothing(value):
    text = volgraph.to_spec(plain := Afr("m", map(client, "ab"))).to_vol()
    graph = link(parse(text.replace("type cluster/afr", f"type cluster/afr\n option wait-for-peer {value}")))

    assert graph.top.mode == plain.mode
    assert len(graph.warnings) == 1
    assert "wait-for-peer" in str(graph.warnings[0])


async def used_bricks(glusterfs_key=None, **options):
    """Return the bricks of a pair that has stored `/f` under the blame rules. `b` has the given xattr on its root."""
    async with volgraph.open(Afr("m", used := bricks("ab"), strict_writes=False, **options)) as vol:
        await vol.write_bytes("/f", b"old")
        if glusterfs_key:
            used[1].store.root.xattrs[glusterfs_key] = bytes(16)
    return [Memory(brick.name, store=brick.store) for brick in used]


async def refusal_without_b(mirror):
    """Return the hints of the error with which a pair refuses reads and writes while `b` is offline."""
    async with volgraph.open(mirror) as vol:
        assert await vol.read_bytes("/f") == b"old"
        assert not vol.status().has(Code.NEEDS_BOTH)
        mirror.children[1].crash()
        for call in lambda: vol.read_bytes("/f"), lambda: vol.mkdir("/d"):
            with pytest.raises(OSError, match="a cannot serve without b") as refused:
                await call()
            assert refused.value.errno == errno.ENOTCONN
        assert vol.status().has(Code.NEEDS_BOTH)
        mirror.children[1].restart()
        await until(lambda: mirror.replicas.all_online)
        await vol.mkdir("/d")
    return remedies_of(refused.value)


@pytest.mark.anyio
@pytest.mark.parametrize("options", [{}, {"strict_writes": False}], ids=str)
async def test_pair_that_needs_both_names_the_safe_remedies_first(options):
    back, convert, either, forget = await refusal_without_b(Afr("m", await used_bricks(), **options))

    assert back.purpose == "bring b back online"
    assert (convert.argv, "remove that option" in convert.purpose) == (CONVERT, bool(options))
    assert "stale reads and split-brain, add `option quorum-type none`" in either.purpose
    assert (forget.argv, forget.purpose) == (FORGET_B, "only if b is lost for good")


@pytest.mark.anyio
async def test_pair_of_glusterd_is_offered_only_quorum_options():
    _, first, either = await refusal_without_b(Afr("m", await used_bricks(**GLUSTERD), **GLUSTERD))

    assert "quorum-type auto (in GlusterFS, cluster.quorum-type)" in first.purpose
    assert "stale reads and split-brain, set it to none" in either.purpose
    assert not any((first.argv, either.argv))


@pytest.mark.anyio
@pytest.mark.parametrize("key", GLUSTERFS_KEYS)
async def test_sign_of_glusterfs_puts_a_condition_on_the_conversion(key):
    mirror = Afr("m", await used_bricks(key))

    _, convert, either, _ = await refusal_without_b(mirror)

    assert (mirror.mode.obstacle, mirror.mode.needs_both) == (Obstacle(Reason.GLUSTERFS, "b"), True)
    assert "only if GlusterFS will never use the bricks again" in convert.purpose
    assert "option quorum-type none" in either.purpose


@pytest.mark.anyio
@pytest.mark.parametrize("offline", [0, 1])
async def test_stored_pair_fails_over_with_the_option_that_its_hint_names(offline):
    async with volgraph.open(mirror := Afr("m", await used_bricks(), quorum_type="none")) as vol:
        mirror.children[offline].crash()
        await write_in_place(vol, "/f", b"new")

        assert await vol.read_bytes("/f") == b"new"


# --- trees ------------------------------------------------------------------------------------------------------------


def test_tree_of_any_depth_is_one_strict_mirror_of_its_leaves():
    top = Afr("all", [tree(), Afr("far", bricks("efg")), Memory("h")])

    assert (top.is_strict, names(top.children)) == (True, list("abcdefgh"))
    assert warnings_of(top) == []


def test_spec_repr_and_diagrams_show_the_sites():
    top = tree()

    assert [each.text for each in volgraph.to_spec(top).volumes["top"].subvolumes] == ["left", "right"]
    assert repr(top).startswith("Afr('top', [Afr('left', [Memory('a')")
    assert all("left" in draw(top) for draw in (render.tree, render.mermaid, render.dot, render.as_json))


@pytest.mark.anyio
async def test_status_shows_the_sites():
    async with volgraph.open(Afr("all", [tree(), Memory("e")])) as vol:
        status = vol.status()

    assert [replica.sites for replica in status.children] == [*[("top", "left")] * 2, *[("top", "right")] * 2, ()]
    rows = [row.strip("|`-│├└─ ").split(" (")[0] for row in str(status).splitlines()]
    assert rows == ["all", "top", "left", "a", "b", "right", "c", "d", "e"]
    assert not status.has(Code.WEAKER_RULES)


def test_node_of_a_site_says_what_became_of_it():
    with pytest.raises(KeyError, match="left is a site of top, which runs as one strict mirror of a, b, c, d"):
        Graph(tree()).node("left")


def test_option_of_a_site_is_reported_unless_the_top_has_it_too():
    (warning,) = warnings_of(tree({"read_subvolume": "b", "self_heal_daemon": False}, self_heal_daemon=False))

    assert "option 'read-subvolume' of its site left has no effect" in warning


@pytest.mark.parametrize("options", [{"replicate": "*:2"}, {"quorum_type": "fixed", "quorum_count": 2}])
def test_options_that_ask_for_all_sites_or_a_majority_do_not_prevent_flattening(options):
    top = tree(options, **options)

    assert (top.is_strict, top.mode.quorum, top.wanted_copies.everywhere) == (True, Quorum(4, 3), True)


@pytest.mark.anyio
async def test_read_subvolume_may_name_a_site():
    async with volgraph.open(top := tree(read_subvolume="right")):
        assert top.is_strict
        assert top.children[top.choice.preferred].name == "c"


@pytest.mark.parametrize("left", [{"strict_writes": False}, {"favorite_child_policy": "newest"}])
def test_site_with_other_rules_keeps_the_tree_which_is_guarded(left):
    top = tree(left)

    assert (names(top.children), top.mode.obstacle) == (["left", "right"], Obstacle(Reason.INNER_MIRROR, "left"))
    assert top.mode.is_guarded
    assert top.children[1].is_strict


def test_exported_site_keeps_running():
    left = Afr("left", bricks("ab"))
    server = Server(
        "server", [top := Afr("top", [left, Afr("right", bricks("cd"))]), left], auth={"top": "*", "left": "*"}
    )

    assert top.mode.obstacle == Obstacle(Reason.EXPORTED_SITE, "left")
    assert link(volgraph.to_spec(server)).node("left").is_strict


def test_leaf_in_two_sites_is_refused():
    a, b, c = bricks("abc")

    with pytest.raises(SpecError, match="'b' is below both 'left' and 'right'"):
        volgraph.to_spec(Afr("top", [Afr("left", [a, b]), Afr("right", [b, c])]))


@pytest.mark.anyio
async def test_site_with_the_name_of_another_node_is_refused():
    with pytest.raises(SpecError, match="several nodes are called 'a'"):
        async with volgraph.open(Afr("top", [Afr("a", bricks("ab")), Afr("right", bricks("cd"))])):
            pass
