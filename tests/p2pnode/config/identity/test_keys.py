"""Keys, sealed keys, certificates and signatures, also against damaged files and malformed signatures."""

import base64
import datetime
import stat
from itertools import product
from pathlib import Path

import pytest
from blake3 import blake3
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from hypothesis import given
from hypothesis import strategies as st
from nacl.bindings import crypto_sign_open
from nacl.exceptions import RuntimeError as KdfError

from p2pnode.config.identity import keys
from p2pnode.config.identity.batch_signatures import BATCH_MEMBERS_MAX, DOMAIN, sign_batch
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier, VerificationCache, certificate_der, certified_key
from p2pnode.errors import ConfigError, DiskError
from tests.raising import raises

RFC_8032 = [  # section 7.1, tests 1 and 3: secret key, public key, message, signature
    (
        "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60",
        "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
        "",
        "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e065224901555fb8821590a33bacc61e39701cf9b46bd25bf5f0595bbe24"
        "655141438e7a100b",
    ),
    (
        "c5aa8df43f9f837bedb7442f31dcb7b166d38535076f094b85ce3a2e0b4458f7",
        "fc51cd8e6218a1a38da47ed00230f0580816ed13ba3303ac5deb911548908025",
        "af82",
        "6291d657deec24024827e69c3abe01a30ce548a284743a445e3680d7db5ac3ac18ff9b538d16f290ae67f760984dc6594a7c15e9716ed28d"
        "c027beceea1ec40a",
    ),
]
ORDER = 2**252 + 27742317777372353535851937790883648493
KEY = NodeKey.generate()
SIGNATURE = KEY.sign(b"statement")
VERIFY = SignatureVerifier([NodeKey.generate().public_key, KEY.public_key])


def der(pem):
    return base64.b64decode("".join(pem.splitlines()[1:-1]))


def armoured(label, data):
    return f"-----BEGIN {label}-----\n{base64.b64encode(data).decode()}\n-----END {label}-----\n"


def flips(data, masks):
    for position in range(len(data)):
        for mask in masks:
            yield data[:position] + bytes([data[position] ^ mask]) + data[position + 1 :]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "key.pem"


# Key files.


@pytest.mark.parametrize(("secret", "public", "message", "signature"), RFC_8032)
def test_signatures_follow_rfc_8032(secret, public, message, signature):
    key = NodeKey(Ed25519PrivateKey.from_private_bytes(bytes.fromhex(secret)))
    assert key.public_key.hex() == public
    assert [key.sign(bytes.fromhex(message)).hex() for _ in range(2)] == [signature] * 2
    assert SignatureVerifier([key.public_key])(0, bytes.fromhex(message), bytes.fromhex(signature))


def test_saved_key_is_readable_by_its_owner_alone_and_can_be_loaded(path):
    KEY.save(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert NodeKey.load(path).sign(b"statement") == SIGNATURE


def test_key_is_never_overwritten_nor_written_through_a_link(path, tmp_path):
    link = tmp_path / "link.pem"
    KEY.save(path)
    link.symlink_to(tmp_path / "elsewhere.pem")
    before = path.read_bytes()
    for existing in (path, link):
        with raises("key.exists", match=f"key {existing}: "):
            NodeKey.generate().save(existing)
    assert path.read_bytes() == before
    assert not (tmp_path / "elsewhere.pem").exists()


def pem_of(key, encryption):
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (None, "No such file or directory; make one with `p2pnode keygen`"),
        (b"", "not an unencrypted PEM private key; restore it from a backup"),
        (b"\xff\x00garbage", "not an unencrypted PEM private key; restore it from a backup"),
        (KEY.certificate("a").encode(), "not an unencrypted PEM private key; restore it from a backup"),
        (pem_of(Ed25519PrivateKey.generate(), BestAvailableEncryption(b"x")), "not an unencrypted PEM private key"),
        (pem_of(generate_private_key(SECP256R1()), NoEncryption()), "not an Ed25519 key; make one"),
        (Path("/dev/zero"), "not an unencrypted PEM private key"),
    ],
)
def test_invalid_key_file_is_rejected_with_a_remedy(path, content, reason):
    if isinstance(content, Path):
        path.symlink_to(content)
    elif content is not None:
        path.write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        NodeKey.load(path)
    assert str(caught.value).startswith(f"key {path}: {reason}")


# Sealed keys.


@pytest.fixture
def sealed(path, monkeypatch):
    """A key file sealed at the lowest cost."""
    monkeypatch.setattr(keys, "SEAL_PASSES", 1)
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)
    KEY.save(path, b"right")
    return path


