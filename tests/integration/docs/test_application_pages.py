"""The examples of the pages on files, fsspec, timeouts and testing an application run as printed."""

import errno
import re
from contextlib import suppress
from types import SimpleNamespace

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.docs import code_blocks, section
from tests.support.paths import ROOT
from volgraph import testing
from volgraph.cli.pages import by_class
from volgraph.graph import Types, options_of
from volgraph.testing import LATE, REPLY_LOST, FaultInjector, Where
from volgraph.translators import Afr, Memory
from volgraph.translators.base import PathStore
from volgraph.translators.cluster.afr.mirror.mode import LAGGARD_SECONDS

GUIDE = ROOT / "docs/guide"


def blocks(page, language):
    return [text for kind, text in code_blocks(f"docs/{page}.md") if kind == language]


@pytest.mark.parametrize(
    ("page", "written"),
    [
        ("guide/python", ["names.csv", "archive/todo.txt"]),
        ("guide/fsspec", ["tables/weather.parquet"]),
        ("guide/timeouts", ["report", "orders"]),
        ("reference/volume", []),
    ],
    ids=["python", "fsspec", "timeouts", "volume"],
)
def test_programs_print_documented_output(reader, page, written):
    reader.follow((GUIDE / "python.md").read_text())  # creates mirror.vol
    reader.save("page.py", "\n".join(blocks(page, "python")))

    assert reader.run("python page.py") == "".join(blocks(page, "text"))
    for name in written:
        assert len({(reader.directory / brick / name).read_bytes() for brick in "abc"}) == 1


def test_timeout_table_has_every_timeout_option_with_its_declared_default():
    classes = {names[0]: cls for cls, names in by_class(Types()).items() if cls.__module__.startswith("volgraph.")}
    classes["PathStore"] = PathStore
    declared = {(each.key, name): each.default for name, cls in classes.items() for each in options_of(cls)}
    declared["laggard-timeout", "cluster/afr"] = LAGGARD_SECONDS  # derived, if the option is left out
    rows = re.findall(r"^\| `(\S+)` \| `(\S+)` \| (\S+)", section("reference/consistency.md", "Timeouts"), re.MULTILINE)
    printed = {(key, name): float(default) for key, name, default in rows}

    assert printed == {option: declared[option] for option in printed}
    assert {(key, name) for key, name in declared if key.endswith(("-timeout", "-wait", "-grace"))} <= set(printed)


def retry_example(sleep):
    """Return the function `retry` of the timeouts page, with a replacement for `time.sleep`."""
    names = {"volgraph": volgraph}
    exec(blocks("guide/timeouts", "python")[-1].partition("\nwith ")[0], names)
    names["time"] = SimpleNamespace(sleep=sleep)
    return names["retry"]


def test_retry_example_repeats_a_refused_append(mirror):
    def end_outage(_):
        mirror.find("a")
        mirror.find("b")
        mirror.heal()

    with mirror.open("/orders", "ab") as file:
        mirror.lose("a")
        mirror.lose("b")
        retry_example(end_outage)(file.write, b"once")

    assert mirror.read_bytes("/orders") == b"once"


def test_retry_example_does_not_repeat_an_append_whose_reply_was_lost():
    link = FaultInjector("link", [Memory("disk")], fates={Where("writev"): REPLY_LOST})
    with volgraph.open_sync(link) as vol, vol.open("/orders", "ab") as file:
        with pytest.raises(OSError) as caught:
            retry_example(lambda _: None)(file.write, b"once")

        assert (caught.value.errno, vol.read_bytes("/orders")) == (errno.ENOTCONN, b"once")


def without_times(timeline):
    return re.sub(r"^(>?)[ \d.]+", r"\1", timeline, flags=re.MULTILINE)


def test_outage_examples_pass_and_replay_prints_the_documented_timeline(reader):
    output = reader.follow((GUIDE / "testing-apps.md").read_text())
    (timeline,) = blocks("guide/testing-apps", "text")

    assert without_times(timeline) in without_times(output)


@pytest.mark.parametrize("seed", [1, 2, *map(nightly, range(3, 6))])
def test_example_of_35_lines_finds_the_incomplete_file_by_a_kill_with_any_seed(seed):
    source, example = "".join(blocks("guide/testing-apps", "python")[:2]), {}
    assert source.count("\n") <= 35
    exec(source.replace("from convert import convert", ""), example)
    with pytest.raises(testing.CheckFailed, match="incomplete"):
        testing.check_application(example["scenario"], faults=["kill"], seed=seed)


def test_small_new_file_of_write_bytes_is_never_torn_by_a_kill():
    data = bytes(256 * 1024)

    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            with suppress(testing.WorkerKilled):
                await cluster.worker(lambda vol: vol.write_bytes("/x", data), one)
        assert not await two.exists("/x") or await two.read_bytes("/x") == data

    assert testing.check_application(scenario, faults=["kill"], examples=8).faults["kill"]


def test_example_order_is_saved_past_a_stalled_replica_with_laggard_timeout():
    shop = {}
    exec(next(text for text in blocks("guide/testing-apps", "python") if text.startswith("# shop.py")), shop)

    async def main():
        replicas = [FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc"]
        top = Afr("mirror", replicas, laggard_timeout=2)
        async with volgraph.open(top, seams=testing.simulated(0)) as vol:
            replicas[0].watch(lambda fop: LATE)
            assert await shop["save_order"](vol, 1, "3 apples", timeout=5) == "saved"
            replicas[0].go_down()

    testing.run(main, seed=0)
