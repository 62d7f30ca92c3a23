"""A reload reads the new spec's secrets first, and keeps the old ones for its rollback."""

import errno
import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.protocol.authority import Authority
from tests.support.reloading import publish, service
from tests.support.small_s3 import SmallS3
from volgraph.daemon.reloads import Reloader
from volgraph.graph import Translator, fail
from volgraph.graph.linking import secret_files
from volgraph.opening import graph_of
from volgraph.sharing.fingerprint import described
from volgraph.testing.runtime.network import Inline
from volgraph.translators.common.encryption import new_key_file

pytestmark = pytest.mark.anyio


class FailsToStart(Translator):
    async def start(self):
        raise fail(errno.EDOM)


def volume(name, kind, child="", **options):
    lines = [f"option {key.replace('_', '-')} {value}" for key, value in options.items()]
    return "\n".join([f"volume {name}", f"type {kind}", *lines, child and f"subvolumes {child}", "end-volume\n"])


def tls(options):
    return {f"transport.socket.ssl-{key}": value for key, value in options.items()}


@pytest.fixture(params=["cipher", "off-site key", "cipher as target", "credentials", "tls"])
async def stack(request, tmp_path):
    """A spec whose top is `top`, and the file of its secret."""
    for name in ("near", "far"):
        (tmp_path / name).mkdir()
    near, far = (volume(name, "storage/posix", directory=tmp_path / name) for name in ("near", "far"))
    key = tmp_path / "key"
    key.write_bytes(new_key_file())
    async with AsyncExitStack() as servers:
        match request.param:
            case "cipher":
                yield near + volume("top", "features/cipher", "near", key_file=key), key
            case "off-site key":
                yield near + far + volume("top", "features/follow", "near", target="far", key_file=key), key
            case "cipher as target":
                vault = volume("vault", "features/cipher", "far", key_file=key)
                yield near + far + vault + volume("top", "features/follow", "near", target="vault"), key
            case "credentials":
                pytest.importorskip("obstore")
                options = servers.enter_context(SmallS3(tmp_path)).options("home")
                yield near + volume("top", "features/follow", "near", **options), Path(options["credentials_file"])
            case "tls":
                authority = Authority(tmp_path)
                authority.issue("server", "IP:127.0.0.1")
                authority.issue("client")
                options = {"listen_port": 0, "auth.addr.far.allow": "127.0.0.1", **tls(authority.options("server"))}
                server = await servers.enter_async_context(
                    volgraph.open(far + volume("server", "protocol/server", "far", **options))
                )
                where = {"remote_host": "127.0.0.1", "remote_port": server.graph.top.port, "remote_subvolume": "far"}
                own = authority.options("client")
                yield volume("top", "protocol/client", **where, **tls(own)), Path(own["private-key"])


async def assert_works(vol, path):
    await vol.write_bytes(path, b"data")
    assert (await vol.heal()).clean
    assert await vol.read_bytes(path) == b"data"


async def assert_refused(vol, text, code):
    with pytest.raises(OSError) as caught:
        await vol.reconfigure(text)
    assert caught.value.errno == code


async def test_missing_secret_refuses_reload_and_rollback_reuses_old_one(stack):
    text, secret = stack
    async with volgraph.open(text, types={"test/broken": FailsToStart}, reloadable=True) as vol:
        await assert_works(vol, "/before")
        top, moved = vol.graph.top, secret.rename(secret.with_name("moved"))

        await assert_refused(vol, text + volume("locks", "features/locks", "top"), errno.ENOENT)
        assert vol.graph.top is top

        for attempt in range(2):
            broken = text.replace(str(secret), str(moved)) + volume("broken", "test/broken", "top")
            await assert_refused(vol, broken, errno.EDOM)
            await assert_works(vol, f"/after-{attempt}")


