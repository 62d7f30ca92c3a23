"""Two clients of a served mirror, one of which is killed during an entry operation."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from stat import S_ISDIR

import anyio

import volgraph
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import Graph
from volgraph.graph.host import errorcode
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Memory, Server


async def try_step(vol, step):
    """Run a step. Return True on success, the errno's name for EIO, ENOTCONN and ESTALE, and otherwise False."""
    name, *paths = step.split()
    try:
        if name == "write_bytes":
            write = write_in_place if isinstance(vol, volgraph.Volume) else lambda _, *args: vol.write_bytes(*args)
            await write(vol, f"/{paths[0]}", b"new")
        else:
            await getattr(vol, name)(*[f"/{path}" for path in paths])
    except OSError as error:
        return errorcode[error.errno] if error.errno in (errno.EIO, errno.ENOTCONN, errno.ESTALE) else False
    return True


async def fill(vol, paths):
    for path in f"d/ e/ d/file d/folder/ {paths}".split():
        await (vol.mkdir(f"/{path}") if path.endswith("/") else vol.write_bytes(f"/{path}", path.encode()))


async def tree(vol, top=""):
    found = {}
    for path in [f"{top}/{name}" for name in await vol.listdir(top or "/")]:
        with suppress(FileNotFoundError):  # the first replica lists an entry that the majority lacks
            is_dir = S_ISDIR((await vol.stat(path)).st_mode)
            found |= {path: None, **await tree(vol, path)} if is_dir else {path: await vol.read_bytes(path)}
    return found


class PatchableClient(Client):
    """A client without slots, so that a test can patch the fops of one instance."""


@asynccontextmanager
async def two_clients(servers, eager=("auto", "auto")):
    network, bricks = testing.SimNetwork(1), [Memory(name) for name in servers]
    async with AsyncExitStack() as opened:
        for brick in bricks:
            server = Server("server", [brick], listen_port=1, auth={brick.name: "*"})
            await opened.enter_async_context(Graph(server, testing.simulated(1, brick.name, network)))
        volumes = []
        for host, lock in zip(("dying", "living"), eager, strict=True):
            children = [PatchableClient(f"to-{n}", remote_host=n, remote_port=1, remote_subvolume=n) for n in servers]
            mirror = blame_mirror("mirror", children, self_heal_daemon=False, eager_entry_lock=lock)
            opening = volgraph.open(mirror, seams=testing.simulated(1, host, network), wait=100)
            volumes.append(await opened.enter_async_context(opening))
        yield network, bricks, *volumes


async def take_offline(network, servers):
    for name in servers:
        network.refuse(name)
        for client in ("dying", "living"):
            network.cut(client, name)
        await anyio.sleep(1)
