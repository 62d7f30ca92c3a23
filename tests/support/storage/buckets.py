"""A `PathStore` on a dict, whose calls can fail, tear or hang."""

import math

import anyio
import attrs

from volgraph.translators.base import PathStore


class Unreachable(Exception):
    """Like the errors of most client libraries, this is no `OSError`."""


@attrs.define
class Bucket:
    """After `changes_left` puts and deletes, the next has the effect `last_change`, and all calls fail."""

    objects: dict = attrs.field(factory=dict)
    changes_left: float = math.inf
    last_change: str = "none"
    put_seconds: float = 0
    calls: list = attrs.field(factory=list)

    def begin(self, method, path):
        if self.changes_left < 0:
            raise Unreachable("no route")
        self.calls.append((method, path))

    def change(self, path, data):
        self.changes_left -= 1
        effect = "whole" if self.changes_left >= 0 else self.last_change
        if effect != "none" and data is None:
            self.objects.pop(path, None)
        elif effect != "none":
            self.objects[path] = data if effect == "whole" else data[: len(data) // 2]
        if self.changes_left < 0:
            raise Unreachable("connection reset")

    @property
    def files(self):
        """What ordinary tools see."""
        return {path: data for path, data in self.objects.items() if not path.startswith(".volgraph/")}


@attrs.define(eq=False)
class BucketBrick(PathStore):
    bucket: Bucket = attrs.field(factory=Bucket, kw_only=True, repr=False)

    async def get(self, path):
        self.bucket.begin("get", path)
        if path not in self.bucket.objects:
            raise FileNotFoundError(path)
        return self.bucket.objects[path]

    async def put(self, path, data):
        self.bucket.begin("put", path)
        path.encode()  # like S3, refuse names that are not UTF-8
        await anyio.sleep(self.bucket.put_seconds)
        self.bucket.change(path, data)

    async def delete(self, path):
        self.bucket.begin("delete", path)
        self.bucket.change(path, None)

    async def list(self, directory):
        self.bucket.begin("list", directory)
        return [path for path in self.bucket.objects if path.startswith(directory and f"{directory}/")]
