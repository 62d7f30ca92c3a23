"""A mirror with an off-site copy, on virtual time. Its target can fail any request."""

import errno
import posixpath
import stat
from collections import Counter
from contextlib import asynccontextmanager

import anyio
import attrs

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.graph import fail, host
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Follow, Memory
from volgraph.translators.features.follow.target import Target
from volgraph.translators.storage.memory import MemoryStore

NEVER = 10**9
"""A `delay` with which only `heal` runs rounds."""


class Link:
    """Counts the requests to a target. From the one numbered `cut_at` on, all fail; that one may still take effect."""

    def __init__(self):
        self.requests = Counter()
        self.restore()

    def restore(self):
        self.cut_at, self.with_effect, self.seconds = None, False, 0.0
        self.requests.clear()

    def cut(self, at=1, with_effect=False):
        self.requests.clear()
        self.cut_at, self.with_effect = at, with_effect

    async def send(self, kind, request):
        self.requests[kind] += 1
        number = self.requests.total()
        await anyio.sleep(self.seconds)
        if self.cut_at is None or number < self.cut_at:
            return await request()
        if number == self.cut_at and self.with_effect:
            await request()
        raise fail(errno.ENOTCONN)


class FakeBucket(Target):
    """A bucket in a dict. Like S3, it has no directories, and its etags depend on the contents alone."""

    concurrency = 4

    def __init__(self, link):
        self.link, self.objects = link, {}
        self.clock = None

    async def read_clock(self, key):
        async def request():
            return self.clock.time_ns()

        return self.clock and await self.link.send("clock", request)

    def files(self):
        return {key: data for key, (data, _) in self.objects.items()}

    def write(self, key, data):
        self.objects[key] = data, self.objects.get(key, (b"", {}))[1]

    def _etag(self, key):
        return f"{hash(self.objects[key][0]):x}"

    async def _stored(self, kind, key, make):
        async def request():
            self.objects[key] = make()
            return self._etag(key)

        return await self.link.send(kind, request)

    async def list(self, prefix, visit):
        async def request():
            return [(key, self._etag(key)) for key in sorted(self.objects) if key.startswith(prefix)]

        for each in await self.link.send("list", request):
            visit(*each)

    async def get(self, key, sink):
        async def request():
            if key not in self.objects:
                raise fail(errno.ENOENT, key)
            return self.objects[key]

        data, metadata = await self.link.send("get", request)
        if sink is not None:
            await sink(data)
        return metadata

    async def put(self, key, source, size, metadata):
        pieces = []
        while piece := await source():
            pieces.append(piece)
            await anyio.sleep(self.link.seconds)
        return await self._stored("put", key, lambda: (b"".join(pieces), metadata))

    async def create(self, key, data):
        def make():
            if key in self.objects:
                raise fail(errno.EEXIST, key)
            return data, {}

        return await self._stored("create", key, make)

    async def copy(self, old, new, size):
        return await self._stored("copy", new, lambda: self.objects[old])

    async def delete(self, keys):
        async def request():
            for key in keys:
                self.objects.pop(key, None)

        await self.link.send("delete", request)


@attrs.define(eq=False)
class FollowToFake(Follow):
    bucket: FakeBucket = attrs.field(kw_only=True)

    def problems(self):
        return ()

    def open_target(self):
        return self.bucket


@attrs.define(eq=False)
class Linked(Translator):
    """Sends every fop over a `Link`."""

    link_to_child: Link = attrs.field(kw_only=True)

    def relay(self, fop, *args, **keywords):
        name = fop.__name__
        return self.link_to_child.send(name, lambda: getattr(self.child, name)(*args, **keywords))


