"""features/follow with SeaweedFS, MinIO and the small server of the other tests. rclone reads what was written."""

import json
import os
import signal

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import VOLGRAPH, command
from tests.support.follow import NEVER, populate, tree_of
from tests.support.forked.process import start_python
from tests.support.mirrors import mirror_volfile
from tests.support.s3_servers import minio, missing_programs, seaweedfs, small_s3
from tests.support.small_s3 import BUCKET, KEY_ID, SECRET
from tests.support.waiting import wait_until
from volgraph.admin.offsite import extract
from volgraph.graph import Graph
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Follow, Memory
from volgraph.translators.common.encryption import new_key_file
from volgraph.translators.features.follow.bucket import CHECKSUMS, PART_BYTES, Stores

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("on_tmpfs")]

PROGRAMS = {seaweedfs: ["weed"], minio: ["minio"], small_s3: []}


@pytest.fixture(scope="module", params=[seaweedfs, minio, nightly(small_s3)])
def server(request, tmp_path_factory):
    pytest.importorskip("obstore", reason="NOT RUN: obstore (the extra bucket)")
    if missing := missing_programs("rclone", *PROGRAMS[request.param]):
        pytest.skip(f"NOT RUN: {missing}")
    with request.param(tmp_path_factory.mktemp("s3")) as running:
        yield running


@pytest.fixture
def prefix():
    return f"some prefix/{os.urandom(4).hex()}"


def opened(server, prefix, **options):
    return volgraph.open(Follow("offsite", [Memory("m")], **{**server.options(prefix), "delay": NEVER, **options}))


async def heal(volume):
    report = await volume.heal()
    assert report.clean, report.failed + report.pending


def listing(server, prefix):
    listed = json.loads(server.rclone("lsjson", "-R", "--files-only", f"s3:{BUCKET}/{prefix}").stdout)
    return {each["Path"]: each for each in listed}


async def test_bucket_is_readable_by_rclone_and_restores_exactly(server, prefix, tmp_path):
    large = os.urandom(2 * PART_BYTES + 1)
    async with opened(server, prefix) as volume:
        await populate(volume)
        await volume.makedirs("/old/was-directory")
        for path in ("/large", "/removed", "/old/was-directory/f", "/was-file"):
            await write_in_place(volume, path, large if path == "/large" else b"x")
        await heal(volume)
        await volume.unlink("/removed")
        await volume.rename("/large", "/docs/moved")
        await volume.rmtree("/old/was-directory")
        await volume.write_bytes("/old/was-directory", b"a file now")
        await volume.unlink("/was-file")
        await volume.mkdir("/was-file")
        await volume.write_bytes("/was-file/f", b"in a directory now")
        await heal(volume)
        # SeaweedFS refuses the key of an emptied directory for a while, so that file may get it only now.
        assert {bytes(item.path) for item in (await volume.heal()).items} <= {b"/old/was-directory"}
        expected = await tree_of(volume)

    server.rclone("copy", f"s3:{BUCKET}/{prefix}", tmp_path)
    for path in ("docs/moved", "docs/letter.txt", "docs/nothing", "docs/ä€😀", "docs/a b+c%41#?&", "was-file/f"):
        assert (tmp_path / path).read_bytes() == expected[f"/{path}"]["data"]
    assert (tmp_path / "link").stat().st_mtime_ns == 10**18
    assert not {"removed", "large", "old/was-directory/f"} & listing(server, prefix).keys()
    async with opened(server, prefix) as new:
        assert (await new.heal()).failed
        report = await new.admin.restore()
        assert (await tree_of(new), report.notes, report.took_over) == (expected, [], True)
        await heal(new)


@pytest.mark.nightly
async def test_encrypted_bucket_hides_names_and_restores_exactly(server, prefix, tmp_path):
    (tmp_path / "key").write_bytes(new_key_file())
    async with opened(server, prefix, key_file=tmp_path / "key") as volume:
        await populate(volume)
        await volume.write_bytes("/large", os.urandom(PART_BYTES))
        await heal(volume)
        expected = await tree_of(volume)

    assert all(path.startswith((".volgraph/other/", ".volgraph/meta/")) for path in listing(server, prefix))
    stored = server.rclone("cat", f"s3:{BUCKET}/{prefix}").stdout
    assert b"Dear reader" not in stored
    assert b"letter.txt" not in stored
    lost = Graph(Follow("offsite", [Memory("m")], **server.options(prefix), key_file=tmp_path / "key"))
    before = listing(server, prefix)
    assert (await extract(lost, "/", "", lambda report: None, str(tmp_path / "out"))).is_whole
    assert ((tmp_path / "out/large").read_bytes(), listing(server, prefix)) == (expected["/large"]["data"], before)
    async with opened(server, prefix, key_file=tmp_path / "key") as new:
        await new.admin.restore()
        assert await tree_of(new) == expected


