"""A brick at any fsspec URL, such as s3://bucket/prefix or file:///srv/brick."""

import attrs
import fsspec

from volgraph import option
from volgraph.graph.options import text
from volgraph.translators.base import PathStore


@attrs.define(eq=False)
class FsspecBrick(PathStore):
    type_name = "storage/fsspec"

    url: str = option(text, help="the directory that holds the files")

    async def start(self):
        self.fs, self.root = fsspec.url_to_fs(self.url.rstrip("/"))

    async def get(self, path):
        return await self.seams.blocking.run(self.fs.cat_file, f"{self.root}/{path}")

    async def put(self, path, data):
        await self.seams.blocking.run(self.fs.makedirs, f"{self.root}/{path}".rpartition("/")[0], True)
        await self.seams.blocking.run(self.fs.pipe_file, f"{self.root}/{path}", data)

    async def delete(self, path):
        await self.seams.blocking.run(self.fs.rm_file, f"{self.root}/{path}")

    async def list(self, directory):
        self.fs.invalidate_cache()
        found = await self.seams.blocking.run(self.fs.find, f"{self.root}/{directory}")
        return [path.removeprefix(f"{self.root}/") for path in found]
