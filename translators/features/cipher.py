"""features/cipher: authenticated encryption of file contents.

`BlockTransform` does the file I/O and `common.encryption` defines the format. This module manages the key record, which
identifies the key that a child was encrypted with, and keeps the node offline unless that is the spec's key.
"""

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, ClassVar

import anyio
import attrs

from volgraph.graph import (
    FOPS,
    ROOT_GFID,
    ROOT_LOC,
    Assumption,
    Call,
    ChildDown,
    ChildUp,
    Event,
    Features,
    Flock,
    FopKind,
    Gfid,
    HoldsSecrets,
    Loc,
    LockCommand,
    LockType,
    ParentDown,
    ParentUp,
    Placed,
    Placement,
    ReadyReply,
    SecretFile,
    State,
    Xattrs,
    children_first,
    fail,
    host,
    option,
)
from volgraph.graph.admin import Diagnosable, Healable
from volgraph.graph.healing import HealItem, HealReport, HealRequest
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.options import Converted, path
from volgraph.graph.status import Code, Impact, Problem, Remedy, refusal
from volgraph.translators.base import BlockTransform, Files
from volgraph.translators.common import encryption
from volgraph.translators.common.encryption import FileKey, Key, Secret

log = get_logger("cipher")

type Fop = Callable[..., Awaitable[Any]]

RECORD_NAME = b".volgraph-cipher"
RECORD_PATH = "/" + RECORD_NAME.decode()
RECORD_XATTR = "trusted.volgraph-cipher"
"""A second copy of the key record, on the root. A backup may keep only the file, and a unify stores the file on one
disk but the xattr on all."""
RECORD_BYTES_MAX = 4096
LOCK_DOMAIN = "volgraph.cipher"

NEEDS_KEY = frozenset(("create", "mknod", "mkdir", "symlink", "open", "readv", "rchecksum")).union(
    name for name, kind in FOPS.items() if kind is FopKind.DATA and name != "fsync"
)
"""The first of these fops stores the key record. Until then an empty child stays empty: it may be a mount point."""
REFUSALS = frozenset((host.EKEYREJECTED, host.ENOKEY))
"""The errors of a key check that retrying does not help."""
RETRY_SECONDS = 5.0
LOCAL_START_SECONDS, REMOTE_START_SECONDS = 30.0, 3.0
"""How long `start` waits for the child to report. The key of a later child is checked in the background."""
FILE_KEYS_MAX = 1024


