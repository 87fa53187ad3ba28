"""This module holds a node's identity: an Ed25519 key, which signs its messages and also authenticates its TLS links.

The module signs and verifies plain bytes, called statements. `p2pnode.protocols.header` gives each kind of statement
its own prefix, so that a signature on one kind never counts for another. A key file is *sealed* if a passphrase
encrypts it.
"""

import base64
import datetime
import os
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from pathlib import Path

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

from p2pnode.config.identity.batch_signatures import DOMAIN, LENGTHS, batch_hashes, enabled_for, statement_hash
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.protocols.header import SIGNATURE_BYTES, PeerId, Signature, Verify
from p2pnode.system.files import replace_file, write_all

_NEVER_EXPIRES = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
"""Every certificate ends at this date, which means that it never expires (RFC 5280, 4.1.2.5)."""
_LONG_AGO = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
"""Every certificate begins at this past date, so that it is also valid on a machine whose clock is behind."""
_FOREIGN = (UnsupportedAlgorithm, x509.InvalidVersion, InternalError)
"""The library `cryptography` raises these errors for kinds of keys and certificates that it does not support."""

type PassphrasePrompt = Callable[[], bytes]
"""A function of this type returns the passphrase of an encrypted key file. It is never called for an unencrypted one.
"""

SEAL_PASSES = 3
SEAL_MEMORY_BYTES = 256 * 2**20
"""Argon2id uses this much memory, in `SEAL_PASSES` passes, to derive the encryption key of a key file from a
passphrase.

One guess of a passphrase then costs half a second of a core, and the memory slows down GPUs. This is libsodium's level
"moderate". RFC 9106, section 4, recommends at least 64 MiB.
"""

SEAL_PASSES_MAX = 16
SEAL_MEMORY_BYTES_MAX = 2**30
"""An encrypted key file may demand at most this much memory, and `SEAL_PASSES_MAX` passes, of Argon2id. The file states
its own cost, so without a limit it could exhaust the machine.
"""

_KEY_BYTES_MAX = 16 * 1024
"""A node reads at most this many bytes of a key file."""

_BATCHES_CACHED = 2048
"""A verifier caches its results for this many batch signatures. They take about 4 MiB, and suffice for the echoes of
one slot (one broadcast by every member) among 128 members.
"""

_SEALED = "P2PNODE SEALED KEY"
_SEALED_BEGIN = f"-----BEGIN {_SEALED}-----".encode()
_SEAL_FORMAT = Format("sealed key")
_SEAL_HEAD = struct.Struct(f">BII{argon2id.SALTBYTES}s")
"""The header of an encrypted key file holds the format's version, and the passes, bytes of memory and salt of Argon2id.
The header is not encrypted, but it is authenticated together with the encrypted key.
"""

_SEED_BYTES = 32
_BOX_BYTES = Aead.NONCE_SIZE + _SEED_BYTES + Aead.MACBYTES
_CHECKSUM_BYTES = 16
"""An encrypted key file ends in a checksum of this many bytes, which tells a damaged file from a wrong passphrase."""


def no_passphrase() -> bytes:
    """Raise ConfigError in place of returning a passphrase. This is the prompt of a process that cannot ask for one."""
    raise ConfigError(
        "it is sealed by a passphrase",
        remedy="`p2pnode unseal` its home, or run it by `p2pnode run`",
        code="key.sealed",
    )


