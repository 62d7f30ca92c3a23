"""The certificate authority of one deployment. Keys and certificates are passed as PEM."""

import ipaddress
import secrets
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

AUTHORITY_DAYS = 36500
BACKDATING = timedelta(days=2)  # covers a hardware clock in any time zone
COMMON_NAME_CHARS_MAX = 64


def new_key() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


class Authority:
    """Signs certificates. Raises ValueError for a key or certificate that is malformed, or is not its own."""

    def __init__(self, certificate: bytes, key: bytes) -> None:
        self.certificate, self.key = certificate, key
        self._certificate, self._key = x509.load_pem_x509_certificate(certificate), _load_key(key)
        if self._certificate.public_key() != self._key.public_key():
            raise ValueError("the key does not match the certificate")

    @classmethod
    def create(cls) -> Authority:
        pem, name = new_key(), _name(f"volgraph authority {secrets.token_hex(8)}")
        key = _load_key(pem)
        return cls(_sign(_request(name, key, AUTHORITY_DAYS, is_authority=True), name, key), pem)

    def for_client(self, name: str, key: bytes, days: int) -> bytes:
        request = _request(_name(name), _load_key(key), days)
        request = request.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        return _sign(request, self._certificate.subject, self._key)

    def for_server(self, host: str, key: bytes, days: int) -> bytes:
        request = _request(_name(host), _load_key(key), days)
        request = request.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        request = request.add_extension(_alternative_name(host), critical=False)
        return _sign(request, self._certificate.subject, self._key)

    def renewed(self, certificate: bytes, key: bytes, host: str | None, days: int) -> bytes:
        """Return a certificate that differs only in its dates. The key stays, so a host replaces a single file.

        The old one must match `key`, and belong to the server `host`, or to the clients if that is None.
        """
        old = x509.load_pem_x509_certificate(certificate)
        try:
            old.verify_directly_issued_by(self._certificate)
        except ValueError, InvalidSignature:
            raise ValueError("another authority has issued it") from None
        names = [each.value for each in old.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
        if names != ([_alternative_name(host)] if host else []):
            raise ValueError(f"it was not issued for {host or 'the clients'}")
        if old.public_key() != _load_key(key).public_key():
            raise ValueError("the key does not match the certificate")
        request = _valid_for(days).subject_name(old.subject).public_key(old.public_key())
        for extension in old.extensions:
            if not isinstance(extension.value, x509.AuthorityKeyIdentifier):
                request = request.add_extension(extension.value, extension.critical)
        return _sign(request, self._certificate.subject, self._key)


def _load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(pem, None)
    except TypeError:
        raise ValueError("the key is encrypted") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("the key is not an elliptic curve key")
    return key


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:COMMON_NAME_CHARS_MAX])])


def _alternative_name(host: str) -> x509.SubjectAlternativeName:
    try:
        return x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(host.strip("[]")))])
    except ValueError:
        return x509.SubjectAlternativeName([x509.DNSName(host)])


def _valid_for(days: int) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return x509.CertificateBuilder().not_valid_before(now - BACKDATING).not_valid_after(now + timedelta(days=days))


def _request(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: int, is_authority: bool = False
) -> x509.CertificateBuilder:
    """Begin a certificate with the extensions that `ssl.VERIFY_X509_STRICT` requires."""
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        _valid_for(days)
        .subject_name(subject)
        .public_key(key.public_key())
        .add_extension(x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _sign(request: x509.CertificateBuilder, issuer: x509.Name, key: ec.EllipticCurvePrivateKey) -> bytes:
    return (
        request.issuer_name(issuer)
        .serial_number(x509.random_serial_number())
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
    )