class Site:
    """A target that outlives the volumes that use it. `kind` is bucket or volume."""

    def __init__(self, kind="bucket", **options):
        self.kind, self.options, self.link = kind, options, Link()
        self.bucket, self.target_store, self.disks = FakeBucket(self.link), MemoryStore(), new_disks()
        self._opened = 0

    def follow(self, child, **options):
        options = {"delay": NEVER, **self.options, **options}
        if self.kind == "bucket":
            return FollowToFake("offsite", [child], url="s3://bucket", bucket=self.bucket, **options)
        target = Linked("link", [Memory("far", store=self.target_store)], link_to_child=self.link)
        return Follow("offsite", [child], target=target, **options)

    def open_over(self, child, **options):
        self._opened += 1
        return volgraph.open(self.follow(child, **options), seams=simulated(self._opened))

    def open(self, disks=None, **options):
        """Open a mirror over these disks, by default the site's own. It heals only on request."""
        bricks = [Memory(name, store=store) for name, store in zip("ab", disks or self.disks, strict=True)]
        return self.open_over(blame_mirror("mirror", bricks, self_heal_daemon=False), **options)

    async def objects(self):
        """Return the contents of every object on the target, by key."""
        if self.kind == "bucket":
            return self.bucket.files()
        async with self.target_volume() as volume:
            return {path[1:]: each["data"] for path, each in (await tree_of(volume)).items() if "data" in each}

    @asynccontextmanager
    async def target_volume(self):
        async with volgraph.open(
            Memory("far", store=self.target_store), seams=simulated(0, f"far{self._opened}")
        ) as volume:
            yield volume

    async def files(self):
        """Like `objects`, without the owner record, the index and the old versions of unencrypted files."""
        omitted = (".volgraph/meta/", ".volgraph/old/")
        return {key: data for key, data in (await self.objects()).items() if not key.startswith(omitted)}

    async def restored(self, **options):
        """Restore into a new volume, which does not take the target over. Return its tree and the report."""
        async with self.open_over(Memory("new")) as volume:
            report = await volume.admin.restore(take_over=False, **options)
            return await tree_of(volume), report


def new_disks():
    return MemoryStore(), MemoryStore()


async def tree_of(volume):
    """Describe every object of a volume by path. `links` has the paths that share its inode."""
    found, inodes, todo = {}, {}, ["/"]
    while todo:
        path = todo.pop()
        st = await volume.lstat(path)
        names = [name for name in await volume.listxattr(path, follow_symlinks=False) if name.startswith("user.")]
        found[path] = about = {"mode": st.st_mode, "owner": (st.st_uid, st.st_gid), "mtime": st.st_mtime_ns // 10**6}
        about["xattrs"] = {name: await volume.getxattr(path, name, follow_symlinks=False) for name in names}
        about["links"] = inodes.setdefault(st.st_ino, set())
        about["links"].add(path)
        if stat.S_ISDIR(st.st_mode):
            todo += [posixpath.join(path, name) for name in await volume.listdir(path)]
        elif stat.S_ISREG(st.st_mode):
            about["data"] = await volume.read_bytes(path)
        elif stat.S_ISLNK(st.st_mode):
            about["target"] = await volume.readlink(path)
    return found


def contents_of(tree):
    return {path: about["data"] for path, about in tree.items() if "data" in about}


ODD_NAMES = ("a b+c%41#?&", "ä€😀", "new\nline", "back\\slash", "dot.", "bad\udcff", "x" * 255)


async def populate(volume):
    """Create one object of every kind."""
    await volume.makedirs("/docs/deep/er")
    await volume.mkdir("/empty", 0o750)
    await volume.mkdir("/.volgraph")
    await volume.write_bytes("/.volgraph/owner", b"a user's file")
    await volume.write_bytes("/docs/letter.txt", b"Dear reader")
    await volume.write_bytes("/docs/nothing", b"")
    await volume.write_bytes("/docs/deep/large", bytes(range(256)) * 5000 + bytes(1 << 20))
    for name in ODD_NAMES:
        await volume.write_bytes(f"/docs/{name}", host.fsencode(name))
    await volume.link("/docs/letter.txt", "/link")
    await volume.symlink("docs/letter.txt", "/symlink")
    await volume.mknod("/fifo", stat.S_IFIFO | 0o640)
    await volume.setxattr("/link", "user.color", b"\0blue")
    await volume.setxattr("/docs", "user.empty", b"")
    if host.geteuid() == 0:
        await volume.chown("/link", 1234, 5678)
        await volume.chown("/symlink", 4321, 8765, follow_symlinks=False)
    await volume.chmod("/link", 0o4751)
    await volume.utime("/link", ns=(10**18, 10**18))
    await volume.utime("/docs/nothing", ns=(0, -(10**17)))
