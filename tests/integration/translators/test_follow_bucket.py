"""features/follow over HTTP, with an S3 server that injects faults and imitates the quirks of providers."""

import errno
import json
import os
import threading
import unicodedata
from base64 import b64encode
from collections import Counter
from contextlib import asynccontextmanager, closing
from datetime import timedelta
from functools import partial

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.encodings import SAVED, UNSUPPORTED
from tests.support.follow import NEVER, contents_of, populate, tree_of
from tests.support.small_s3 import KEY_ID, SECRET, SmallS3
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Follow, Memory
from volgraph.translators.common.encryption import new_key_file
from volgraph.translators.features.follow import bucket
from volgraph.translators.features.follow.target import PIECE_BYTES, Archived, KeyRefused, source_of

pytest.importorskip("obstore")
pytestmark = pytest.mark.anyio

MULTIPART = os.urandom(bucket.PART_BYTES + 1)
LOGIN = f"AWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY={SECRET}\n"


@pytest.fixture
def s3(tmp_path, monkeypatch):
    """A server. Its clients retry as often as usual, but hardly pause."""
    backoff = {"init_backoff": timedelta(milliseconds=1), "max_backoff": timedelta(milliseconds=2)}
    monkeypatch.setattr(bucket, "RETRY_PAUSES", [0.001] * len(bucket.RETRY_PAUSES))
    for retries in (bucket.BRIEF_RETRIES, bucket.PATIENT_RETRIES):
        monkeypatch.setitem(retries, "backoff", backoff)
    with SmallS3(tmp_path) as server:
        yield server


def follower(s3, **options):
    return Follow("offsite", [Memory("m")], **{**s3.options("home"), "delay": NEVER, **options})


def opened(s3, **options):
    return volgraph.open(follower(s3, **options))


@asynccontextmanager
async def target_of(s3):
    async with volgraph.open(node := follower(s3)):
        with closing(node.open_target()) as target:
            await listing(target)
            yield target


async def listing(target):
    await target.list("", (found := {}).__setitem__)
    return found


async def download(target, key, after_piece=lambda: None):
    async def sink(piece):
        pieces.append(piece)
        after_piece()

    pieces = []
    await target.get(key, sink)
    return b"".join(pieces)


async def send(volume, files):
    for path, data in files.items():
        await write_in_place(volume, path, data)
    report = await volume.heal()
    assert report.clean, report.failed + report.pending


async def restored(s3, **options):
    async with opened(s3, **options) as volume:
        assert (await volume.admin.restore(take_over=False)).notes == []
        return await tree_of(volume)


def refusing(times, *reply):
    """Return a fault that refuses each request this number of times before it succeeds."""
    attempts = Counter()

    def fault(request):
        attempts[identity := (request.method, request.key, *request.query.items())] += 1
        return attempts[identity] % (times + 1) and reply

    return fault


def has_checksum(request):
    return any(name.startswith(("content-md5", "x-amz-checksum-")) for name in request.headers)


@pytest.mark.both_loops
@pytest.mark.parametrize("encrypted", [False, True])
async def test_restore_equals_the_volume(s3, encrypted, tmp_path):
    (tmp_path / "key").write_bytes(new_key_file())
    options, s3.page_size = {"key_file": tmp_path / "key"} if encrypted else {}, 5
    async with opened(s3, **options) as volume:
        await populate(volume)
        await send(volume, {"/large": MULTIPART, "/removed": b"x"})
        await volume.rename("/large", "/moved")
        await volume.unlink("/removed")
        await send(volume, {})

        assert await restored(s3, **options) == await tree_of(volume)


# --- downloads --------------------------------------------------------------------------------------------------------


async def test_download_continues_from_its_offset_while_it_makes_progress(s3):
    s3.store("home/f", data := os.urandom(2_000_000))
    s3.body_limit = 40_000
    async with target_of(s3) as target:
        assert await download(target, "f") == data

    assert sum(each.key == "home/f" and "range" not in each.headers for each in s3.requests) == 1


