"""Format 1 of encrypted contents, and its keys. docs/design/cipher.md specifies both.

    header   "vgc" 01 | key id (4) | random (24)
    block    nonce (16) | AES-256-GCM of 4096 bytes | tag (16); the associated data is the block number
    end      one last block of 0 to 4095 bytes. Empty contents have no stored bytes at all

The format has had no cryptographic review. Only `read_secret` does I/O. `cryptography` is imported on first use, so
this module can be imported without it.
"""

import errno
import os
import re
import unicodedata
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec

import attrs
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.kdf.hkdf import HKDF
lazy from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from volgraph.graph import Buffer, SecretFile, host, install_hint
from volgraph.volspec import EncodingError, decode_text

type Random = Callable[[int], bytes]
"""A source of random bytes. Only test vectors replace `os.urandom`: a seeded source would repeat nonces."""

MAGIC = b"vgc\x01"
KEY_BYTES = 32
KEY_ID_BYTES = 4
HEADER_BYTES = 32
BLOCK_BYTES = 4096
NONCE_BYTES = 16
OVERHEAD_BYTES = NONCE_BYTES + 16
CONTENTS = b"contents"
"""The purpose of file contents. What is sealed for one purpose is not authentic for another."""


# --- contents ---------------------------------------------------------------------------------------------------------


class Key:
    """A master key, from which all other keys are derived."""

    def __init__(self, master: bytes, random: Random = os.urandom) -> None:
        self._master = master
        self._random = random
        self.id = self.derive(b"key id")[:KEY_ID_BYTES]
        """Identifies the key in headers and key records. It is not secret."""

    def derive(self, purpose: bytes, salt: bytes | None = None) -> bytes:
        """Return 32 bytes that depend on the master key, the purpose and the salt."""
        return HKDF(SHA256(), KEY_BYTES, salt, b"volgraph cipher 1 " + purpose).derive(self._master)

    def new_header(self) -> bytes:
        return MAGIC + self.id + self._random(HEADER_BYTES - len(MAGIC) - KEY_ID_BYTES)

    def file_key(self, header: bytes, purpose: bytes = CONTENTS) -> FileKey:
        """Return the key for the blocks that follow `header`. Raise EBADMSG if it is not a header of this key."""
        if len(header) != HEADER_BYTES or not header.startswith(MAGIC + self.id):
            raise OSError(errno.EBADMSG, "the header is damaged, or belongs to another key")
        return FileKey(self.derive(purpose, header), self._random)

    def checksum_cipher(self, salt: bytes) -> Cipher[modes.ECB]:
        """Return AES for one block of 16 bytes: a checksum of plaintext, which must stay that long."""
        return Cipher(algorithms.AES(self.derive(b"checksum", salt)), modes.ECB())

    def seal(self, plain: Buffer, purpose: bytes = CONTENTS) -> bytes:
        """Encrypt contents that fit in memory."""
        sealer = Sealer(self, purpose)
        return sealer.update(plain) + sealer.finish()

    def unseal(self, stored: Buffer, purpose: bytes = CONTENTS) -> bytes:
        """Decrypt contents that fit in memory. Raise EBADMSG unless they are authentic and complete."""
        unsealer = Unsealer(self, purpose)
        return unsealer.update(stored) + unsealer.finish()


class FileKey:
    """Encrypts and decrypts the blocks of one file."""

    def __init__(self, key: bytes, random: Random) -> None:
        self._aead = AESGCM(key)
        self._random = random

    def seal(self, index: int, plain: Buffer) -> bytes:
        nonce = self._random(NONCE_BYTES)
        return nonce + self._aead.encrypt(nonce, plain, index.to_bytes(8))

    def unseal(self, index: int, stored: Buffer) -> bytes:
        """Decrypt one block. Raise EBADMSG if it is not authentic at this index."""
        try:
            return self._aead.decrypt(stored[:NONCE_BYTES], stored[NONCE_BYTES:], index.to_bytes(8))
        except InvalidTag, ValueError:  # ValueError: too short to hold a nonce
            raise OSError(errno.EBADMSG, f"block {index} is not authentic") from None


class _Stream:
    """Cuts pieces of any length into numbered blocks."""

    def __init__(self, key: Key, purpose: bytes = CONTENTS) -> None:
        self._key = key
        self._purpose = purpose
        self._file_key: FileKey | None = None
        self._index = 0
        self._rest = b""

    def _whole_blocks(self, data: Buffer, size: int) -> Iterator[tuple[int, memoryview]]:
        view = memoryview(self._rest + data)
        count, first = len(view) // size, self._index
        self._index, self._rest = first + count, bytes(view[count * size :])
        return ((first + each, view[each * size : (each + 1) * size]) for each in range(count))


