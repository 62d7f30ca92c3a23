"""The translator and its options."""

import errno
import json
import math
import os
import re
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from importlib.util import find_spec
from typing import Any, cast

import attrs

from volgraph.graph import (
    Assumption,
    Capability,
    ChangesWanted,
    ChildChanged,
    ChildDown,
    ChildUp,
    Event,
    Features,
    Graph,
    HoldsSecrets,
    ObjectsChanged,
    Placed,
    Placement,
    SecretFile,
    Translator,
    children_first,
    option,
)
from volgraph.graph import options as kinds
from volgraph.graph.admin import Diagnosable, Extractable, Following, LocalDisk, find_all
from volgraph.graph.extras import install_hint
from volgraph.graph.following import RestorePoint, RestoreProgress, RestoreReport, RestoreRequest
from volgraph.graph.linking.placement import misplaced_nodes, placement_of
from volgraph.graph.linking.render import options_set
from volgraph.graph.options import Converted
from volgraph.graph.status import Problem, Remedy, one_line, refusal
from volgraph.graph.translator import FopTable, implementation_of
from volgraph.graph.transparency import look_through
from volgraph.translators.base.block_transform import is_transform
from volgraph.translators.common.encryption import Secret, secret_file, secret_problems

from .bucket import PREFIX_BYTES_MAX, URL, BucketSettings, BucketTarget
from .cache import IndexCache, cache_directory
from .changes import Changes
from .extraction import DirectoryTarget, Extraction, OutputDirectory
from .follower import Follower, Settings
from .retrieval import restore_points
from .store import Store
from .target import Target
from .volume import VolumeTarget


def _url(value: str) -> str:
    """The messages do not quote the value, which may hold a key."""
    found = URL.fullmatch(value)
    if found is None:
        raise ValueError("write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX, without credentials")
    if len(found[3].encode(errors="replace")) > PREFIX_BYTES_MAX:
        raise ValueError(f"the prefix is longer than {PREFIX_BYTES_MAX} bytes")
    return value.rstrip("/")


def _endpoint(value: str) -> str:
    if not re.fullmatch(r"https?://[A-Za-z0-9._:\[\]-]+(/[A-Za-z0-9._/-]*)?", value):
        raise ValueError("write https://HOST or https://HOST:PORT, without credentials")
    return value.rstrip("/")