@attrs.define(eq=False)
class Cipher(BlockTransform, Diagnosable, Healable, HoldsSecrets, Placed):
    """Encrypt and authenticate file contents with AES-256-GCM. Names, sizes and attributes are not encrypted.

        volume encrypted
          type features/cipher
          option key-file /etc/volgraph/volume.key
          subvolumes brick
        end-volume

    It needs the `cipher` extra, and `volgraph keygen FILE` creates the key. The child must be empty at
    first. The node works above a mirror and as one of its replicas. A wrong key stops the start, or keeps the node
    offline if the child comes online later. Reading damaged data fails with EBADMSG. The format has had no
    cryptographic review.
    """

    key_file: Converted[str | None] = option(
        path, default=None, help="a file with the key, as written by volgraph keygen"
    )
    passphrase_file: Converted[str | None] = option(
        path, default=None, help="instead of key-file: a file with a passphrase"
    )

    block_size: ClassVar[int] = encryption.BLOCK_BYTES
    overhead: ClassVar[int] = encryption.OVERHEAD_BYTES
    header_size: ClassVar[int] = encryption.HEADER_BYTES
    authenticated: ClassVar[bool] = True
    is_mirror: ClassVar[bool] = False

    _secret: SecretFile[Secret] = attrs.field(init=False, repr=False)
    _store: _KeyStore = attrs.field(init=False, repr=False)
    _file_key: Callable[[bytes], FileKey] = attrs.field(init=False, repr=False)
    _child_woken: bool = attrs.field(init=False, default=False, repr=False)
    """`start` has sent `ParentUp` to the child."""
    _parents_ready: bool = attrs.field(init=False, default=False, repr=False)
    _connection: int = attrs.field(init=False, default=0, repr=False)
    """Counts the times that the child went down. It may come back with another disk."""
    _checked: int | None = attrs.field(init=False, default=None, repr=False)
    """The connection on which the key was last accepted."""
    _is_checking: bool = attrs.field(init=False, default=False, repr=False)
    """The child has come up, and the first check of its key has not ended."""
    _refusal: OSError | None = attrs.field(init=False, default=None, repr=False)

    @_secret.default
    def _unread_secret(self) -> SecretFile[Secret]:
        return encryption.secret_file(self.key_file, self.passphrase_file)

    def secret_files(self) -> Sequence[SecretFile[Any]]:
        return [self._secret]

    def placement(self) -> Placement:
        return Placement(breaks={Assumption.PLAINTEXT}, reserves={RECORD_PATH, RECORD_XATTR})

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        if not self.key_file and not self.passphrase_file:
            return [(None, "option key-file or passphrase-file is required", "create a key with: volgraph keygen FILE")]
        return encryption.secret_problems(self.key_file, self.passphrase_file)

    # --- contents -----------------------------------------------------------------------------------------------------

    def new_header(self) -> bytes:
        return self._key.new_header()

    def encode(self, header: bytes, index: int, data: bytes) -> bytes:
        return self._file_key(header).seal(index, data)

    def decode(self, header: bytes, index: int, stored: bytes) -> bytes:
        return self._file_key(header).unseal(index, stored)

    def encode_checksum(self, checksum: bytes, salt: bytes) -> bytes:
        return self._key.checksum_cipher(salt).encryptor().update(checksum)

    def decode_checksum(self, stored: bytes, salt: bytes) -> bytes:
        return self._key.checksum_cipher(salt).decryptor().update(stored)

    @property
    def _key(self) -> Key:
        if self._store.key is None:
            raise fail(errno.ENOTCONN, self.name)
        return self._store.key

    # --- checking the key whenever the child comes up -----------------------------------------------------------------

    async def start(self) -> None:
        """Read the secret, and check it against the child before any node above starts."""
        self._store = _KeyStore(self, await self._secret.get(self.seams.blocking))
        self._file_key = lru_cache(FILE_KEYS_MAX)(lambda header: self._key.file_key(header))
        below = children_first(self.child)
        if any(parent is not self and parent not in below for node in below for parent in node.parents):
            return  # the other parents have not started, so the child cannot come up yet
        self._child_woken = True
        self.child.notify(ParentUp(self))
        if self.child.state is State.UNKNOWN:
            with anyio.move_on_after(REMOTE_START_SECONDS if any(n.remote for n in below) else LOCAL_START_SECONDS):
                while self.child.state is State.UNKNOWN:
                    await self.graph.next_change()
        if self.child.state is State.UP and (error := await self._check_key()) and error.errno in REFUSALS:
            self.child.notify(ParentDown(self))
            raise refusal(error.errno or errno.EIO, f"{self.name}: {error.strerror}", self._remedy(error))

    async def _check_key(self) -> OSError | None:
        connection = self._connection
        try:
            await self._store.load()
        except OSError as error:
            return error
        self._checked = connection
        return None

    @property
    def settled(self) -> bool:
        return not self._is_checking

    def notify(self, event: Event) -> None:
        if isinstance(event, ChildDown):
            self._connection += 1
            self._is_checking, self._refusal = False, None
        if isinstance(event, ParentUp):
            if not self._child_woken:
                super().notify(event)
            self._parents_ready = True
            self._follow_child()
        elif event.rises and not self._parents_ready:
            pass
        elif isinstance(event, ChildUp):
            self._follow_child()
        else:
            super().notify(event)

    def _follow_child(self) -> None:
        """Report the child's state, but come up only with the right key."""
        if self.child.state is State.DOWN:
            self.rise(ChildDown(self, self.child.down_reason))
        elif self.child.state is State.UP and self._checked == self._connection:
            self.rise(ChildUp(self))
        elif self.child.state is State.UP:
            self._is_checking = True
            self.tasks.start_daemon(self._come_up(self._connection))

    async def _come_up(self, connection: int) -> None:
        while connection == self._connection:
            error = await self._check_key()
            if connection != self._connection:
                return
            self._is_checking = False
            if error is None:
                self.rise(ChildUp(self))
                return
            self._go_down(error)
            if error.errno in REFUSALS:
                return
            await self.seams.clock.sleep(RETRY_SECONDS)

    def _go_down(self, error: OSError) -> None:
        self._checked = None
        self._refusal = error if error.errno in REFUSALS else None
        reason = str(error.strerror) if self._refusal else f"cannot read the key record: {error.strerror}"
        if (self.state, self.down_reason) != (State.DOWN, reason):
            self.rise(ChildDown(self, reason))

    def diagnose(self) -> Sequence[Problem]:
        if self._refusal is None:
            return ()
        return [
            Problem(Code.MISCONFIGURED, self.name, self.down_reason, (self._remedy(self._refusal),), Impact.OFFLINE)
        ]

    def _remedy(self, error: OSError) -> Remedy:
        if error.errno == host.ENOKEY:
            return Remedy(f"encrypt into an empty directory, or restore {RECORD_PATH} if it was lost")
        given = self.key_file or self.passphrase_file
        return Remedy(f"{given} does not open {self.child.name}: name the right file in the spec, and restart")

    # --- healing the key record, which a mirror above cannot see ------------------------------------------------------

    async def pending(self) -> HealReport:
        return HealReport()

    async def heal(self, request: HealRequest) -> HealReport:
        item = HealItem(ROOT_GFID, reason=f"{self.name} has rewritten its key record")
        try:
            is_repaired = request.scope is None and await self.tasks.start(self._store.repair())
        except OSError as error:
            item.reason = f"{self.name} cannot check its key record: {error.strerror}"
            return HealReport(failed=[item])
        return HealReport([item] if is_repaired else [])

    # --- guarding the fops, and hiding the key record -----------------------------------------------------------------

    def wrap_fops(self, fops: Mapping[str, Fop]) -> Mapping[str, Fop]:
        """Guard every fop except those that release locks, which must reach the child in any state."""
        guarded = (name for name in fops if FOPS[name] is not FopKind.LOCK and name != "flush")
        return {name: partial(self._guard, name, fops[name]) for name in guarded}

    def _guard(self, name: str, fop: Fop, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if self.state is not State.UP:
            raise fail(errno.ENOTCONN, self.name)
        if any(isinstance(each, Loc) and each.name == RECORD_NAME and each.parent == ROOT_GFID for each in args):
            raise fail(errno.ENOENT if name == "lookup" else errno.EPERM, f"{RECORD_PATH} is reserved by {self.name}")
        if name.endswith("xattr") and _names_record(*args[2:3]):
            raise fail(errno.EPERM if "set" in name else errno.ENODATA, RECORD_XATTR)
        if name in NEEDS_KEY and not self._store.is_saved:
            return self._with_saved_key(partial(fop, *args, **kwargs))
        return fop(*args, **kwargs)

    async def _with_saved_key[R](self, fop: Callable[[], Awaitable[R]]) -> R:
        try:
            await self.tasks.start(self._store.save())
        except OSError as error:
            if error.errno not in REFUSALS:
                raise
            self._go_down(error)  # another client was first, with another key
            raise fail(errno.ENOTCONN, f"{self.name}: {error.strerror}") from None
        return await fop()

    async def relay[R](self, fop: Callable[..., Awaitable[R]], call: Call, *args: Any, **kwargs: Any) -> R:  # type: ignore[override]
        reply: Any = await super().relay(fop, call, *args, **kwargs)
        if reply.xdata and RECORD_XATTR in reply.xdata:
            reply.xdata = _without_record(reply.xdata)
        if isinstance(reply, Xattrs) and RECORD_XATTR in reply.values:
            reply.values = _without_record(reply.values)
        return reply  # type: ignore[no-any-return]

    async def _hidden_in(self, directory: Gfid) -> set[bytes]:
        hidden = await super()._hidden_in(directory)
        return hidden | {RECORD_NAME} if directory == ROOT_GFID else hidden

    def features(self, inherited: Features) -> Features:
        features = super().features(inherited)
        return features._replace(resolve=features.resolve and partial(self._resolve_visible, features.resolve))

    def _resolve_visible(self, resolve: Fop, call: Call, queries: Sequence[Any], cached: bool) -> Awaitable[Any]:
        if self.state is not State.UP or any(query.path == RECORD_NAME for query in queries):
            return ReadyReply([None] * len(queries))
        return resolve(call, queries, cached)


def _names_record(argument: object = None) -> bool:
    """Return whether the name or the values of an xattr fop refer to the key record."""
    return RECORD_XATTR in argument if isinstance(argument, Mapping) else argument == RECORD_XATTR


def _without_record(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name != RECORD_XATTR}


@attrs.define(eq=False)
class _KeyStore:
    """The key record on a cipher's child, and the key that it unlocks."""

    node: Cipher
    secret: Secret
    key: Key | None = None
    """None while the child is empty and has no record."""
    is_saved: bool = False
    """The child has the record, and no missing copy of it remains to be written."""
    _record: bytes = b""
    """The record that `key` came from. It saves running scrypt again on each connection."""

    async def load(self) -> tuple[bytes, bytes]:
        """Unlock the child's record, and return its copies: the file and the xattr. Nothing is written.

        Raise EKEYREJECTED for a wrong secret, and ENOKEY if the child has files but no usable record.
        """
        self.is_saved = False
        copies = await self._read_copies()
        errors = list[OSError]()
        for record in dict.fromkeys(filter(None, copies)):
            try:
                if self.key is None or record != self._record:
                    self.key, self._record = await self._run(self.secret.unlock, record), record
            except OSError as error:
                errors.append(error)
            else:
                self.is_saved = all(copies)
                return copies
        self.key = None
        if rejections := [each for each in errors if each.errno == host.EKEYREJECTED]:
            raise rejections[0]
        if {*await self._files().listdir("/")} - {"lost+found", RECORD_NAME.decode()}:
            if await self._read_copies() != copies:  # another client has just stored the record and its first file
                return await self.load()
            why = "its key record is damaged" if errors else "no key record"
            raise OSError(host.ENOKEY, f"{self.node.child.name} has files but {why}")
        return b"", b""

    async def save(self) -> None:
        """Create the record if the child has none, or write the copy that is missing."""
        child, owner = self.node.child, Call(lk_owner=self.node.seams.random.randbytes(8))
        lock = partial(child.inodelk, owner, LOCK_DOMAIN, ROOT_LOC)
        try:
            await lock(LockCommand.WAIT, Flock(LockType.WRITE))
            if not self.is_saved:
                await self._save(*await self.load())
        finally:
            with best_effort(log):
                await lock(LockCommand.SET, Flock(LockType.UNLOCK))

    async def repair(self) -> bool:
        """Restore one copy of the record from the other, as after a pool has lost a disk. Return whether it did."""
        copies = await self._read_copies()
        if all(copies) or not any(copies):
            return False
        self.is_saved = False
        await self.save()
        return all(await self._read_copies())

    async def _save(self, file: bytes, xattr: bytes) -> None:
        offline = [node.name for node in children_first(self.node.child) if node.state is not State.UP]
        if self.key is None:
            if offline and self.secret.is_passphrase:  # that node may hold a record with another random key
                raise OSError(errno.EAGAIN, f"{self.node.name}: {offline[0]} must be online for the first write")
            key, record = await self._run(self.secret.new_record)
            await self._write_copies(record, file, xattr)
            self.key, self._record = key, record
        elif not offline:  # otherwise the missing copy may be on that node
            with best_effort(log):  # one copy is enough, as on a read-only or full child
                await self._write_copies(self._record, file, xattr)
        self.is_saved = True

    async def _read_copies(self) -> tuple[bytes, bytes]:
        """Return the file and the xattr, each empty if it is missing. An error counts only if neither can be read."""
        files, file, xattr, failure = self._files(), b"", b"", None
        try:
            async with files.open(RECORD_PATH, "rb") as opened:
                file = await opened.read(RECORD_BYTES_MAX)
        except OSError as error:
            failure = None if error.errno == errno.ENOENT else error
        try:
            xattr = (await self.node.child.getxattr(Call(), ROOT_LOC, RECORD_XATTR)).values[RECORD_XATTR]
        except OSError as error:
            failure = failure if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.EPERM) else error
        if failure is not None and not file and not xattr:
            raise failure
        return file, bytes(xattr)

    async def _write_copies(self, record: bytes, file: bytes, xattr: bytes) -> None:
        """Write the copies that are missing, durably."""
        files = self._files()
        if not file:
            try:
                await files.write_bytes(RECORD_PATH, record)
            except OSError as error:
                if error.errno != errno.EIO or xattr != record:
                    raise
                log.info("%s: replacing %s, which is lost, from its xattr", self.node.name, RECORD_PATH)
                await files.unlink(RECORD_PATH)
                await files.write_bytes(RECORD_PATH, record)
            await files.fsync(RECORD_PATH)
        if not xattr:
            with best_effort(log):  # the child may lack xattrs
                await self.node.child.setxattr(Call(), ROOT_LOC, {RECORD_XATTR: record})
        await files.fsync("/")

    def _files(self) -> Files:
        return Files(self.node.child, Call())

    async def _run[R](self, function: Callable[..., R], *args: object) -> R:
        """Call a method of the secret, on a thread if it runs scrypt."""
        return await self.node.seams.blocking.run(function, *args) if self.secret.is_passphrase else function(*args)