class Sealer(_Stream):
    """Encrypts a stream. The stored form is the results of every `update`, followed by that of `finish`."""

    def update(self, plain: Buffer) -> bytes:
        if not plain:
            return b""
        header = b""
        if self._file_key is None:
            header = self._key.new_header()
            self._file_key = self._key.file_key(header, self._purpose)
        return b"".join([header, *(self._file_key.seal(*block) for block in self._whole_blocks(plain, BLOCK_BYTES))])

    def finish(self) -> bytes:
        return b"" if self._file_key is None else self._file_key.seal(self._index, self._rest)


class Unsealer(_Stream):
    """Decrypts a stream, and raises EBADMSG for any change. A stream has no holes: zeros are not authentic.

    What `update` returns is authentic, but only `finish` detects that the stream was cut short.
    """

    def update(self, stored: Buffer) -> bytes:
        if self._file_key is None:
            self._rest += stored
            if len(self._rest) < HEADER_BYTES:
                return b""
            self._file_key = self._key.file_key(self._rest[:HEADER_BYTES], self._purpose)
            stored, self._rest = self._rest[HEADER_BYTES:], b""
        blocks = self._whole_blocks(stored, BLOCK_BYTES + OVERHEAD_BYTES)
        return b"".join([self._file_key.unseal(*block) for block in blocks])

    def finish(self) -> bytes:
        if self._file_key is not None:
            return self._file_key.unseal(self._index, self._rest)
        if self._rest:
            raise OSError(errno.EBADMSG, "the header is incomplete")
        return b""


# --- key records ------------------------------------------------------------------------------------------------------
# A key record is stored beside the encrypted data. It identifies the master key, so that a wrong key is noticed before
# anything is written. With a passphrase it also holds the master key, wrapped.

RECORD_MAGIC = b"vgr\x01"
WRAPPED_MAGIC = b"vgk\x01"
SCRYPT_COST = 17
"""The base 2 logarithm of scrypt's N: 128 MiB and about half a second."""
SCRYPT_COSTS = range(10, 21)
"""The costs accepted from a stored record, which is not trusted."""
_SALT_BYTES = 16
_PREAMBLE_BYTES = len(WRAPPED_MAGIC) + 1 + _SALT_BYTES
_WRAPPED_BYTES = _PREAMBLE_BYTES + KEY_BYTES + 16
_ZERO_NONCE = bytes(12)  # each salt gives a new wrapping key, which is used once


def wrap(master: bytes, passphrase: bytes, cost: int, random: Random = os.urandom) -> bytes:
    """Encrypt a master key with a passphrase."""
    preamble = WRAPPED_MAGIC + bytes([cost]) + random(_SALT_BYTES)
    return preamble + _wrapping_key(preamble, passphrase).encrypt(_ZERO_NONCE, master, preamble)


def unwrap(wrapped: bytes, passphrase: bytes) -> bytes:
    """Return the master key. Raise EKEYREJECTED for a wrong passphrase, and EBADMSG for a malformed value."""
    if len(wrapped) != _WRAPPED_BYTES or not wrapped.startswith(WRAPPED_MAGIC) or wrapped[4] not in SCRYPT_COSTS:
        raise OSError(errno.EBADMSG, "the key record is damaged")
    preamble = wrapped[:_PREAMBLE_BYTES]
    try:
        return _wrapping_key(preamble, passphrase).decrypt(_ZERO_NONCE, wrapped[_PREAMBLE_BYTES:], preamble)
    except InvalidTag:
        raise OSError(host.EKEYREJECTED, "wrong passphrase") from None


def _wrapping_key(preamble: bytes, passphrase: bytes) -> AESGCM:
    return AESGCM(Scrypt(preamble, KEY_BYTES, 1 << preamble[4], 8, 1).derive(passphrase))