async def test_reload_follows_secret_into_switched_directory_and_keeps_nodes(stack, tmp_path):
    text, secret = stack
    link, spec = tmp_path / "current", {"data.vol": text.replace(str(secret), "secret").encode()}
    publish(link, files := {**spec, "secret": secret.read_bytes()})
    async with volgraph.open(link / "data.vol", reloadable=True) as vol:
        await assert_works(vol, "/before")
        top = vol.graph.top
        publish(link, spec)
        await assert_refused(vol, None, errno.ENOENT)
        if secret.name == "key":
            publish(link, {**spec, "secret": new_key_file()})
            await assert_refused(vol, None, errno.EINVAL)

        publish(link, files)
        await vol.reconfigure()
        await vol.reconfigure()  # rereads the files that the running nodes name
        assert vol.graph.top is top
        assert described(top) == described(graph_of(link / "data.vol").top)  # so a new process can attach
        await assert_works(vol, "/after")


async def test_brick_in_switched_directory_counts_as_another_brick(tmp_path):
    for version in "12":
        (tmp_path / version / "brick").mkdir(parents=True)
        (tmp_path / version / "data.vol").write_text(volume("top", "storage/posix", directory="brick"))
    (link := tmp_path / "current").symlink_to("1")
    async with volgraph.open(link / "data.vol", reloadable=True) as vol:
        await vol.write_bytes("/f", b"data")
        link.unlink()
        link.symlink_to("2")
        await assert_refused(vol, None, errno.EINVAL)
        assert await vol.read_bytes("/f") == b"data"


async def test_vanished_credentials_stay_in_use_with_one_warning(tmp_path, caplog):
    (path := tmp_path / "login").write_text("old")
    secret = secret_files.SecretFile(str(path), path.read_text, rotates=True)
    await secret.get(Inline())
    path.unlink()
    assert [await secret.refresh(Inline()) for _ in range(2)] == ["old", "old"]
    assert caplog.text.count(str(path)) == 1


async def test_secret_whose_read_hangs_does_not_block_the_event_loop(stack, tmp_path, monkeypatch):
    text, secret = stack
    os.mkfifo(fifo := tmp_path / "fifo")
    monkeypatch.setattr(secret_files, "SECRET_SECONDS", 0.05)
    async with volgraph.open(text, reloadable=True) as vol:
        await assert_refused(vol, text.replace(str(secret), str(fifo)), errno.ETIMEDOUT)
        await assert_works(vol, "/file")
    os.close(os.open(fifo, os.O_RDWR))  # let the thread exit


async def test_reload_warns_of_a_world_readable_secret(stack, caplog):
    text, secret = stack
    secret.chmod(0o644)
    async with volgraph.open(text, reloadable=True) as vol:
        await vol.reconfigure(text + volume("locks", "features/locks", "top"))
    assert f"chmod o-rwx {secret}" in caplog.text


async def test_reload_of_unchanged_spec_refuses_missing_or_other_secret(stack):
    text, secret = stack
    async with volgraph.open(text, reloadable=True) as vol:
        await assert_works(vol, "/before")
        moved = secret.rename(secret.with_name("moved"))
        await assert_refused(vol, text, errno.ENOENT)
        secret.write_bytes(b'{"cut": "sho' if secret.name == "credentials" else new_key_file())
        await assert_refused(vol, text, errno.EINVAL)
        await assert_works(vol, "/refused")
        moved.rename(secret)
        await vol.reconfigure(text)
        await assert_works(vol, "/after")


@pytest.mark.parametrize("stack", ["off-site key"], indirect=True)
async def test_reload_of_edited_spec_warns_of_other_key(stack, caplog):
    text, secret = stack
    secret.chmod(0o600)
    async with volgraph.open(text, reloadable=True) as vol:
        await assert_works(vol, "/before")
        secret.write_bytes(new_key_file())
        await vol.reconfigure(text + volume("locks", "features/locks", "top"))
        assert str(secret) in caplog.text


@pytest.mark.parametrize("stack", ["cipher"], indirect=True)
async def test_attached_client_makes_owner_reread_secrets(stack, tmp_path):
    text, secret = stack
    (spec := tmp_path / "vault.vol").write_text(text)
    with service("keep", spec, cwd=tmp_path):
        async with volgraph.open(spec, reloadable=True) as vol:
            assert f"reread {secret}" in (await Reloader(vol.graph, "keep").reload())["lines"]
            secret.write_bytes(new_key_file())
            await assert_refused(vol, spec, errno.EINVAL)
            await assert_works(vol, "/file")