async def test_download_outlasts_an_outage(s3):
    drops = iter(range(15))

    def drop_connection(request):
        if "range" in request.headers and next(drops, None) is not None:
            raise ConnectionResetError

    s3.store("home/f", data := os.urandom(1000))
    s3.body_limit, s3.fault = 600, drop_connection
    async with target_of(s3) as target:
        assert await download(target, "f") == data


async def test_download_without_progress_fails(s3):
    s3.store("home/f", b"data")
    s3.body_limit = 0
    async with target_of(s3) as target:
        with pytest.raises(OSError) as raised:
            await download(target, "f")

    assert raised.value.errno == errno.ENOTCONN


async def test_download_never_mixes_two_versions(s3):
    s3.store("home/f", b"1" * 3 * PIECE_BYTES)
    s3.body_limit = PIECE_BYTES
    async with target_of(s3) as target:
        with pytest.raises(OSError) as raised:
            await download(target, "f", partial(s3.store, "home/f", b"2" * 3 * PIECE_BYTES))

    assert raised.value.errno == errno.ESTALE


# --- retries and errors -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fault", [(10, 503, "SlowDown"), nightly((10, 429, "TooManyRequests")), nightly((6, 500, "InternalError"))]
)
async def test_every_request_outlasts_transient_errors(s3, fault):
    s3.fault, s3.page_size = refusing(*fault), 4
    async with opened(s3) as volume:
        await send(volume, {"/large": MULTIPART, "/old": b"x", "/empty": b""})
        await volume.rename("/old", "/new")
        await send(volume, {})

        assert await restored(s3) == await tree_of(volume)
    assert not [each for each in s3.requests if "/other/" in each.key]


@pytest.mark.parametrize(
    ("reply", "number", "is_refusal"),
    [
        ((503, "SlowDown"), errno.EAGAIN, False),
        ((507, "XMinioStorageFull"), errno.ENOSPC, False),
        ((403, "QuotaExceeded"), errno.ENOSPC, False),
        ((400, "XMinioAdminBucketQuotaExceeded"), errno.ENOSPC, False),
        ((400, "KeyTooLongError"), errno.EINVAL, True),
        ((500, "InternalError"), errno.EREMOTEIO, True),
    ],
)
async def test_lasting_error_of_a_write_is_classified(s3, reply, number, is_refusal):
    async with target_of(s3) as target:
        await target.create("old", b"x")
        s3.fault = lambda request: request.method == "PUT" and reply
        writes = [partial(target.put, "f", source_of(data), len(data), {}) for data in (b"x", MULTIPART)]
        for write in (*writes, partial(target.copy, "old", "f", 1)):
            with pytest.raises(OSError) as raised:
                await write()
            assert (raised.value.errno, isinstance(raised.value, KeyRefused)) == (number, is_refusal)


async def test_large_file_named_like_an_error_is_sent(s3):
    async with opened(s3) as volume:
        await send(volume, {"/SlowDown.flac": MULTIPART})
        await send(volume, {})

    assert s3.objects["home/SlowDown.flac"].data == MULTIPART


async def test_file_that_the_store_rejects_does_not_stop_the_others(s3):
    s3.fault = lambda request: request.body == b"rejected" and (422, "Unprocessable")
    async with opened(s3) as volume:
        for path, data in {"/a": b"1", "/bad": b"rejected", "/z": b"2"}.items():
            await write_in_place(volume, path, data)
        report = await volume.heal()

    assert [item.path for item in report.failed + report.pending] == ["/bad"]
    assert {"home/a", "home/z"} <= s3.objects.keys()


# --- the spec, the credentials file and the environment ---------------------------------------------------------------