@attrs.frozen
class Secret:
    """The contents of a key file or a passphrase file.

    With a passphrase, `new_record` and `unlock` run scrypt: call them through `seams.blocking.run`.
    """

    value: bytes = attrs.field(repr=False)
    is_passphrase: bool = False

    @classmethod
    def from_key_file(cls, contents: bytes) -> Secret:
        """Parse 64 hex digits. Raise ValueError for anything else."""
        digits = decode_text(contents).strip()
        if not re.fullmatch("[0-9a-fA-F]{64}", digits):
            raise ValueError("it does not hold a key of 64 hex digits")
        return cls(bytes.fromhex(digits))

    @classmethod
    def from_passphrase_file(cls, contents: bytes) -> Secret:
        """Parse one line of text. Raise ValueError for anything else.

        The line is normalized to NFC, so that the same passphrase works whichever system it was typed on. Stored
        keys depend on every other character of it, including a NUL or an inner carriage return.
        """
        line = decode_text(contents, verbatim=True).rstrip("\r\n")
        if not line.strip():
            raise ValueError("it is empty")
        if "\n\0" in line:  # a line ending in unmarked little-endian UTF-16 or UTF-32
            raise EncodingError
        if "\n" in line:
            raise ValueError("it has more than one line")
        return cls(unicodedata.normalize("NFC", line).encode(), is_passphrase=True)

    def new_record(self) -> tuple[Key, bytes]:
        """Return the master key and the key record for a new store. A passphrase gets a random master key."""
        master = os.urandom(KEY_BYTES) if self.is_passphrase else self.value
        key = Key(master)
        return key, RECORD_MAGIC + key.id + (wrap(master, self.value, SCRYPT_COST) if self.is_passphrase else b"")

    def unlock(self, record: bytes) -> Key:
        """Return the master key of a store. Raise EKEYREJECTED for a wrong secret, and EBADMSG for a damaged record."""
        id_end = len(RECORD_MAGIC) + KEY_ID_BYTES
        if not record.startswith(RECORD_MAGIC) or len(record) not in (id_end, id_end + _WRAPPED_BYTES):
            raise OSError(errno.EBADMSG, "the key record is damaged")
        key_id, wrapped = record[len(RECORD_MAGIC) : id_end], record[id_end:]
        if self.is_passphrase != bool(wrapped):
            needed, given = ("passphrase", "key file") if wrapped else ("key file", "passphrase")
            raise OSError(host.EKEYREJECTED, f"the data was encrypted with a {needed}, not with a {given}")
        key = Key(unwrap(wrapped, self.value) if wrapped else self.value)
        if key.id != key_id:
            raise OSError(host.EKEYREJECTED, f"wrong key: the data needs key {key_id.hex()}, not {key.id.hex()}")
        return key


# --- key files and their options --------------------------------------------------------------------------------------

SECRET_FILE_BYTES_MAX = 4096


def new_key_file() -> bytes:
    """Return the contents of a new key file."""
    return os.urandom(KEY_BYTES).hex().encode() + b"\n"


def read_secret(key_file: str | None, passphrase_file: str | None) -> Secret:
    """Read whichever of the two files is given. Raise an OSError that names the file if it cannot be used."""
    kind, path = ("key file", key_file) if key_file else ("passphrase file", passphrase_file)
    assert path is not None
    try:
        with open(path, "rb") as file:
            contents = file.read(SECRET_FILE_BYTES_MAX + 1)
        if len(contents) > SECRET_FILE_BYTES_MAX:
            raise ValueError(f"it is larger than {SECRET_FILE_BYTES_MAX} bytes")
        return Secret.from_key_file(contents) if key_file else Secret.from_passphrase_file(contents)
    except OSError as error:
        raise OSError(error.errno, f"cannot read the {kind} {path}: {error.strerror}") from None
    except ValueError as error:
        raise OSError(errno.EINVAL, f"cannot use the {kind} {path}: {error}") from None


def secret_file(key_file: str | None, passphrase_file: str | None) -> SecretFile[Secret]:
    """Return the secret of the options `key-file` and `passphrase-file`, without reading it yet."""
    return SecretFile(key_file or passphrase_file or "", partial(read_secret, key_file, passphrase_file))


def secret_problems(key_file: str | None, passphrase_file: str | None) -> list[tuple[str | None, str, str]]:
    """Return the `Translator.problems` of the options `key-file` and `passphrase-file`. No file is read."""
    if key_file and passphrase_file:
        return [("passphrase-file", "both key-file and passphrase-file are given", "keep one of them")]
    if (key_file or passphrase_file) and find_spec("cryptography") is None:
        option = "key-file" if key_file else "passphrase-file"
        return [(option, "encryption needs the package cryptography", install_hint("cryptography"))]
    return []