class NodeKey:
    """A NodeKey is a node's Ed25519 private key. It signs statements, and reads and writes its own key file.

    Only the file's owner can read the file. It is PEM, and holds the key either unencrypted (PKCS #8) or sealed, which
    means encrypted with a passphrase.

    A sealed file holds these fields in base64: the version 1 (1 byte), the passes and the bytes of memory of Argon2id
    (4 bytes each, big endian), the salt (16), the nonce (24), the key encrypted by XChaCha20-Poly1305 (32 + 16), and a
    BLAKE3 checksum (16).
    """

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self._signing = SigningKey(key.private_bytes_raw())

    @classmethod
    def generate(cls) -> NodeKey:
        """Return a new random key."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def of_seed(cls, seed: bytes) -> NodeKey:
        """Return the key whose 32 private bytes are `seed`. Simulations use this to get the same keys in every run."""
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def load(cls, path: Path, ask: PassphrasePrompt = no_passphrase) -> NodeKey:
        """Read a private key from its file. If the file is encrypted, call `ask` for the passphrase.

        Raises:
            ConfigError: the file is missing, unreadable, damaged or not an Ed25519 key, or the passphrase is wrong.
        """
        try:
            with path.open("rb") as file:
                data = file.read(_KEY_BYTES_MAX)
        except PermissionError as error:
            raise ConfigError(
                f"key {path}: {error.strerror}", remedy="run the command as the key's owner", code="key.unreadable"
            ) from error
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
        """Write this key durably to a new file. If a passphrase is given, encrypt the key with it.

        Raises:
            ConfigError: the file exists already. A key is never overwritten.
            DiskError: the file cannot be written.
        """
        # Unlike `exists`, `lexists` also sees a link to a key on a disk that is not mounted.
        if os.path.lexists(path):
            raise ConfigError(f"key {path}: exists; move it away first, a key is never overwritten", code="key.exists")
        self.resave(path, passphrase)

    def resave(self, path: Path, passphrase: bytes | None = None) -> None:
        """Write this key to `path`, and atomically replace any file there.

        The new file is encrypted with the passphrase, or is unencrypted if the passphrase is None.
        """
        content = self.pem() if passphrase is None else _sealed(self._key.private_bytes_raw(), passphrase)
        replace_file(path, lambda fd: write_all(fd, content))

    def pem(self) -> bytes:
        """Return the unencrypted private key as PEM. Never write it to disk if the owner has encrypted the key file."""
        return self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    @property
    def public_key(self) -> bytes:
        """Return the 32 raw bytes of the Ed25519 public key."""
        return self._key.public_key().public_bytes_raw()

    @property
    def private_bytes(self) -> bytes:
        """Return the 32 raw bytes of the private key. Never log or store them.

        These bytes also decrypt what peers encrypt for this node in secure aggregation.
        """
        return self._key.private_bytes_raw()

    def sign(self, statement: bytes) -> Signature:
        """Return the 64-byte Ed25519 signature on `statement`. Signing is deterministic (RFC 8032)."""
        return self._signing.sign(statement).signature

    def secret(self, purpose: str, about: bytes) -> bytes:
        """Derive a 32-byte secret from the private key. The same key and arguments always give the same secret.

        Args:
            purpose: a fixed text that names the secret's use. No other use may have the same text, or the two uses
                could get the same secret.
            about: bytes that tell several secrets of one purpose apart, such as the hash of a network.
        """
        return blake3.blake3(self._key.private_bytes_raw() + about, derive_key_context=purpose).digest()

    def certificate(self, name: str, serial: int | None = None) -> str:
        """Return a self-signed X.509 certificate of this key, as PEM. The genesis lists it, and TLS links present it.

        Args:
            name: the member's name, which becomes the certificate's subject and issuer.
            serial: the certificate's serial number, which a reproducible simulation fixes. By default it is random.
        """
        subject = _common_name(name)
        builder = x509.CertificateBuilder(
            subject, subject, self._key.public_key(), serial or x509.random_serial_number(), _LONG_AGO, _NEVER_EXPIRES
        )
        return builder.sign(self._key, None).public_bytes(Encoding.PEM).decode()


def _sealed(seed: bytes, passphrase: bytes) -> bytes:
    """Return the content of a key file in which the passphrase encrypts `seed`, the 32 bytes of a private key."""
    head = _SEAL_HEAD.pack(_SEAL_FORMAT.version, SEAL_PASSES, SEAL_MEMORY_BYTES, random(argon2id.SALTBYTES))
    return _armoured(head + Aead(_derive_key(head, passphrase)).encrypt(seed, head))


def _armoured(sealed: bytes) -> bytes:
    """Return the text of a key file: the header and encrypted key with a checksum, in base64, between PEM lines."""
    text = base64.encodebytes(sealed + blake3.blake3(sealed).digest(length=_CHECKSUM_BYTES)).decode()
    return f"-----BEGIN {_SEALED}-----\n{text}-----END {_SEALED}-----\n".encode()


def _unsealed(data: bytes, ask: PassphrasePrompt) -> bytes:
    """Decrypt the content of an encrypted key file, and return the 32 bytes of the private key.

    A file that is damaged, or demands too much memory or time, raises ConfigError before `ask` is called for the
    passphrase. A wrong passphrase raises ConfigError, too.
    """
    try:
        sealed = base64.b64decode(b"".join(data.strip().splitlines()[1:-1]), validate=True)[:-_CHECKSUM_BYTES]
    except ValueError:
        sealed = b""
    # Encoding the content again verifies its checksum. Whitespace is ignored, because line ends may differ.
    if not sealed or data.split() != _armoured(sealed).split():
        raise ConfigError(
            "the file is damaged", remedy="restore it from a backup; no passphrase opens it", code="key.damaged"
        )
    if not _SEAL_FORMAT.knows(sealed[0]) or len(sealed) != _SEAL_HEAD.size + _BOX_BYTES:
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
    """Derive a key file's encryption key from the passphrase, by Argon2id with the salt and cost in its header."""
    _, passes, memory, salt = _SEAL_HEAD.unpack(head)
    try:
        return argon2id.kdf(Aead.KEY_SIZE, passphrase, salt, passes, memory)
    except RefusedError as error:
        raise ConfigError(
            f"sealing needs {memory} bytes of memory", remedy="give this process more", code="key.out-of-memory"
        ) from error


