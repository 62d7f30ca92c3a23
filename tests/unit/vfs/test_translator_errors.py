"""What the caller sees when a translator raises an OSError without an errno."""

import errno
import io

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.translators import Afr, Client, Memory, Server


class RaisingCreate(Translator):
    """Raises `error` from create."""

    error: Exception

    async def create(self, *args):
        raise self.error


class Quota(PermissionError):
    pass


class Hiding(Translator):
    async def lookup(self, call, loc):
        if loc.name == b"hidden":
            raise FileNotFoundError("not for you")
        return await self.child.lookup(call, loc)


def refusing(error, name="policy"):
    policy = RaisingCreate(name, [Memory(f"{name}-disk")])
    policy.error = error
    return policy


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (PermissionError("use /scratch"), errno.EACCES, "use /scratch"),
        (Quota("use /scratch"), errno.EACCES, "use /scratch"),
        (FileNotFoundError("no such project"), errno.ENOENT, "no such project"),
        (OSError("the tape is full"), errno.EIO, "the tape is full"),
        (io.UnsupportedOperation("no new files"), errno.EOPNOTSUPP, "no new files"),
        (TimeoutError(), errno.ETIMEDOUT, "Connection timed out"),
        (PermissionError(errno.EPERM, "as it was"), errno.EPERM, "as it was"),
    ],
)
@pytest.mark.parametrize(
    "over",
    [
        lambda make: make("a"),
        lambda make: blame_mirror("mirror", map(make, "ab")),
        lambda make: Afr.recommended("mirror", map(make, "abc")),
    ],
)
def test_error_without_errno_gets_errno_of_its_class(error, code, message, over):
    with volgraph.open_sync(over(lambda name: refusing(error, name))) as volume, pytest.raises(type(error)) as caught:
        volume.write_bytes("/x", b"1")

    assert (caught.value.errno, str(caught.value)) == (code, f"[Errno {code}] {message}: '/x'")


def test_file_not_found_without_errno_counts_as_missing():
    with volgraph.open_sync(Hiding("policy", [Memory("disk")])) as volume:
        assert not volume.exists("/hidden")
        volume.write_bytes("/hidden", b"made all the same")


def test_inferred_errno_reaches_remote_client():
    policy = refusing(PermissionError("use /scratch"))
    server = Server("server", [policy], listen_port=0, bind_address="127.0.0.1", auth={"policy": "*"})
    with volgraph.open_sync(server):
        client = Client("far", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="policy")
        with volgraph.open_sync(client) as volume, pytest.raises(PermissionError) as caught:
            volume.write_bytes("/x", b"1")

    assert caught.value.errno == errno.EACCES