def never():
    raise AssertionError("asked for a passphrase")


def reseal(path, change):
    """Change the file's content, under a valid checksum."""
    lines = path.read_bytes().splitlines()
    body = change(base64.b64decode(b"".join(lines[1:-1]))[:-16])
    text = base64.encodebytes(body + blake3(body).digest(length=16))
    path.write_bytes(b"\n".join([lines[0], text.strip(), lines[-1]]))


def test_sealed_key_opens_with_its_passphrase_alone(sealed):
    assert NodeKey.load(sealed, lambda: b"right").sign(b"statement") == SIGNATURE
    for wrong in (b"", b"right ", b"righ", b"Right"):
        with raises("passphrase.wrong", match=f"^key {sealed}: "):
            NodeKey.load(sealed, lambda wrong=wrong: wrong)
    with raises("key.sealed", match=f"^key {sealed}: .*`p2pnode unseal`"):
        NodeKey.load(sealed)


def test_sealed_file_reveals_nothing_and_differs_each_time(sealed, tmp_path):
    KEY.save(tmp_path / "again.pem", b"right")
    one, other = (der(file.read_text()) for file in (sealed, tmp_path / "again.pem"))
    secret = der(KEY.pem().decode())[-32:]
    assert len(one) == 113
    assert one[:9] == other[:9] == bytes([1, 0, 0, 0, 1, 0, 0, 32, 0])
    assert not any(one[at : at + 4] == other[at : at + 4] for at in range(9, 110))
    assert not any(secret[at : at + 3] in one for at in range(30))
    assert stat.S_IMODE(sealed.stat().st_mode) == 0o600


def test_key_is_sealed_and_unsealed_atomically(sealed, monkeypatch):
    KEY.resave(sealed)
    assert sealed.read_bytes() == KEY.pem()
    assert NodeKey.load(sealed, never).public_key == KEY.public_key
    KEY.resave(sealed, b"new")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", lambda *_: (_ for _ in ()).throw(OSError("no power")))
        with pytest.raises(DiskError):
            KEY.resave(sealed)
    assert NodeKey.load(sealed, lambda: b"new").public_key == KEY.public_key


def test_each_guess_of_a_passphrase_costs_3_passes_over_256_mib(monkeypatch, path):
    costs = []
    monkeypatch.setattr(keys.argon2id, "kdf", lambda size, _, salt, *cost: costs.append(cost) or bytes(size))
    KEY.save(path, b"right")
    NodeKey.load(path, lambda: b"right")
    assert costs == [(3, 256 * 2**20)] * 2


def test_damaged_sealed_key_is_rejected_before_the_passphrase_prompt(sealed):
    whole = sealed.read_bytes()
    for at in range(len(whole)):
        for damaged in (whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :], whole[:at]):
            sealed.write_bytes(damaged)
            if damaged.split() == whole.split():
                continue
            with raises("key.damaged", match=f"^key {sealed}: .*restore"):
                NodeKey.load(sealed, never)


@pytest.mark.parametrize(
    ("change", "code", "named"),
    [
        (lambda body: b"\x02" + body[1:], "key.unknown-version", "version 2"),
        (lambda body: body + b"x", "key.unknown-version", "version 1"),
        (lambda body: body[:-1], "key.unknown-version", "version 1"),
        (lambda body: body[:5] + b"\xff\xff\xff\xff" + body[9:], "key.cost-out-of-range", " 4294967295 bytes.* 1 pass"),
        (lambda body: body[:5] + b"\x40\0\0\1" + body[9:], "key.cost-out-of-range", " 1073741825 bytes"),
        (lambda body: body[:5] + b"\0\0\x1f\xff" + body[9:], "key.cost-out-of-range", " 8191 bytes"),
        (lambda body: body[:1] + b"\0\0\0\x11" + body[5:], "key.cost-out-of-range", " 8192 bytes.* 17 passes"),
        (lambda body: body[:1] + b"\0\0\0\0" + body[5:], "key.cost-out-of-range", " 0 passes"),
    ],
)
def test_sealed_key_of_unknown_version_or_cost_is_rejected_before_the_passphrase_prompt(sealed, change, code, named):
    reseal(sealed, change)
    with raises(code, match=f"^key {sealed}: .*{named}"):
        NodeKey.load(sealed, never)


