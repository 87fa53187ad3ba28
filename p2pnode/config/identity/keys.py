"""A node's identity: an Ed25519 key that signs its messages, and a certificate of the same key for its links.

This module signs and verifies bytes. `p2pnode.protocols.header` separates the domains of statements.
"""

import base64
import datetime
import os
import struct
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TypeAlias

import blake3
from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from nacl.bindings import crypto_sign_open
from nacl.exceptions import BadSignatureError, CryptoError
from nacl.exceptions import RuntimeError as RefusedError
from nacl.pwhash import argon2id
from nacl.secret import Aead
from nacl.signing import SigningKey, VerifyKey
from nacl.utils import random

from p2pnode.config.identity.batch_signatures import DOMAIN, batch_hashes, enabled_for
from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.protocols.header import SIGNATURE_BYTES, PeerId, Signature, Verify
from p2pnode.system.files import replace_file, write_all

_NEVER_EXPIRES = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)  # RFC 5280, 4.1.2.5
_LONG_AGO = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)  # valid under a wrong clock
_FOREIGN = (UnsupportedAlgorithm, x509.InvalidVersion, InternalError)
"""Errors of the library for kinds of keys and certificates that it does not support."""

PassphrasePrompt: TypeAlias = Callable[[], bytes]
"""Returns the passphrase of a sealed key. Nothing calls it for a key in clear."""

SEAL_PASSES = 3
SEAL_MEMORY_BYTES = 256 * 2**20
"""Argon2id cost of one guess: half a second of a core, and memory that slows down GPUs. It is libsodium's "moderate";
RFC 9106, 4 recommends at least 64 MiB."""

SEAL_PASSES_MAX = 16
SEAL_MEMORY_BYTES_MAX = 2**30
"""Largest cost that a key file may demand."""

_KEY_BYTES_MAX = 16 * 1024

_BATCHES_CACHED = 1024
"""Verified batch signatures in the cache: some 0.7 MiB, the echoes of one slot among a hundred members."""

_SEALED = "P2PNODE SEALED KEY"
_SEALED_BEGIN = f"-----BEGIN {_SEALED}-----".encode()
_SEAL_VERSION = 1
_SEAL_HEAD = struct.Struct(f">BII{argon2id.SALTBYTES}s")
"""Version, passes, bytes of memory, salt; authenticated with the encrypted key."""

_SEED_BYTES = 32
_BOX_BYTES = Aead.NONCE_SIZE + _SEED_BYTES + Aead.MACBYTES
_CHECKSUM_BYTES = 16
"""Distinguishes a damaged file from a wrong passphrase."""


def no_passphrase() -> bytes:
    """The prompt of a process that cannot ask."""
    raise ConfigError(
        "it is sealed by a passphrase",
        remedy="`p2pnode unseal` its home, or run it by `p2pnode run`",
        code="key.sealed",
    )


class NodeKey:
    """An Ed25519 private key. Its PEM file is readable by its owner alone: PKCS #8, or sealed by a passphrase.

    A sealed key is, in base64: version 1 (1 byte), passes and memory in bytes of Argon2id (4 each, big endian), salt
    (16), nonce (24), the key encrypted by XChaCha20-Poly1305 (32 + 16), and a BLAKE3 checksum (16).
    """

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self._signing = SigningKey(key.private_bytes_raw())

    @classmethod
    def generate(cls) -> "NodeKey":
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def of_seed(cls, seed: bytes) -> "NodeKey":
        """The key of a 32-byte seed, for reproducible simulations."""
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def load(cls, path: Path, ask: PassphrasePrompt = no_passphrase) -> "NodeKey":
        """Read a key file. `ask` returns the passphrase if the key is sealed.

        Raises:
            ConfigError: if the file is missing, unreadable, damaged or not an Ed25519 key, or the passphrase is wrong.
        """
        try:
            with path.open("rb") as file:
                data = file.read(_KEY_BYTES_MAX)
        except OSError as error:
            raise ConfigError(
                f"key {path}: {error.strerror}; make one with `p2pnode keygen`", code="key.unreadable"
            ) from error
        try:
            if data.startswith(_SEALED_BEGIN):
                return cls.of_seed(_unsealed(data, ask))
            key = load_pem_private_key(data, password=None)
        except ConfigError as error:
            raise error.reworded(f"key {path}: {error.text}") from error
        except (ValueError, TypeError, *_FOREIGN) as error:
            raise ConfigError(
                f"key {path}: not an unencrypted PEM private key; restore it from a backup", code="key.damaged"
            ) from error
        if not isinstance(key, Ed25519PrivateKey):
            raise ConfigError(f"key {path}: not an Ed25519 key; make one with `p2pnode keygen`", code="key.not-ed25519")
        return cls(key)

    def save(self, path: Path, passphrase: bytes | None = None) -> None:
        """Write a new key file durably, sealed if there is a passphrase.

        Raises:
            ConfigError: if the file exists.
            DiskError: if the disk fails.
        """
        if os.path.lexists(path):
            raise ConfigError(f"key {path}: exists; move it away first, a key is never overwritten", code="key.exists")
        self.resave(path, passphrase)

    def resave(self, path: Path, passphrase: bytes | None = None) -> None:
        """Replace this key's file atomically: sealed by another passphrase, or in clear."""
        content = self.pem() if passphrase is None else _sealed(self._key.private_bytes_raw(), passphrase)
        replace_file(path, lambda fd: write_all(fd, content))

    def pem(self) -> bytes:
        """The private key in clear, PEM. Never write it to disk if the key's file is sealed."""
        return self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    @property
    def public_key(self) -> bytes:
        """32 bytes."""
        return self._key.public_key().public_bytes_raw()

    @property
    def private_bytes(self) -> bytes:
        """32 bytes, which also open the boxes of secure aggregation. Never log or store them."""
        return self._key.private_bytes_raw()

    def sign(self, statement: bytes) -> Signature:
        """The 64-byte signature, deterministic (RFC 8032)."""
        return self._signing.sign(statement).signature

    def secret(self, purpose: str, about: bytes) -> bytes:
        """32 bytes that only this key gives, for a purpose that no other code names."""
        return blake3.blake3(self._key.private_bytes_raw() + about, derive_key_context=purpose).digest()

    def certificate(self, name: str, serial: int | None = None) -> str:
        """A self-signed X.509 certificate of this key, PEM, which the genesis pins.

        Args:
            serial: its serial number, for reproducible simulations. By default it is random.
        """
        subject = _common_name(name)
        builder = x509.CertificateBuilder(
            subject, subject, self._key.public_key(), serial or x509.random_serial_number(), _LONG_AGO, _NEVER_EXPIRES
        )
        return builder.sign(self._key, None).public_bytes(Encoding.PEM).decode()


