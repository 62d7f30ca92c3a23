"""The `Features` record: what wrappers inherit, what they mask, how they opt in, and the switch."""

import errno

import pytest

import volgraph
from volgraph.graph import FOPS, ROOT_GFID, Call, Graph, Translator
from volgraph.graph.features import (
    MASKED_BY,
    NO_FEATURES,
    NO_OBJECT,
    Features,
    PathQuery,
    fast_paths,
    features_of,
    resolve_cached,
    unresolved,
)
from volgraph.graph.translator import DISABLE_FEATURES, OpenOptions
from volgraph.translators import Afr, Memory, Posix

pytestmark = pytest.mark.anyio

FACTS = {"native_server": True, "max_write": 5, "readdir_size": 7, "batched_release": print}
ALL = Features(**dict.fromkeys(MASKED_BY, True), **FACTS)._replace(resolve=unresolved, compound=print)


class Leaf(Translator):
    children_allowed = (0, 0)

    def features(self, inherited):
        return ALL


def offered(node):
    return {name for name in MASKED_BY if getattr(features_of(node), name)}


def overriding(base, *names):
    return type("Own", (base,), dict.fromkeys(names, lambda *args: None))


def test_every_feature_is_maskable_or_descriptive():
    assert set(Features._fields) == {*MASKED_BY, *FACTS, "conditional_rename"}
    assert {fop for fops in MASKED_BY.values() for fop in fops} <= FOPS.keys()


def test_wrapper_without_fops_has_features_of_its_child():
    assert features_of(Translator("top", [Translator("middle", [Leaf("leaf")])])) == ALL


def test_cluster_inherits_no_features():
    assert features_of(Translator("top", [Leaf("a"), Leaf("b")])) == NO_FEATURES


@pytest.mark.parametrize(
    ("fop", "lost"),
    [
        (
            "lookup",
            {
                "resolve",
                "batched_resolve",
                "checked_lookup",
                "checked_create",
                "checked_rename",
                "compound",
                "presumed_absence",
                "plain_reads",
                "name_watches",
            },
        ),
        ("writev", {"inline_contents", "compound", "watches"}),
        ("finodelk", {"local_locks", "compound"}),
        ("statfs", {"compound"}),
        ("relay", MASKED_BY.keys()),
        ("wrap_fops", MASKED_BY.keys()),
    ],
)
def test_overriding_fop_masks_fast_paths_that_bypass_it(fop, lost):
    for node in (overriding(Translator, fop)("wrapper", [Leaf("leaf")]), overriding(Leaf, fop)("subclass")):
        assert offered(node) == MASKED_BY.keys() - lost
        assert features_of(node).only() == Features(**FACTS)


@pytest.mark.parametrize("offers", [False, True])
@pytest.mark.parametrize("names", [(), ("resolve",), ("all",)])
def test_only_keeps_conditional_rename_whether_or_not_it_is_named(names, offers):
    inherited = ALL._replace(conditional_rename=offers)

    assert inherited.only("conditional_rename", *names) == inherited.only(*names)
    assert inherited.only(*names).conditional_rename is offers


def test_conditional_rename_is_suggested_by_only_but_cannot_be_disabled():
    with pytest.raises(OSError, match="conditional_rename"):
        ALL.only("conditional")
    with pytest.raises(OSError) as caught:
        fast_paths("conditional_rename")
    assert caught.value.errno == errno.EINVAL


def test_mixin_after_class_that_declares_features_masks_them():
    class OptsIn(Translator):
        def features(self, inherited):
            return inherited

    class Both(OptsIn, overriding(Translator, "writev")):
        pass

    assert offered(Both("wrapper", [Leaf("leaf")])) == MASKED_BY.keys() - {"inline_contents", "compound", "watches"}


def test_masking_does_not_change_the_class():
    cls = overriding(Leaf, "lookup")
    before = dict(vars(cls))
    features_of(Graph(cls("node")).top)
    assert vars(cls) == before


class Counting(Translator):
    lookups = 0

    def lookup(self, call, loc):
        self.lookups += 1
        return self.child.lookup(call, loc)


class OptedIn(Counting):
    features = Translator.features


def test_subclass_overriding_fop_does_not_inherit_opt_in():
    assert offered(OptedIn("node", [Leaf("leaf")])) == MASKED_BY.keys() - {"plain_reads", "name_watches"}
    assert "resolve" not in offered(overriding(OptedIn, "lookup")("node", [Leaf("leaf")]))


@pytest.mark.parametrize(("cls", "lookups"), [(Counting, 2), (OptedIn, 0)])
async def test_opt_in_lets_stat_bypass_wrapper(cls, lookups, tmp_path):
    top = cls("top", [Posix("brick", directory=str(tmp_path))])
    async with volgraph.open(top) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"text")
        await vol.stat("/d/f")
        top.lookups = 0
        assert (await vol.stat("/d/f")).st_size == 4
        assert top.lookups == lookups


@pytest.mark.parametrize(
    ("value", "disabled"), [("", set()), ("all", MASKED_BY.keys()), ("resolve, compound", {"resolve", "compound"})]
)
def test_environment_disables_features_on_every_node(value, disabled, monkeypatch):
    monkeypatch.setenv(DISABLE_FEATURES, value)
    for node in Graph(Translator("top", [Leaf("leaf")])).nodes:
        assert offered(node) == MASKED_BY.keys() - disabled
        assert features_of(node).max_write == 5


def test_unknown_feature_is_rejected(monkeypatch):
    monkeypatch.setenv(DISABLE_FEATURES, "resolve,max_write")
    with pytest.raises(OSError, match="max_write") as caught:
        Graph(Memory("brick"))
    assert caught.value.errno == errno.EINVAL


@pytest.mark.parametrize(("disabled", "found"), [("", NO_OBJECT), ("resolve", None)])
async def test_open_options_disable_features_per_graph(disabled, found, tmp_path):
    mirror = Afr("mirror", [Posix("brick", directory=str(tmp_path))])
    async with Graph(mirror, options=OpenOptions(disabled_features=fast_paths(disabled))) as graph:
        await graph.up(10)
        await volgraph.Volume(graph).stat("/")
        assert resolve_cached(mirror, Call(), PathQuery(ROOT_GFID, b"free")) is found