@pytest.mark.parametrize("source", ["spec", "credentials-file"])
async def test_settings_outrank_the_environment(s3, source, tmp_path, monkeypatch):
    with SmallS3(tmp_path) as other:
        for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
            monkeypatch.setenv(name, other.endpoint)
        for name in ("REGION", "DEFAULT_REGION", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"):
            monkeypatch.setenv(f"AWS_{name}", "ambient")
        monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
        endpoint, region = (other.endpoint, "wrong") if source == "spec" else (s3.endpoint, "right")
        (tmp_path / "credentials").write_text(f"{LOGIN}AWS_ENDPOINT_URL={endpoint}\nAWS_REGION={region}\n")
        async with opened(s3, **{"region": "right"} if source == "spec" else {"endpoint": None}) as volume:
            await send(volume, {"/f": b"x"})

    assert other.requests == []
    assert "ambient" not in repr(s3.requests)
    assert all("/right/s3/" in each.headers["authorization"] for each in s3.requests)


@pytest.mark.parametrize("saved", SAVED)
async def test_credentials_file_works_in_every_supported_encoding(s3, saved, tmp_path):
    node = follower(s3)
    (tmp_path / "credentials").write_bytes(SAVED[saved](f"{LOGIN}AWS_SESSION_TOKEN=typed\n"))
    async with volgraph.open(node) as volume:
        await send(volume, {"/f": b"x"})

    assert {each.headers["x-amz-security-token"] for each in s3.requests} == {"typed"}


@pytest.mark.parametrize("saved", ["UTF-8", "UTF-8 with a BOM", "UTF-16, as Notepad saves it"])
async def test_google_key_works_in_every_supported_encoding(s3, saved, tmp_path):
    node = follower(s3, url="gs://bucket")
    key = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
    (tmp_path / "credentials").write_bytes(SAVED[saved](json.dumps(key | {"gcs_base_url": s3.endpoint}, indent=1)))
    async with volgraph.open(node) as volume:
        await volume.heal()

    assert s3.requests


@pytest.mark.parametrize("encode", [*UNSUPPORTED.values(), lambda text: f"# \xe9\n{text}".encode("latin-1")])
def test_undecodable_credentials_error_has_path_and_encoding_but_no_contents(encode, tmp_path):
    path = tmp_path / "credentials"
    path.write_bytes(encode(LOGIN))
    with pytest.raises(OSError, match="save it as UTF-8") as caught:
        bucket.read_credentials(str(path))

    assert caught.value.errno == errno.EINVAL
    assert str(path) in str(caught.value)
    assert SECRET not in str(caught.value).replace("\0", "")


async def test_azure_signature_in_the_file_outranks_an_ambient_key(s3, tmp_path, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", b64encode(b"ambient").decode())
    (tmp_path / "credentials").write_text("AZURE_STORAGE_ACCOUNT_NAME=account\nAZURE_STORAGE_SAS_KEY=sig=dummy\n")
    async with opened(s3, url="az://container") as volume:
        await volume.heal()

    assert {(each.query.get("sig"), each.headers.get("authorization")) for each in s3.requests} == {("dummy", None)}


async def test_replaced_credentials_file_is_read_off_the_event_loop(s3, tmp_path, monkeypatch):
    threads, read = set(), bucket.read_credentials
    monkeypatch.setattr(bucket, "read_credentials", lambda path: threads.add(threading.get_ident()) or read(path))
    async with opened(s3) as volume:
        await send(volume, {"/f": b"1"})
        (tmp_path / "credentials").write_text(f"{LOGIN}AWS_SESSION_TOKEN=renewed\n")
        await send(volume, {"/g": b"2"})

    assert s3.requests[-1].headers["x-amz-security-token"] == "renewed"
    assert threading.get_ident() not in threads


# --- bucket set-ups ---------------------------------------------------------------------------------------------------


async def test_listing_omits_directory_markers_and_keeps_empty_objects(s3):
    for marker in ("", "childless/", "parent/", "both/"):
        s3.store(f"home/{marker}", b"")
    files = {"parent/empty": b"", "both": b"data"}
    etags = {key: s3.store(f"home/{key}", data).strip('"') for key, data in files.items()}
    async with target_of(s3) as target:
        assert await listing(target) == etags

    assert [each.key for each in s3.requests].count("home/parent/empty") == 1


async def test_prefix_with_directory_markers_is_filled(s3):
    for marker in ("home/", "home/docs/"):
        s3.store(marker, b"")
    async with opened(s3) as volume:
        await volume.mkdir("/docs")
        await send(volume, {"/docs/f": b"x"})

        assert await restored(s3) == await tree_of(volume)
    assert "home/docs/f" in s3.objects


@pytest.mark.parametrize("data", [b"small", MULTIPART], ids=["small", "multipart"])
@pytest.mark.parametrize("object_lock", [False, True])
async def test_checksums_are_sent_only_where_object_lock_demands_them(s3, data, object_lock):
    s3.fault = lambda each: each.method == "PUT" and has_checksum(each) != object_lock and (400, "InvalidRequest")
    async with target_of(s3) as target:
        await target.put("f", source_of(data), len(data), {})
        await target.create("g", b"x")

    assert {key: each.data for key, each in s3.objects.items()} == {"home/f": data, "home/g": b"x"}


async def test_create_never_overwrites_in_store_without_conditional_writes(s3):
    s3.fault = lambda request: "if-none-match" in request.headers and (501, "NotImplemented")
    async with opened(s3) as volume, target_of(s3) as target:
        await send(volume, {"/f": b"first"})
        with pytest.raises(FileExistsError):
            await target.create("f", b"second")

    assert contents_of(await restored(s3)) == {"/f": b"first"}


async def test_archived_object_can_be_neither_read_nor_copied(s3):
    s3.archived.add(s3.store("home/f", b"x"))
    async with target_of(s3) as target:
        with pytest.raises(Archived):
            await download(target, "f")
        with pytest.raises(KeyRefused):
            await target.copy("f", "g", 1)


async def test_sending_continues_after_everything_was_archived(s3):
    async with opened(s3) as volume:
        await send(volume, {"/changed": b"1", "/kept": b"2"})
        s3.archived = {each.etag for key, each in s3.objects.items() if not key.endswith("owner")}
        await send(volume, {"/changed": b"three", "/new": b"4"})
        s3.archived.clear()

        assert await restored(s3) == await tree_of(volume)


async def test_restore_names_an_archived_file_and_restores_the_others(s3):
    async with opened(s3) as volume:
        await send(volume, {f"/cold{number}": b"cold" for number in range(40)} | {"/warm": b"warm"})
    s3.archived.add(s3.objects["home/cold0"].etag)
    async with opened(s3) as new:
        report = await new.admin.restore()

        assert (report.missed, report.took_over) == (40, False)
        assert contents_of(await tree_of(new)) == {"/warm": b"warm"}


async def test_store_that_normalizes_keys_keeps_both_forms_of_a_name(s3):
    s3.normalize = partial(unicodedata.normalize, "NFC")
    async with opened(s3) as volume:
        await send(volume, {"/cafe\u0301": b"renamed", "/e\u0301": b"decomposed", "/\u00e9": b"composed"})
        await volume.rename("/cafe\u0301", "/caf\u00e9")
        await send(volume, {})

        assert await restored(s3) == await tree_of(volume)


@pytest.mark.parametrize("polls", [3, 1000], ids=["late", "never"])
async def test_object_is_replaced_only_after_its_copy_is_complete(s3, polls):
    s3.copy_polls = polls
    async with opened(s3) as volume:
        await send(volume, {"/edited": b"good", "/removed": b"gone", "/renamed": b"moved"})
        before = (await volume.list_offsite())[-1].time
        await volume.unlink("/removed")
        await volume.rename("/renamed", "/moved")
        await send(volume, {"/edited": b"damaged"})

        assert (await volume.check_offsite()).notes == []
        assert await restored(s3) == await tree_of(volume)
        assert (await volume.restore_offsite(as_of=before, to="/old")).is_whole
        assert await volume.read_bytes("/old/edited") == b"good"
    assert all(each.data for each in s3.objects.values())


async def test_clock_of_the_bucket_is_the_date_of_a_new_object(s3):
    s3.clock = lambda: 1_700_000_000
    async with target_of(s3) as target:
        assert await target.read_clock("clock") == 1_700_000_000 * 10**9


# --- errors that name their cause -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("NAME=key  # backup", "key"),
        ("export NAME='key'\t# it's the 'old' one", "key"),
        ("[default] ; profile\nname = key ; backup\n# NAME=old", "key"),
        ("NAME= # none", ""),
        ('NAME="a #b" # c', "a #b"),
        ("NAME=a#b;c", "a#b;c"),
    ],
)
def test_comment_in_credentials_file_is_no_part_of_a_value(text, value, tmp_path):
    (tmp_path / "keys").write_text(text)

    assert bucket.read_credentials(str(tmp_path / "keys"))["NAME"] == value


