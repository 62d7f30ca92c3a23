"""The format of encrypted contents: test vectors, what a stream detects, key records and key files."""

import errno
import hashlib
import random
import re

import pytest

from tests.support.encodings import SAVED, UNSUPPORTED
from volgraph.graph import host
from volgraph.translators.common import encryption
from volgraph.translators.common.encryption import Key, Sealer, Secret, Unsealer, read_secret, unwrap, wrap

MASTER = bytes(range(32))
KEY = Key(MASTER)
HEADER, STEP = 32, 4128


def sealed_size(size):
    return size and HEADER + size + (STEP - 4096) * (size // 4096 + 1)


def constant(count):
    return b"\xaa" * count


def errno_of(function, *args):
    with pytest.raises(OSError) as caught:
        function(*args)
    return caught.value.errno


def test_encryption_matches_known_test_vectors():
    key, start = Key(MASTER, constant), "7667630155e17bf0" + "aa" * 40

    assert key.id.hex() == "55e17bf0"
    assert key.seal(b"") == b""
    assert key.seal(b"a").hex() == start + "d60a4708f8948270d42b1bf85aa8f27c9b"
    assert key.seal(b"a", b"index 7").hex() == start + "de5023bf4c38f0c972bd4764b1cad5c77c"
    assert hashlib.sha256(key.seal(bytes(4096))).hexdigest() == (
        "ceac6d42c7b7f67e9de3563b0bd19612f58271c45f41c2e2b03e1ef528901275"
    )
    assert wrap(MASTER, b"pw", 10, constant).hex() == (
        "76676b010a" + "aa" * 16 + "8944ccecfe5db77c07072a44d885e36df66d93a005c28a834954ead39a81874f"
        "8446e27aa0b89232df69147674f7664f"
    )
    assert Secret(MASTER).new_record()[1].hex() == "7667720155e17bf0"


@pytest.mark.parametrize("size", [0, 1, 4095, 4096, 4097, 8192, 20000])
@pytest.mark.parametrize("piece", [7, 4096, 5000])
def test_stream_round_trips_in_pieces_of_any_size(size, piece):
    def through(stream, data):
        return b"".join(stream.update(data[at : at + piece]) for at in range(0, len(data), piece)) + stream.finish()

    plain = random.Random(size).randbytes(size)
    stored = through(Sealer(KEY), plain)

    assert len(stored) == sealed_size(size)
    assert through(Unsealer(KEY), stored) == KEY.unseal(stored) == plain


def test_equal_blocks_get_different_nonces():
    stored = KEY.seal(bytes(8192)) + KEY.seal(bytes(8192))
    starts = [file + HEADER + block * STEP for file in (0, sealed_size(8192)) for block in range(3)]

    assert len({stored[at : at + 16] for at in starts}) == 6


def test_every_change_of_a_stream_is_detected():
    plain = random.Random(0).randbytes(3 * 4096)
    good, other = KEY.seal(plain), KEY.seal(plain)
    one, two, three = (HEADER + count * STEP for count in (1, 2, 3))
    cuts = [*range(1, 70), *(edge + by for edge in (one, two, three) for by in (-1, 0, 1, 16, 31))]
    changed = [
        *(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in (0, 5, 20, 40, 99, len(good) - 1)),
        *(good[:cut] for cut in cuts),
        good[:HEADER] + good[one:two] + good[HEADER:one] + good[two:],
        good[:one] + other[one:two] + good[two:],
        good[:one] + bytes(STEP) + good[two:],
        good + bytes(STEP),
        good + b"x",
        Key(bytes(32)).seal(plain),
        KEY.seal(plain, b"index 1"),
    ]

    assert {errno_of(KEY.unseal, stored) for stored in changed} == {errno.EBADMSG}


def test_record_is_unlocked_only_by_its_secret(monkeypatch):
    monkeypatch.setattr(encryption, "SCRYPT_COST", 10)
    secrets = Secret(MASTER), Secret(bytes(32)), Secret(b"one", True), Secret(b"two", True)
    for secret in secrets:
        key, record = secret.new_record()

        assert secret.unlock(record).unseal(key.seal(b"text")) == b"text"
        assert {errno_of(other.unlock, record) for other in secrets if other != secret} == {host.EKEYREJECTED}
        assert {errno_of(secret.unlock, bad) for bad in (b"", record[:-1], b"x" + record[1:])} == {errno.EBADMSG}


def test_excessive_stored_scrypt_cost_is_rejected():
    wrapped = wrap(MASTER, b"pw", 10)

    assert errno_of(unwrap, wrapped[:4] + b"\x28" + wrapped[5:], b"pw") == errno.EBADMSG


@pytest.mark.parametrize("form", [b"%s", b"%s\n", b"%s\r\n", b"\xef\xbb\xbf%s\r\n\r\n"])
def test_secret_files_tolerate_bom_and_line_endings(form):
    assert Secret.from_key_file(form % MASTER.hex().upper().encode()) == Secret(MASTER)
    assert Secret.from_passphrase_file(form % "cafe\u0301 au lait".encode()).value == "caf\xe9 au lait".encode()


@pytest.mark.parametrize("saved", SAVED)
def test_secret_is_the_same_in_every_supported_encoding(saved):
    assert Secret.from_key_file(SAVED[saved](f"{MASTER.hex()}\n")) == Secret(MASTER)
    assert Secret.from_passphrase_file(SAVED[saved]("caf\xe9\n")) == Secret("caf\xe9".encode(), is_passphrase=True)


@pytest.mark.parametrize("line", [b" a b ", b"\ra\rb", b"a\0b\0", b"\0a", "a\x85\u2028\ufeffb".encode()])
def test_passphrase_keeps_every_character_that_a_stored_key_may_depend_on(line):
    assert Secret.from_passphrase_file(line + b"\r\n").value == line


@pytest.mark.parametrize("encode", [*UNSUPPORTED.values(), lambda text: f"\xe9{text}".encode("latin-1")])
def test_undecodable_secret_file_error_has_path_and_encoding_but_no_contents(tmp_path, encode):
    path = tmp_path / "secret"
    path.write_bytes(encode(f"{MASTER.hex()}\n\n"))
    for kind, files in {"key": (str(path), None), "passphrase": (None, str(path))}.items():
        with pytest.raises(OSError, match="save it as UTF-8") as caught:
            read_secret(*files)
        cause = "it is neither UTF-8 nor UTF-16 with a byte order mark: save it as UTF-8"
        assert caught.value.args == (errno.EINVAL, f"cannot use the {kind} file {path}: {cause}")


@pytest.mark.parametrize("contents", [b"", b"\n", b"a\nb\n", b"\xe9", b"a" * 5000])
def test_invalid_secret_file_error_names_its_path(tmp_path, contents):
    path = tmp_path / "secret"
    path.write_bytes(contents)
    for files in (str(path), None), (None, str(path)):
        with pytest.raises(OSError, match=re.escape(str(path))) as caught:
            read_secret(*files)
        assert caught.value.errno == errno.EINVAL


def test_secrets_are_not_printed():
    assert "horse" not in repr(Secret(b"horse", True))
    assert repr(MASTER) not in repr(KEY)