def is_sealed(path: Path) -> bool:
    """Return whether the key file at `path` is encrypted with a passphrase."""
    with path.open("rb") as file:
        return file.read(len(_SEALED_BEGIN)) == _SEALED_BEGIN


class SignatureVerifier:
    """A SignatureVerifier checks whether a member of a network has signed a statement. It is thread-safe.

    It accepts ordinary Ed25519 signatures, and batch signatures, each of which covers several statements.

    Args:
        public_keys: the 32-byte public key of each member, in the order of the members' indices.
        timed: wraps the Ed25519 check, so that the caller can measure its time.
    """

    def __init__(self, public_keys: Sequence[bytes], timed: Callable[[Verify], Verify] = lambda check: check) -> None:
        # `VerifyKey` raises for a key of a wrong length.
        self._keys = [bytes(VerifyKey(key)) for key in public_keys]
        # All statements of a batch share one signature, so the cache saves all verifications but the first.
        self._covered = lru_cache(_BATCHES_CACHED)(self._verify_batch)
        self._hash = lru_cache(1)(statement_hash)  # All echoes of a certificate sign one statement.
        self._lengths = LENGTHS if enabled_for(len(self._keys)) else ()
        self._check = timed(self._verify)

    def __call__(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool:
        """Return whether `signature` is a valid signature of `member` on `statement`.

        An unknown member or a malformed signature gives False, and never raises.
        """
        # A peer may have chosen the index, and Python would count a negative one from the end.
        if not 0 <= member < len(self._keys):
            return False
        if len(signature) == SIGNATURE_BYTES:
            return self._check(member, statement, signature)
        return len(signature) in self._lengths and self._hash(statement) in self._covered(member, signature)

    def _verify_batch(self, member: PeerId, signature: Signature) -> frozenset[bytes]:
        """Return the hashes of the statements that a member's batch signature covers, or none if it is invalid."""
        hashes, signed = batch_hashes(signature), DOMAIN + signature[SIGNATURE_BYTES:]
        return hashes if hashes and self._check(member, signed, signature[:SIGNATURE_BYTES]) else frozenset()

    def _verify(self, member: PeerId, statement: bytes, signature: Signature) -> bool:
        try:
            crypto_sign_open(signature + statement, self._keys[member])
        except BadSignatureError:
            return False
        return True


Signed = tuple[PeerId, bytes, Signature]
"""A tuple of this type holds a member's index, a statement, and what is claimed to be that member's signature on it."""


class VerificationCache:
    """A VerificationCache verifies signatures, but skips those that it has lately found valid.

    A vote arrives alone, and again inside proofs. Another thread may also verify in advance: it calls `check`, and
    the cache's owner then passes the valid signatures to `remember`.

    Args:
        verify: the function that verifies one signature. It must be thread-safe.
        most: the largest number of signatures that the cache remembers. It forgets the oldest ones first.
    """

    def __init__(self, verify: Verify, most: int) -> None:
        self._verify = verify
        self._most = most
        self._valid = OrderedDict[Signed, None]()

    def __call__(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool:
        """Return whether `signature` is valid for `member` and `statement`. Verify it only if it is not cached."""
        if (signed := (member, statement, signature)) in self._valid:
            return True
        # `SignatureVerifier` remembers a batch signature once, for all its statements.
        if (is_valid := self._verify(member, statement, signature)) and len(signature) == SIGNATURE_BYTES:
            self.remember((signed,))
        return is_valid

    def known(self, signed: Signed) -> bool:
        """Return whether the cache remembers this signature as valid, without verifying it."""
        return signed in self._valid

    def check(self, signed: Iterable[Signed]) -> bool:
        """Verify the signatures, and return whether all are valid. Any thread may call this, as it caches nothing."""
        return all(self._verify(*each) for each in signed)

    def remember(self, signed: Iterable[Signed]) -> None:
        """Add signatures that `check` found valid to the cache, and evict the oldest ones if the cache is full."""
        for each in signed:
            self._valid[each] = None
        while len(self._valid) > self._most:
            self._valid.popitem(last=False)


@lru_cache(MEMBERS_MAX)
def certified_key(pem: str, name: str) -> bytes:
    """Check a member's certificate, and return the 32-byte Ed25519 public key in it.

    The certificate must have the form that `NodeKey.certificate` gives it for this name: the name is its subject and
    its issuer, it has no extensions, and its PEM text is canonical. The check is so strict because one member's
    certificate must not harm the links of others. OpenSSL reads the certificates of all members as one text, and looks
    up a peer's certificate by its subject.

    Raises:
        ValueError: `pem` is not exactly one certificate of this form.
    """
    try:
        certificate = _certificate(pem)
        key, extensions = certificate.public_key(), len(certificate.extensions)
        names = {certificate.subject.public_bytes(), certificate.issuer.public_bytes()}
    except (*_FOREIGN, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from error
    if not isinstance(key, Ed25519PublicKey):
        raise ValueError("the certificate's key is not Ed25519")  # noqa: TRY004  The input is at fault.
    if names != {_common_name(name).public_bytes()}:
        raise ValueError(f"the certificate is not of the name {name}")
    if extensions or pem != certificate.public_bytes(Encoding.PEM).decode():
        raise ValueError("the certificate differs from what p2pnode wrote")
    return key.public_bytes(Encoding.Raw, PublicFormat.Raw)


def presented_key(der: bytes) -> bytes | None:
    """Return the raw Ed25519 public key in a DER certificate that the other end of a TLS handshake presented.

    Return None if the certificate is malformed, or has another kind of key.
    """
    try:
        key = x509.load_der_x509_certificate(der).public_key()
    except (ValueError, *_FOREIGN):
        return None
    return key.public_bytes_raw() if isinstance(key, Ed25519PublicKey) else None


def certified_hosts(pem: bytes) -> list[str]:
    """Return the DNS names and IP addresses for which the first certificate of a server's PEM chain is valid.

    Wildcard names are left out, and an IPv6 address has brackets, as in a URL. The list is empty if the chain is
    malformed, or the certificate has no alternative names.
    """
    try:
        extensions = x509.load_pem_x509_certificates(pem)[0].extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return []
    ips = (f"[{ip}]" if ip.version == 6 else str(ip) for ip in names.get_values_for_type(x509.IPAddress))
    return [*(name for name in names.get_values_for_type(x509.DNSName) if "*" not in name), *ips]


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def certificate_der(pem: str) -> bytes:
    """Convert a certificate from PEM to DER, the encoding in which a TLS handshake presents it."""
    return _certificate(pem).public_bytes(Encoding.DER)


def _certificate(pem: str) -> x509.Certificate:
    certificates = x509.load_pem_x509_certificates(pem.encode())
    # TLS would trust every certificate in the text, so a second one could admit a stranger.
    if len(certificates) != 1:
        raise ValueError(f"{len(certificates)} certificates where one is expected")
    return certificates[0]