@attrs.define(eq=False)
class Follow(Translator, HoldsSecrets, Placed, Extractable):
    """Keep a one-way, asynchronous copy of the volume on another server or in a bucket. No caller waits for it.

        volume offsite
          type features/follow
          option url s3://bucket/prefix
          subvolumes mirror
        end-volume

    Put it above all clusters. The target is either `url`, which needs the extra `bucket`, or `target`, another volume
    of the spec. It must be empty at first, and then belongs to this volume. Files are stored whole under their own
    paths, unless they are encrypted. Reads never go to the target; only `volgraph restore` copies files back.

    Each file on the target is a version that really existed. There is no ordering between files, and a changed file is
    sent whole. Replaced and deleted files stay on the target for `keep`, and `restore --as-of` brings them back.

    Any process that keeps the volume open sends changes, such as `volgraph keep`, `mount` and `serve`. `volgraph heal`
    sends them once, and `volgraph status` shows the lag.
    """

    needs = frozenset((Capability.XATTRS,))

    target: Translator | None = option(kinds.volume, default=None, help="the volume that receives the copy")
    url: str | None = option(
        kinds.OptionType("url", _url),
        default=None,
        help="the bucket that receives the copy: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
    )
    endpoint: str | None = option(
        kinds.OptionType("url", _endpoint), default=None, help="the address of a service other than the cloud's own"
    )
    region: str | None = option(
        kinds.text,
        default=None,
        help="the region of an S3 bucket",
        no_effect=kinds.unless("url is an S3 bucket", lambda follow: (follow.url or "").startswith("s3:")),
    )
    credentials_file: Converted[str | None] = option(
        kinds.path,
        default=None,
        help="a file with lines such as AWS_ACCESS_KEY_ID=VALUE; by default these are read from the environment",
    )
    instance_credentials: bool = option(
        kinds.boolean, default=False, help="on: without credentials, ask the metadata service of this cloud machine"
    )
    key_file: Converted[str | None] = option(
        kinds.path, default=None, help="encrypt contents, names and attributes on the target with this key"
    )
    passphrase_file: Converted[str | None] = option(kinds.path, default=None, help="like `key-file`, with a passphrase")
    delay: Converted[float] = option(kinds.duration(0), default=5.0, help="the time from a change until it is sent")
    keep: Converted[float] = option(
        kinds.retention(0),
        default=7 * 86400.0,
        help="how long replaced and deleted files stay on the target, with a unit; 0: not at all",
    )
    max_lag: Converted[float] = option(
        kinds.duration(0), default=3600.0, help="the lag beyond which the volume is degraded"
    )
    scan_interval: Converted[float] = option(
        kinds.duration(1), default=3600.0, help="the interval between full scans, which find changes made out of band"
    )
    rate: Converted[int | None] = option(kinds.size(1), default=None, help="the limit on uploads, in bytes per second")
    exclude: Converted[tuple[str, ...]] = option(
        kinds.words(),
        default=("/.trashcan",),
        help="comma-separated globs of the paths that are not copied; one without a leading slash matches at any depth",
    )

    _changes: Changes = attrs.field(init=False, repr=False)
    _key: SecretFile[Secret] | None = attrs.field(init=False, default=None, repr=False)
    _credentials: SecretFile[dict[str, str]] | None = attrs.field(init=False, default=None, repr=False)
    _follower: Follower | None = attrs.field(init=False, default=None, repr=False)

    def __attrs_post_init__(self) -> None:
        self._changes = Changes(lambda: self.seams.clock)
        if self.key_file or self.passphrase_file:
            self._key = secret_file(self.key_file, self.passphrase_file)
        if self.url and self.credentials_file:
            self._credentials = SecretFile(self.credentials_file, self._bucket().credentials, rotates=True)

    def secret_files(self) -> Sequence[SecretFile[Any]]:
        return [each for each in (self._key, self._credentials) if each is not None]

    # --- validation ---------------------------------------------------------------------------------------------------

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        return [*self._target_problems(), *secret_problems(self.key_file, self.passphrase_file)]

    def warnings(self) -> Sequence[str]:
        found = [*(one_line(each.message, each.remedies) for each in self._misplaced_in_target())]
        is_encrypted = self.key_file or self.passphrase_file or (self.target and _encrypts_everything(self.target))
        if not is_encrypted and (cipher := next(filter(_encrypts, children_first(self.child)), None)):
            found.append(f"{cipher.name} does not encrypt the off-site copy: add option key-file, with an empty target")
        return found

    def _misplaced_in_target(self) -> list[Problem]:
        """The nodes of a target are not part of the graph, so this node reports for them."""
        return [attrs.evolve(each, node=self.name) for each in misplaced_nodes(self.target)] if self.target else []

    def placement(self) -> Placement:
        return Placement(assumes={Assumption.WHOLE_VOLUME, Assumption.WHOLE_FILES}, movable=True)

    def _target_problems(self) -> Iterator[tuple[str | None, str, str]]:
        if self.url and self.target:
            yield "url", "both url and target are given", "keep one; for two copies, use two features/follow volumes"
        elif self.url:
            if find_spec("obstore") is None:
                yield "url", "a bucket needs the package obstore", install_hint("obstore")
        elif self.target:
            for key in {"endpoint", "region", "credentials-file", "instance-credentials"} & options_set(self).keys():
                yield key, f"option '{key}' applies only to a bucket", "remove it"
            own, theirs = children_first(self), children_first(self.target)
            if shared := [node.name for node in theirs if node in own]:
                yield "target", f"'{shared[0]}' is part of the volume that is copied", "give the target its own brick"
            else:
                for disk in find_all(theirs, LocalDisk).values():
                    for node, other in find_all(own, LocalDisk).items():
                        if _is_nested(disk.directory, other.directory):
                            fact = f"the directories of the target and of '{node.name}' overlap"
                            yield "target", fact, "use another one"
        else:
            yield None, "features/follow needs a target", "add: option url s3://BUCKET/PREFIX, or: option target VOLUME"

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def wrap_fops(self, fops: FopTable) -> FopTable:
        return self._changes.hook(fops)

    def features(self, inherited: Features) -> Features:
        """A compound request would bypass the hook. All other fast paths use the fops that it wraps."""
        return inherited.without("compound")

    async def start(self) -> None:
        self._follower = Follower(self, self.open_target(), self._changes, self._settings())
        if not (self.graph.options.one_shot or self.graph.options.dry_run):
            self.tasks.start_daemon(self._follow(self._follower))

    async def _follow(self, follower: Follower) -> None:
        self.child.notify(ChangesWanted(self))  # those of other clients of the same servers
        await follower.run()

    async def stop(self) -> None:
        if self._follower is not None:
            follower, self._follower = self._follower, None
            follower.close()

    def open_target(self) -> Target:
        """Return the target. This does no I/O."""
        return self._target_for(self)

    def _target_for(self, owner: Translator) -> Target:
        """`owner` is a started node, whose graph runs the target's tasks."""
        if self.target is not None:
            return VolumeTarget(self.target, owner)
        return BucketTarget(self._bucket(), owner, self._credentials)

    def _bucket(self) -> BucketSettings:
        assert self.url is not None
        return BucketSettings(self.url, self.endpoint, self.region, self.credentials_file, self.instance_credentials)

    def _settings(self) -> Settings:
        nodes = [] if self.target is None else children_first(self.target)
        identity = json.dumps([self.url, self.endpoint, *map(options_set, nodes)])
        directory = cache_directory(self.seams)
        if self._key is None and any(map(_encrypts, (*nodes, *children_first(self.child)))):
            directory = None  # the cache would reveal the hashes of encrypted files
        return Settings(
            location=self.copy_location(),
            identity=identity,
            scope=json.dumps([self.exclude, self._key is not None]),
            secret=self._key,
            exclude=self.exclude,
            delay=self.delay,
            keep=self.keep,
            misplaced=self._misplaced_in_target(),
            max_lag=self.max_lag,
            scan_interval=self.scan_interval,
            rate=self.rate or math.inf,
            cache=IndexCache(directory, identity, self.seams.blocking) if directory else None,
        )

    def notify(self, event: Event) -> None:
        if isinstance(event, ObjectsChanged):
            self._changes.record(event.objects) if event.objects else self._changes.record_everything()
        elif isinstance(event, ChildUp | ChildDown | ChildChanged) and self._follower is not None:
            self._follower.state_changed()
        super().notify(event)

    def implementation[P](self, protocol: type[P]) -> P | None:
        if cast(type, protocol) in (Following, Diagnosable):
            return cast("P | None", self._follower)
        return super().implementation(protocol)

    # --- without the volume -------------------------------------------------------------------------------------------

    def copy_location(self) -> str:
        return self.target.name if self.target else self.url or ""

    async def extract(
        self, request: RestoreRequest, directory: str, bricks: Collection[str], progress: RestoreProgress
    ) -> RestoreReport:
        if above := _transform_above(self):
            fact = f"{above} is above {self.name}, so only the volume can read the off-site copy"
            remedy = Remedy("restore it on scratch bricks with --no-takeover, and copy the files out with volgraph cp")
            raise refusal(errno.EINVAL, fact, remedy)
        output = OutputDirectory(self.name, root=os.path.realpath(directory), bricks=set(map(os.path.realpath, bricks)))
        async with self._detached_store(output) as store:
            return await Extraction(output, store, request, progress).run()

    async def extraction_points(self, path: bytes) -> list[RestorePoint]:
        async with self._detached_store(Translator(self.name)) as store:
            return await restore_points(store, path)

    @asynccontextmanager
    async def _detached_store(self, owner: Translator) -> AsyncIterator[Store]:
        """Run `owner` as a graph of its own, in place of the volume."""
        disk = self.target and implementation_of(look_through(self.target), LocalDisk)
        async with Graph(owner, attrs.evolve(self.seams, blocking=self.seams.blocking.alone())):
            target = DirectoryTarget(disk.directory) if disk else self._target_for(owner)
            with closing(target), self._settings().temporary_store(target, owner.seams) as store:
                yield store


def _encrypts(node: Translator) -> bool:
    return Assumption.PLAINTEXT in placement_of(node).breaks


def _encrypts_everything(node: Translator) -> bool:
    return _encrypts(node) or (bool(node.below) and all(map(_encrypts_everything, node.below)))


def _transform_above(node: Translator) -> str:
    """Name a node above that alone can read what it stores, or return ""."""
    return next(
        filter(None, (each.name if is_transform(each) else _transform_above(each) for each in node.parents)), ""
    )


def _is_nested(one: str, other: str) -> bool:
    one, other = one.rstrip("/") + "/", other.rstrip("/") + "/"
    return one.startswith(other) or other.startswith(one)
