"""`volgraph keygen`, and the cipher at the command line, behind a server and without its extra."""

import os
import random
import subprocess
import sys

import anyio
import pytest

import volgraph
from tests.support.commands import command
from tests.support.rules import blame_mirror
from volgraph.translators import Cipher, Client, Memory, Server
from volgraph.translators.base import Files
from volgraph.translators.common.encryption import read_secret

SPEC = """\
volume brick
  type storage/posix
  option directory brick
end-volume
volume cipher
  type features/cipher
  option key-file key
  subvolumes brick
end-volume
"""


@pytest.fixture
def key(tmp_path):
    assert command("keygen", "key", cwd=tmp_path).returncode == 0
    (tmp_path / "brick").mkdir()
    (tmp_path / "c.vol").write_text(SPEC)
    return tmp_path / "key"


def test_keygen_writes_a_new_private_key(key, tmp_path):
    command("keygen", "second", cwd=tmp_path)

    assert key.stat().st_mode & 0o777 == 0o600
    assert read_secret(str(key), None) != read_secret(str(tmp_path / "second"), None)


@pytest.mark.parametrize("name", ["key", "dangling", "brick", "missing/key"])
def test_keygen_overwrites_nothing(key, tmp_path, name):
    (tmp_path / "dangling").symlink_to("target")
    before = key.read_bytes(), sorted(os.listdir(tmp_path))
    done = command("keygen", name, cwd=tmp_path)

    assert done.returncode == 1
    assert name in done.stderr
    assert (key.read_bytes(), sorted(os.listdir(tmp_path))) == before


@pytest.mark.parametrize("words", [("ls", "c.vol:/"), ("scrub", "c.vol"), ("status", "c.vol")])
def test_wrong_key_error_names_the_key_file(key, tmp_path, words):
    assert command("mkdir", "c.vol:/d", cwd=tmp_path).returncode == 0
    key.write_text("22" * 32)
    done = command(*words, cwd=tmp_path)

    assert done.returncode != 0
    assert "wrong key" in done.stdout + done.stderr
    assert f"\nhint: {key}" in done.stdout + done.stderr


def test_without_cryptography_only_a_spec_with_a_cipher_fails(key, tmp_path):
    program = """if True:
        import sys
        sys.modules["cryptography"] = None
        from volgraph.cli.main import main
        from volgraph.translators import Cipher
        assert main(["explain"]) == main(["explain", "features/cipher"]) == 0
        assert main(["check", "c.vol"]) != 0
    """
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)

    assert done.returncode == 0, done.stderr
    assert "c.vol:7:" in done.stdout + done.stderr
    assert "-m pip install cryptography" in done.stdout + done.stderr


@pytest.mark.anyio
@pytest.mark.parametrize("side", ["client", "server"])
async def test_concurrent_appends_through_cipher_and_server_lose_nothing(key, side):
    def encrypted(child, where):
        return Cipher("cipher", [child], key_file=str(key)) if side == where else child

    async def append(vol, line):
        async with vol.open("/log", "ab") as file:
            for _ in range(20):
                await file.write(line)

    brick, large = Memory("brick"), random.Random(0).randbytes(3 << 20)
    export = encrypted(brick, "server")
    server = Server("server", [export], bind_address="127.0.0.1", listen_port=0, auth={export.name: "127.0.0.1"})

    def client():
        far = Client("far", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=export.name)
        return volgraph.open(encrypted(far, "client"), wait=60)

    async with volgraph.open(server), client() as one, client() as two:
        await one.write_bytes("/log", b"")
        await one.write_bytes("/large", large)
        async with anyio.create_task_group() as group:
            group.start_soon(append, one, b"first client\n")
            group.start_soon(append, two, b"second client\n")

        assert sorted((await two.read_bytes("/log")).splitlines()) == [b"first client"] * 20 + [b"second client"] * 20
        assert await two.read_bytes("/large") == large
        assert b"client" not in await Files(brick).read_bytes("/log")


@pytest.mark.anyio
@pytest.mark.parametrize("side", ["client", "server"])
async def test_scrub_repairs_truncated_encrypted_remote_replica(key, side):
    def encrypted(child, where):
        return Cipher("cipher", [child], key_file=str(key)) if side == where else child

    brick, data = Memory("brick"), random.Random(0).randbytes(10000)
    export = encrypted(brick, "server")
    server = Server("server", [export], bind_address="127.0.0.1", listen_port=0, auth={export.name: "127.0.0.1"})
    async with volgraph.open(server):
        far = Client("far", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=export.name)
        replica = encrypted(far, "client")
        async with volgraph.open(blame_mirror("mirror", [Memory("near"), replica]), wait=60) as vol:
            await vol.write_bytes("/f", data)
            await vol.fsync("/f")
            await Files(brick).truncate("/f", 5000)

            assert (await vol.heal(verify=True)).clean
            assert await Files(replica).read_bytes("/f") == data