@pytest.mark.both_loops
async def test_file_changed_during_upload_keeps_previous_offsite_version(server, prefix):
    async with opened(server, prefix) as volume:
        await volume.write_bytes("/f", b"old")
        await heal(volume)
        await write_in_place(volume, "/f", bytes(4 * PART_BYTES))

        async def change_midway():
            while not (progress := volume.status().progress) or progress.bytes < 2 * PART_BYTES:
                await anyio.lowlevel.checkpoint()
            await volume.truncate("/f", 1)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(change_midway)
            assert [item.path for item in (await volume.heal()).pending] == ["/f"]

    assert server.rclone("cat", f"s3:{BUCKET}/{prefix}/f").stdout == b"old"


async def test_directory_markers_do_not_divert_uploads(server, prefix):
    server.rclone("mkdir", "--s3-directory-markers", f"s3:{BUCKET}/{prefix}")
    async with opened(server, prefix) as volume:
        await heal(volume)
        server.rclone("mkdir", "--s3-directory-markers", f"s3:{BUCKET}/{prefix}/docs")
        await volume.mkdir("/docs")
        await volume.write_bytes("/docs/empty", b"")
        await heal(volume)
        assert not (await volume.heal()).items

    assert "docs/empty" in listing(server, prefix)


async def test_store_accepts_the_checksums_that_object_lock_needs(server, prefix, monkeypatch):
    open_stores, large = Stores.open, os.urandom(PART_BYTES + 1)
    monkeypatch.setattr(Stores, "open", lambda settings, given: open_stores(settings, given | CHECKSUMS))
    async with opened(server, prefix) as volume:
        await volume.write_bytes("/large", large)
        await heal(volume)
        await volume.rename("/large", "/moved")
        await heal(volume)

    assert server.rclone("cat", f"s3:{BUCKET}/{prefix}/moved").stdout == large


async def test_wrong_credentials_are_reported_and_not_shown(server, prefix, tmp_path, caplog):
    (tmp_path / "wrong").write_text(f"AWS_ACCESS_KEY_ID=not-{KEY_ID}\nAWS_SECRET_ACCESS_KEY=not-{SECRET}\n")
    async with opened(server, prefix, credentials_file=tmp_path / "wrong") as volume:
        (failure,) = (await volume.heal()).failed
        health = await volume.health()

    assert "403" in failure.reason
    assert not health.tree.lag.in_sync
    assert "test-" not in failure.reason + json.dumps(health.as_json()) + caplog.text


@pytest.mark.nightly
def test_heal_completes_upload_after_keeper_is_killed(server, prefix, tmp_path):
    for name in ("a", "b", "files", "out"):
        (tmp_path / name).mkdir()
    for number in range(60):
        (tmp_path / "files" / str(number)).write_bytes(os.urandom(10_000))
    options = {**server.options(prefix.replace(" ", "-")), "delay": 0, "rate": "200KB"}
    lines = "".join(f"  option {key.replace('_', '-')} {value}\n" for key, value in options.items())
    follow = f"volume offsite\n  type features/follow\n{lines}  subvolumes mirror\nend-volume\n"
    (tmp_path / "v.vol").write_text(mirror_volfile("a", "b") + follow)
    remote = f"s3:{options['url'].removeprefix('s3://')}"
    assert command("cp", "-r", "files", "v.vol:/", cwd=tmp_path).returncode == 0

    with start_python([*VOLGRAPH, "keep", "v.vol"], cwd=tmp_path) as keeper:
        try:
            wait_until(lambda: server.rclone("ls", f"{remote}/files", check=False).stdout, "the first upload", 300)
        finally:
            keeper.send_signal(signal.SIGKILL)

    assert command("heal", "v.vol", cwd=tmp_path).returncode == 0
    server.rclone("check", "--download", tmp_path / "files", f"{remote}/files")
    assert json.loads(command("status", "--format", "json", "v.vol", cwd=tmp_path).stdout)["lag"]["in_sync"]
