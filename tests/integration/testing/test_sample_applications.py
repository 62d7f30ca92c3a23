"""`check_application` finds an ordinary bug in each of four small applications, and passes their correct versions."""

import warnings

import pytest

from examples import job_queue
from tests.proofs.applications import content_store, lease, table
from tests.support.cases import nightly, nightly_except
from volgraph.fsspec.filesystem import VolumeFileSystem
from volgraph.testing import CheckFailed, check_application

APPLICATIONS = {"job_queue": job_queue, "lease": lease, "content_store": content_store, "table": table}
LOST_ROWS = "rows were lost|Parquet"
BUGS = {  # the function, its replacement, and the failure
    "job_queue": ("resume", lambda vol, claims: None, r"job \d was lost"),
    "lease": ("claim", lease.claim_unconditionally, "held the lease together"),
    "content_store": ("write_blob", content_store.write_blob_in_place, "is damaged"),
    "table": ("save", table.save_in_place, LOST_ROWS),
}
OUTAGES = ["reset", "partition", "crash", "power"]
FEW = {"examples": 6}


def plant(monkeypatch, name):
    """Plant an application's bug, and return the pattern of its failure."""
    function, replacement, failure = BUGS[name]
    monkeypatch.setattr(APPLICATIONS[name], function, replacement)
    return failure


@pytest.mark.parametrize("seed", [0, nightly(1)])
@pytest.mark.parametrize("name", nightly_except(BUGS, ci=["job_queue", "lease", "table"]))
def test_default_search_finds_the_bug(name, seed, monkeypatch):
    with pytest.raises(CheckFailed, match=plant(monkeypatch, name)):
        check_application(APPLICATIONS[name].scenario, seed=seed)


@pytest.mark.parametrize("options", [pytest.param(FEW, id="few"), nightly({}, id="default")])
@pytest.mark.parametrize("name", APPLICATIONS)
def test_correct_version_passes(name, options):
    assert check_application(APPLICATIONS[name].scenario, **options).faults


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["job_queue", "content_store"])
def test_bug_needs_a_kill(name, monkeypatch):
    plant(monkeypatch, name)
    assert set(check_application(APPLICATIONS[name].scenario, faults=OUTAGES).faults) == set(OUTAGES)


@pytest.mark.parametrize(
    ("name", "function", "bug", "replay"),
    [
        ("content_store", "write_blob", content_store.write_blob_in_place, "seed 888; one@call:3 kill"),
        # A default search can miss these two.
        (
            "content_store",
            "write_blob",
            content_store.write_blob_then_sync,
            "seed 1; two@call:11 kill; one@999999 power abc 1s",
        ),
        ("lease", "release", lease.release_unconditionally, "seed 1; one@call:5 partition abc 7s"),
    ],
    ids=["partial_blob", "unsynced_blob", "late_release"],
)
def test_replay_fails_only_with_the_bug(name, function, bug, replay, monkeypatch):
    application = APPLICATIONS[name]
    check_application(application.scenario, replay=replay)

    monkeypatch.setattr(application, function, bug)
    with pytest.raises(CheckFailed, match=BUGS[name][-1]):
        check_application(application.scenario, replay=replay)


async def store_in_place(fs, path, size, data, mode="overwrite"):
    """The planted bug: `pipe` truncates an existing file, and then writes to it."""
    await fs._write_in_place(fs._strip_protocol(path), size, lambda file: file.write(data), mode)


@pytest.mark.parametrize("options", [{}, {"faults": ["kill"]}], ids=["default", "kills"])
def test_search_finds_a_pipe_that_writes_in_place(options, monkeypatch):
    monkeypatch.setattr(table, "save", table.save_with_pipe)
    with monkeypatch.context() as patch, pytest.raises(CheckFailed, match=LOST_ROWS) as caught:
        patch.setattr(VolumeFileSystem, "_store", store_in_place)
        check_application(table.scenario, **options)

    with warnings.catch_warnings():  # the moment of the fault may be a request that only the bug sends
        warnings.filterwarnings("ignore", "no fault of this replay has struck")
        check_application(table.scenario, replay=caught.value.replay)


@pytest.mark.parametrize("options", [pytest.param(FEW, id="few"), nightly({}, id="default")])
def test_atomic_pipe_passes(options, monkeypatch):
    monkeypatch.setattr(table, "save", table.save_with_pipe)
    assert check_application(table.scenario, **options).faults