def test_cost_salt_and_nonce_of_a_sealed_key_are_authenticated(sealed):
    whole = sealed.read_bytes()
    for at in (4, 8, *range(9, 97)):
        sealed.write_bytes(whole)
        reseal(sealed, lambda body, at=at: body[:at] + bytes([body[at] ^ 2]) + body[at + 1 :])
        with raises("passphrase.wrong"):
            NodeKey.load(sealed, lambda: b"right")


def test_lack_of_memory_for_a_sealed_key_is_reported(sealed, monkeypatch):
    def kdf(*_):
        raise KdfError("Key derivation failed")

    monkeypatch.setattr(keys.argon2id, "kdf", kdf)
    with raises("key.out-of-memory", match=f"^key {sealed}: .* 8192 bytes"):
        NodeKey.load(sealed, lambda: b"right")


# Certificates.


def test_certificate_is_self_signed_and_always_valid():
    pem = KEY.certificate("node-7")
    certificate = x509.load_pem_x509_certificate(pem.encode())
    assert certified_key(pem, "node-7") == KEY.public_key
    assert certificate_der(pem) == certificate.public_bytes(Encoding.DER) == der(pem)
    assert certificate.subject.rfc4514_string() == certificate.issuer.rfc4514_string() == "CN=node-7"
    assert certificate.version is x509.Version.v3
    certificate.verify_directly_issued_by(certificate)
    assert certificate.not_valid_before_utc <= datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
    assert certificate.not_valid_after_utc.year == 9999


def own_certificate(issuer, *extensions):
    """What the owner of the key could make with another tool."""
    names = [x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]) for name in (issuer, "a")]
    dates = datetime.datetime(2020, 1, 1), datetime.datetime(2030, 1, 1)
    builder = x509.CertificateBuilder(*names, KEY._key.public_key(), 1, *dates)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(KEY._key, None).public_bytes(Encoding.PEM).decode()


@pytest.mark.parametrize(
    "pem",
    [
        KEY.certificate("victim"),
        KEY.certificate("a").strip(),
        "é\n" + KEY.certificate("a"),
        own_certificate("victim"),
        own_certificate("a", x509.BasicConstraints(ca=True, path_length=None)),
    ],
    ids=["name of another", "no line end", "not ASCII", "other issuer", "extension"],
)
def test_certificate_that_could_harm_the_links_of_others_is_rejected(pem):
    """With it, OpenSSL refuses the text of all certificates, or looks up another member's certificate in vain."""
    assert certified_key(own_certificate("a"), "a") == KEY.public_key
    with pytest.raises(ValueError, match="the certificate"):
        certified_key(pem, "a")


def test_only_a_single_ed25519_certificate_is_accepted():
    foreign = generate_private_key(SECP256R1())
    name = x509.Name([])
    dates = datetime.datetime(2020, 1, 1), datetime.datetime(2030, 1, 1)
    builder = x509.CertificateBuilder(name, name, foreign.public_key(), 1, *dates)
    for pem in (
        "",
        "garbage",
        "\ud800",
        armoured("CERTIFICATE", b"\x30\x00"),
        KEY.certificate("a") + NodeKey.generate().certificate("b"),
        builder.sign(foreign, SHA256()).public_bytes(Encoding.PEM).decode(),
        foreign.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
    ):
        with pytest.raises(ValueError, match=r"."):
            certified_key(pem, "a")


# Signatures.


def test_signature_is_valid_for_one_member_and_one_statement():
    assert VERIFY(1, b"statement", SIGNATURE)
    assert not VERIFY(0, b"statement", SIGNATURE)
    assert not VERIFY(1, b"statement ", SIGNATURE)
    assert not any(VERIFY(1, b"statement", flipped) for flipped in flips(SIGNATURE, (1, 128)))


def test_signature_has_one_encoding():
    """S plus the group order is the second solution, which RFC 8032, 5.1.7 forbids."""
    other = SIGNATURE[:32] + (int.from_bytes(SIGNATURE[32:], "little") + ORDER).to_bytes(32, "little")
    assert not VERIFY(1, b"statement", other)


@given(
    st.integers(),
    st.binary(max_size=80),
    st.binary(max_size=330) | st.binary(min_size=64, max_size=64) | st.binary(min_size=128, max_size=128),
)
def test_verifier_never_raises_on_malformed_input(member, statement, signature):
    assert VERIFY(member, statement, signature) is False
    assert VERIFY(member, b"statement", SIGNATURE) is (member == 1)


def test_small_order_keys_verify_nothing():
    neutral = (1).to_bytes(32, "little")
    for key in (bytes(32), neutral):
        assert not SignatureVerifier([key])(0, b"anything", neutral + bytes(32))