def _sealed(seed: bytes, passphrase: bytes) -> bytes:
    head = _SEAL_HEAD.pack(_SEAL_VERSION, SEAL_PASSES, SEAL_MEMORY_BYTES, random(argon2id.SALTBYTES))
    return _armoured(head + Aead(_derive_key(head, passphrase)).encrypt(seed, head))


def _armoured(sealed: bytes) -> bytes:
    text = base64.encodebytes(sealed + blake3.blake3(sealed).digest(length=_CHECKSUM_BYTES)).decode()
    return f"-----BEGIN {_SEALED}-----\n{text}-----END {_SEALED}-----\n".encode()


def _unsealed(data: bytes, ask: PassphrasePrompt) -> bytes:
    """Decrypt a sealed key file. A damaged or costly one fails before it asks for the passphrase."""
    try:
        sealed = base64.b64decode(b"".join(data.strip().splitlines()[1:-1]), validate=True)[:-_CHECKSUM_BYTES]
    except ValueError:
        sealed = b""
    if not sealed or data.split() != _armoured(sealed).split():  # line ends may differ
        raise ConfigError(
            "the file is damaged", remedy="restore it from a backup; no passphrase opens it", code="key.damaged"
        )
    if sealed[0] != _SEAL_VERSION or len(sealed) != _SEAL_HEAD.size + _BOX_BYTES:
        raise ConfigError(
            f"sealed in version {sealed[0]}",
            remedy="run the version of p2pnode that sealed it",
            code="key.unknown-version",
        )
    head, box = sealed[: _SEAL_HEAD.size], sealed[_SEAL_HEAD.size :]
    _, passes, memory, _ = _SEAL_HEAD.unpack(head)
    if not (
        argon2id.OPSLIMIT_MIN <= passes <= SEAL_PASSES_MAX and argon2id.MEMLIMIT_MIN <= memory <= SEAL_MEMORY_BYTES_MAX
    ):
        raise ConfigError(
            f"the file asks for {memory} bytes of memory and {passes} passes; the maximum is {SEAL_MEMORY_BYTES_MAX} "
            f"and {SEAL_PASSES_MAX}",
            remedy="restore it from a backup; p2pnode did not write it",
            code="key.cost-out-of-range",
        )
    try:
        return Aead(_derive_key(head, ask())).decrypt(box, head)
    except CryptoError as error:
        raise ConfigError(
            "wrong passphrase", remedy="try again; without it the key cannot be recovered", code="passphrase.wrong"
        ) from error


def _derive_key(head: bytes, passphrase: bytes) -> bytes:
    _, passes, memory, salt = _SEAL_HEAD.unpack(head)
    try:
        return argon2id.kdf(Aead.KEY_SIZE, passphrase, salt, passes, memory)
    except RefusedError as error:
        raise ConfigError(
            f"sealing needs {memory} bytes of memory", remedy="give this process more", code="key.out-of-memory"
        ) from error