@pytest.mark.parametrize("reply", [(301, "PermanentRedirect"), (400, "AuthorizationHeaderMalformed")])
async def test_error_for_bucket_in_another_region_names_the_option(s3, reply):
    s3.fault = lambda request: reply
    async with opened(s3) as volume:
        (failure,) = (await volume.heal()).failed

    assert "option region" in failure.reason


@pytest.mark.parametrize("code", ["ConditionalRequestConflict", "OperationAborted"])
async def test_write_is_repeated_after_a_conflict(s3, code):
    conflict = refusing(1, 409, code)
    s3.fault = lambda request: request.method == "PUT" and conflict(request)
    async with opened(s3) as volume:
        await send(volume, {"/f": b"data"})

    assert s3.objects["home/f"].data == b"data"


@pytest.mark.parametrize("key", ["home/a//b", "home//", "home/a/../b"])
async def test_foreign_key_that_prevents_a_listing_is_named_and_allows_a_restore(s3, key):
    async with opened(s3) as volume:
        await send(volume, {"/f": b"old", "/removed": b"gone"})
        await volume.unlink("/removed")
        await send(volume, {"/f": b"new", "/empty": b""})
        tree, (first, *_) = await tree_of(volume), await volume.admin.restore_points("/f")
        s3.store(key, b"")

        (failure,) = (await volume.heal()).failed
        assert f'"{key}"' in failure.reason
        assert await restored(s3) == tree
        assert (await volume.admin.restore(as_of=first.time, to="/then")).notes == []
        assert [await volume.read_bytes(f"/then/{name}") for name in ("f", "removed")] == [b"old", b"gone"]

        del s3.objects[key]
        await send(volume, {})


@pytest.mark.parametrize("key", ["home/.volgraph//x", "home/.volgraph/meta/a//b"])
async def test_foreign_key_in_the_reserved_directory_is_named_by_a_restore(s3, key):
    async with opened(s3) as volume:
        await send(volume, {"/f": b"data"})
    s3.store(key, b"foreign")

    with pytest.raises(OSError, match=f'"{key}".*delete or rename it'):
        await restored(s3)
    del s3.objects[key]
    assert await restored(s3)


async def test_target_that_cannot_be_listed_is_not_taken_over(s3):
    async with opened(s3) as volume:
        await send(volume, {"/f": b"data"})
    s3.store("home/a//b", b"foreign")

    async with opened(s3) as volume:
        report = await volume.admin.restore()
        assert (await volume.read_bytes("/f"), report.took_over, report.missed) == (b"data", False, 1)

        del s3.objects["home/a//b"]
        assert (await volume.admin.restore()).took_over