BATCH = sign_batch(KEY.sign, [b"one", b"two", b"three"])[b"two"]


def test_batch_signature_is_valid_for_its_signer_and_statements_only():
    for statement in (b"one", b"two", b"three"):
        assert VERIFY(1, statement, BATCH)
        assert not VERIFY(0, statement, BATCH)
    for statement in (b"four", b"", BATCH, DOMAIN + BATCH[64:]):
        assert not VERIFY(1, statement, BATCH)


def test_batch_signature_with_other_hashes_is_invalid():
    signature, hashes = BATCH[:64], [BATCH[begin : begin + 32] for begin in range(64, len(BATCH), 32)]
    added = sorted([*hashes, blake3(b"four").digest()])
    for changed in (added, hashes[1:], hashes[:-1], hashes[::-1], [*hashes, hashes[-1]]):
        for statement in (b"one", b"two", b"three", b"four"):
            assert not VERIFY(1, statement, signature + b"".join(changed))
    assert not VERIFY(1, b"two", bytes(64) + BATCH[64:])
    assert not VERIFY(1, b"two", KEY.sign(BATCH[64:]) + BATCH[64:]), "outside its domain"


def test_batch_signature_is_verified_once_for_all_statements(monkeypatch):
    calls = []

    def counting(*arguments):
        calls.append(arguments)
        return crypto_sign_open(*arguments)

    verify = SignatureVerifier([KEY.public_key])
    monkeypatch.setattr(keys, "crypto_sign_open", counting)
    signatures = sign_batch(KEY.sign, [b"%d" % number for number in range(8)])
    for _ in range(2):
        assert all(verify(0, statement, signature) for statement, signature in signatures.items())
        assert len(calls) == 1
    for _ in range(2):
        assert not verify(0, b"0", bytes(64) + signatures[b"0"][64:])
        assert len(calls) == 2


def test_large_networks_accept_no_batch_signature():
    """A Byzantine node's would make the certificates of honest members exceed a message."""
    for members, valid in ((BATCH_MEMBERS_MAX, True), (BATCH_MEMBERS_MAX + 1, False)):
        assert SignatureVerifier([KEY.public_key] * members)(0, b"two", BATCH) is valid


def counting_cache(most=10):
    calls = []
    return calls, VerificationCache(lambda *signed: calls.append(signed) or VERIFY(*signed), most)


def test_only_remembered_valid_signatures_are_not_verified_again():
    calls, cache = counting_cache()
    valid = (1, b"statement", SIGNATURE)
    assert cache.check([valid])
    assert not cache._valid, "any thread may check"
    cache.remember([valid])
    calls.clear()
    assert cache(*valid)
    assert calls == []
    for other in ((0, b"statement", SIGNATURE), (1, b"other", SIGNATURE), (1, b"statement", SIGNATURE[::-1])):
        assert not cache(*other)
        assert not cache(*other)
    assert len(calls) == 6


def test_batch_signature_is_checked_once_and_takes_no_room_from_plain_ones():
    checks = []
    verifier = SignatureVerifier([KEY.public_key], lambda check: lambda *one: checks.append(one) or check(*one))
    cache = VerificationCache(verifier, 1)
    plain = (0, b"plain", KEY.sign(b"plain"))
    asked = [plain, (0, b"one", BATCH), (0, b"two", BATCH), (0, b"plain", BATCH), plain]
    assert [cache(*signed) for signed in asked] == [True, True, True, False, True]
    assert len(checks) == 2


def test_full_cache_forgets_the_oldest_signatures():
    _, cache = counting_cache(most=3)
    signed = [(member, b"other", SIGNATURE) for member in range(5)]
    for each in signed:
        cache.remember([each])
    assert [cache(*each) for each in signed] == [False, False, True, True, True]
    cache.remember(signed)
    assert len(cache._valid) == 3


@pytest.mark.parametrize("most", [1, 10])
def test_cache_answers_as_the_verifier_whatever_it_was_asked_before(most):
    questions = list(product((0, 1), (b"statement", b"one", b"two", b""), (SIGNATURE, BATCH, BATCH[:64], BATCH[:-32])))
    valid = {(1, b"statement", SIGNATURE), (1, b"one", BATCH), (1, b"two", BATCH)}
    for earlier in questions:
        _, cache = counting_cache(most)
        for signed in questions:
            assert (cache(*earlier), cache(*signed)) == (earlier in valid, signed in valid)