def is_sealed(path: Path) -> bool:
    """Whether a key file is sealed by a passphrase."""
    with path.open("rb") as file:
        return file.read(len(_SEALED_BEGIN)) == _SEALED_BEGIN


class SignatureVerifier:
    """Verifies members' signatures, ordinary ones and batch signatures. It is thread-safe.

    Args:
        public_keys: by member, 32 bytes each.
    """

    def __init__(self, public_keys: Sequence[bytes]) -> None:
        self._keys = [bytes(VerifyKey(key)) for key in public_keys]  # raises for a wrong length
        self._verify_batch = lru_cache(_BATCHES_CACHED)(self._verify)

    def __call__(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool:
        """Whether `signature` is `member`'s on `statement`. It never raises on malformed input."""
        if not 0 <= member < len(self._keys):
            return False
        if len(signature) == SIGNATURE_BYTES:
            return self._verify(member, statement, signature)
        hashes = batch_hashes(statement, signature) if enabled_for(len(self._keys)) else None
        return hashes is not None and self._verify_batch(member, DOMAIN + hashes, signature[:SIGNATURE_BYTES])

    def _verify(self, member: PeerId, statement: bytes, signature: Signature) -> bool:
        try:
            crypto_sign_open(signature + statement, self._keys[member])
        except BadSignatureError:
            return False
        return True


Signed: TypeAlias = tuple[PeerId, bytes, Signature]
"""Signer, statement, signature."""


class VerificationCache:
    """Verifies signatures, and remembers valid ones that another thread verified ahead.

    Args:
        verify: thread-safe.
        most: remembered signatures; the oldest are forgotten first.
    """

    def __init__(self, verify: Verify, most: int) -> None:
        self._verify = verify
        self._most = most
        self._valid: dict[Signed, None] = {}

    def __call__(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool:
        return self.known((member, statement, signature)) or self._verify(member, statement, signature)

    def known(self, signed: Signed) -> bool:
        """Whether the signature is remembered as valid."""
        return signed in self._valid

    def check(self, signed: Iterable[Signed]) -> bool:
        """Whether all signatures are valid. It remembers nothing, so any thread may call it."""
        return all(self._verify(*each) for each in signed)

    def remember(self, signed: Iterable[Signed]) -> None:
        """Remember signatures that `check` found valid."""
        self._valid.update(dict.fromkeys(signed))
        while len(self._valid) > self._most:
            del self._valid[next(iter(self._valid))]


@lru_cache(MEMBERS_MAX)
def certified_key(pem: str, name: str) -> bytes:
    """The Ed25519 public key that the certificate of this name carries, 32 bytes.

    A single member's card must not harm the links of others. OpenSSL reads all certificates as one text, and looks for
    a peer's by its subject. So only what `NodeKey.certificate` makes of the name is accepted, to the letter.

    Raises:
        ValueError: if the text is anything else.
    """
    try:
        certificate = _certificate(pem)
        key, extensions = certificate.public_key(), len(certificate.extensions)
        names = {certificate.subject.public_bytes(), certificate.issuer.public_bytes()}
    except (*_FOREIGN, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from error
    if not isinstance(key, Ed25519PublicKey):
        raise ValueError("the certificate's key is not Ed25519")  # noqa: TRY004  the input's fault, not a type error
    if names != {_common_name(name).public_bytes()}:
        raise ValueError(f"the certificate is not of the name {name}")
    if extensions or pem != certificate.public_bytes(Encoding.PEM).decode():
        raise ValueError("the certificate differs from what p2pnode wrote")
    return key.public_bytes(Encoding.Raw, PublicFormat.Raw)


def presented_key(der: bytes) -> bytes | None:
    """The Ed25519 public key of a certificate from a TLS handshake; None for any other certificate."""
    try:
        key = x509.load_der_x509_certificate(der).public_key()
    except (ValueError, *_FOREIGN):
        return None
    return key.public_bytes_raw() if isinstance(key, Ed25519PublicKey) else None


def certified_hosts(pem: bytes) -> list[str]:
    """The DNS names and IP addresses of a server's certificate chain, as in URLs and without wildcards."""
    try:
        extensions = x509.load_pem_x509_certificates(pem)[0].extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound):
        return []
    ips = (f"[{ip}]" if ip.version == 6 else str(ip) for ip in names.get_values_for_type(x509.IPAddress))
    return [*(name for name in names.get_values_for_type(x509.DNSName) if "*" not in name), *ips]


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def certificate_der(pem: str) -> bytes:
    """The certificate in DER, as in a TLS handshake."""
    return _certificate(pem).public_bytes(Encoding.DER)


def _certificate(pem: str) -> x509.Certificate:
    certificates = x509.load_pem_x509_certificates(pem.encode())
    if len(certificates) != 1:  # TLS would trust all of them
        raise ValueError(f"{len(certificates)} certificates where one is expected")
    return certificates[0]
