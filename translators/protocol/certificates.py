"""The TLS files of a client or server, and when their certificates expire.

The standard library decodes only a peer's certificate, so this module reads the few fields that it needs. They serve
only for warnings: OpenSSL decides what is accepted.
"""

import binascii
import os
import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from ssl import SSLContext
from typing import NamedTuple

from volgraph.graph import SecretFile
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.status import SPEC, Code, Impact, Problem, Remedy, one_line
from volgraph.volspec.problem import printable

from .auth import EncryptedKey, encrypted_key_advice, load_key_pair, tls_context

log = get_logger()

WARNING_SECONDS = 30 * 86400
FILE_BYTES_MAX = 16 * 1024 * 1024
RENEW = (
    Remedy("replace it; if init wrote it, volgraph renew writes the files to install"),
    Remedy("then", ("volgraph", "reload", SPEC)),
)

_PEM = rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]+)-----END"
_KEY_MISMATCHES = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
_VERSION_TAG, _UTC_TIME_TAG = 0xA0, 0x17
_COMMON_NAME_OID = b"\x55\x04\x03"


class Certificate(NamedTuple):
    """Some fields of an X.509 certificate. `subject` and `issuer` are encoded names, for comparisons."""

    expires: datetime
    name: str
    subject: bytes
    issuer: bytes

    def expiry(self, now: float, where: str, remedies: tuple[Remedy, ...], is_needed: bool = True) -> list[Problem]:
        """Return a problem if the certificate has expired or soon will.

        It names no node, so that the nodes which share a file cause one finding.
        """
        left = self.expires.timestamp() - now
        if left > WARNING_SECONDS:
            return []
        code, verb = (Code.CERTIFICATE_EXPIRING, "expires") if left > 0 else (Code.CERTIFICATE_EXPIRED, "expired")
        fact = f"the certificate '{self.name}' {where} {verb} on {self.expires:%Y-%m-%d at %H:%M} UTC"
        return [Problem(code, "", fact, remedies, Impact.DEGRADED if left <= 0 and is_needed else Impact.NOTICE)]


def decode_certificate(der: bytes) -> Certificate | None:
    """Decode a certificate (RFC 5280, section 4.1), or return None if it is malformed."""
    try:
        signed = _values(_values(der)[0])[0]
        _, _, issuer, validity, subject, *_ = (value for tag, value in _elements(signed) if tag != _VERSION_TAG)
        _, (tag, end) = _elements(validity)
        if tag == _UTC_TIME_TAG:
            end = (b"19" if end >= b"50" else b"20") + end
        expires = datetime.strptime(end.decode(), "%Y%m%d%H%M%S%z").astimezone(UTC)
        attributes = (_values(each) for part in _values(subject) for each in _values(part))
        name = next((value for oid, value in attributes if oid == _COMMON_NAME_OID), b"")
    except ValueError, IndexError, OverflowError:
        return None
    return Certificate(expires, printable(name.decode(errors="replace")[:64]), subject, issuer)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the contents of consecutive DER elements."""
    offset = 0
    while offset < len(der):
        tag, length = der[offset : offset + 2]
        start = offset + 2
        if length & 0x80:  # the other bits are the size of the length
            start += length & 0x7F
            length = int.from_bytes(der[offset + 2 : start])
        offset = start + length
        if offset > len(der):
            raise ValueError("truncated element")
        yield tag, der[start:offset]


def _values(der: bytes) -> list[bytes]:
    return [value for _, value in _elements(der)]


def _read_certificates(path: str) -> list[Certificate]:
    """Return the certificates of a PEM file, or none if it is unusable, which `tls_context` reports."""
    try:
        with open(path, "rb") as file:
            blocks = [binascii.a2b_base64(each) for each in re.findall(_PEM, file.read(FILE_BYTES_MAX))]
    except OSError as error:
        log_ignored(log, error)
        return []
    except binascii.Error:
        return []
    return [each for each in map(decode_certificate, blocks) if each is not None]


class LoadedTls(NamedTuple):
    chain: Sequence[Certificate]
    authorities: Sequence[Certificate]
    context: SSLContext


class TlsFiles(SecretFile[LoadedTls]):
    """A certificate, its key and the trusted authorities, which are only ever loaded together."""

    def __init__(
        self,
        server: bool,
        own_cert: str,
        private_key: str,
        ca_list: str,
        ciphers: str | None,
        check_host: bool = True,
        depth: int | None = None,
    ) -> None:
        load = partial(tls_context, server, own_cert, private_key, ca_list, ciphers, check_host, depth)
        super().__init__(private_key, partial(self._load, load), rotates=True)
        self.paths = (own_cert, private_key, ca_list)

    @property
    def _own_cert(self) -> str:
        return self.paths[0]

    @property
    def _ca_list(self) -> str:
        return self.paths[2]

    def _load(self, load_context: Callable[[], SSLContext]) -> LoadedTls:
        # The dates are read first, so that a concurrent renewal cannot hide the expiry of what was loaded.
        return LoadedTls(_read_certificates(self._own_cert), _read_certificates(self._ca_list), load_context())

    @property
    def is_loaded(self) -> bool:
        return self._value is not None

    def context(self) -> SSLContext:
        """Return the context for a new connection. `get` must have returned."""
        assert self._value is not None
        return self._value.context

    def expiry(self, now: float) -> Sequence[Problem]:
        return () if self._value is None else self._expiry(now, self._value.chain, self._value.authorities)

    def expiry_on_disk(self, now: float) -> Sequence[Problem]:
        return self._expiry(now, _read_certificates(self._own_cert), _read_certificates(self._ca_list))

    def mismatches(self) -> Sequence[str]:
        if not (os.path.isfile(self._own_cert) and os.path.isfile(self.path)):  # a pipe can be read only once
            return ()
        try:
            load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), self._own_cert, self.path)
        except EncryptedKey:
            fact, *remedies = encrypted_key_advice(self.path)
            return [one_line(fact, remedies)]
        except OSError as error:
            if isinstance(error, ssl.SSLError) and error.reason in _KEY_MISMATCHES:
                return [f"the certificate {self._own_cert} does not match the key {self.path}"]
            log_ignored(log, error)  # the user who checks the spec may not be the one who opens it
        return ()

    def _expiry(self, now: float, chain: Sequence[Certificate], authorities: Sequence[Certificate]) -> list[Problem]:
        """An expired authority may be a leftover. It is needed only if it is the own issuer, or the last one."""
        found = [problem for each in chain for problem in each.expiry(now, f"from {self._own_cert}", RENEW)]
        newest = {each.subject: each for each in sorted(authorities)}.values()
        all_expired = all(each.expires.timestamp() <= now for each in newest)
        for authority in newest:
            if authority not in chain:
                is_needed = all_expired or any(each.issuer == authority.subject != each.subject for each in chain)
                found += authority.expiry(now, f"of an authority from {self._ca_list}", RENEW, is_needed)
        return found
