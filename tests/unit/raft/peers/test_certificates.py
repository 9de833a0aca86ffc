"""Certificates and join tokens of a cluster, and invalid ones."""

import base64
import contextlib
import datetime
from collections.abc import Callable

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from hypothesis import given
from hypothesis import strategies as st

from engine.aggregates.values.swarm.cluster import Role
from engine.raft.peers import certificates
from engine.raft.peers.certificates import InvalidCertificateError
from tests.support.cpu_time import cpu_time_s
from tests.support.parts.peer_certificates import ECDSA, IS_CA, NO_NAME, NOW, brought, der

ROOT = certificates.new_root(NOW)


def signed(root: certificates.Root = ROOT, role: Role = Role.WORKER) -> bytes:
    request = certificates.request_of(certificates.new_key())
    return certificates.sign(root, request, node_id="n", role=role, cluster_id="c", now=NOW, expiry_s=3600)


def test_a_node_is_identified_by_its_certificate() -> None:
    identity = certificates.identity_of(signed(role=Role.MANAGER))
    assert identity[:3] == ("n", Role.MANAGER, "c")
    assert identity.not_after - NOW == datetime.timedelta(hours=1)
    x509.load_pem_x509_certificate(signed()).verify_directly_issued_by(
        x509.load_pem_x509_certificate(ROOT.trust.certificate.encode())
    )


def test_a_join_token_names_its_root_certificate() -> None:
    token = certificates.join_token(ROOT.trust.certificate, b"\1" * 16)
    assert token.startswith("SWMTKN-1-")
    assert [len(part) for part in token.split("-")] == [6, 1, 50, 25]
    assert certificates.check_root(token, ROOT.trust.certificate)
    assert not certificates.check_root(token, certificates.new_root(NOW).trust.certificate)
    assert not certificates.is_token(token[:-1])


def test_a_root_certificate_supplied_by_a_user_is_validated() -> None:
    """With Docker's message."""
    other = certificates.new_root(NOW)
    pem, key = ROOT.trust.certificate, ROOT.key.decode()
    assert certificates.root_of(pem, key, NOW).trust == ROOT.trust
    for certificate, private, message in (
        ("", key, "the signing CA cert must also be provided"),
        (pem, other.key.decode(), "certificate key mismatch"),
        (pem + other.trust.certificate, key, "cannot contain multiple certificates"),
        (pem, "rubbish", "could not parse"),
        ("rubbish", key, "could not parse"),
    ):
        with pytest.raises(InvalidCertificateError, match=message):
            certificates.root_of(certificate, private, NOW)
    with pytest.raises(InvalidCertificateError, match="expires too soon"):
        certificates.root_of(pem, key, NOW + datetime.timedelta(days=19.5 * 365))


def test_a_root_under_which_no_node_could_connect_is_refused() -> None:
    for extensions, options, message in (
        ((), {}, "not a CA certificate"),
        ((x509.BasicConstraints(ca=False, path_length=None),), {}, "not a CA certificate"),
        ((IS_CA, certificates._usage(signs_certificates=False)), {}, "may not sign"),
        ((IS_CA, x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH])), {}, "client authentication"),
        ((IS_CA, x509.NameConstraints([x509.DNSName("example.org")], None)), {}, "constrain names"),
        ((IS_CA, x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), b"")), {}, "unknown critical"),
        ((IS_CA, x509.NameConstraints(None, [x509.DNSName("")])), {}, "constrain names"),
        ((IS_CA, x509.IssuerAlternativeName([x509.DNSName("example.org")])), {}, "unknown critical"),
        ((IS_CA, x509.SubjectAlternativeName([x509.DNSName("example.org")] * 1000)), {}, "is longer than"),
        ((IS_CA,), {"key": ec.generate_private_key(ec.SECP224R1())}, "at least 256 bits"),
        ((IS_CA,), {"begins_in_days": 1}, "not valid yet"),
    ):
        with pytest.raises(InvalidCertificateError, match=message):
            brought(*extensions, **options)


@given(st.binary(max_size=200), st.integers(0, 600), st.integers(0, 255))
def test_damaged_bytes_are_refused(noise: bytes, at: int, byte: int) -> None:
    """Invalid data from an unknown joining host is refused, and nothing else fails."""
    request, certificate = bytearray(certificates.request_of(certificates.new_key())), bytearray(signed())
    for damaged in (request, certificate):
        damaged[at % len(damaged)] = byte
    for data in (noise, bytes(request), bytes(certificate)):
        for read in (certificates.identity_of, _sign):
            with contextlib.suppress(InvalidCertificateError):
                read(data)


def _sign(request: bytes) -> None:
    certificates.sign(ROOT, request, node_id="n", role=Role.WORKER, cluster_id="c", now=NOW, expiry_s=3600)


def with_slow_key(kind: str, before: bytes, after: bytes = b"") -> bytes:
    """Return PEM with a Diffie-Hellman key. Loading it tests a prime: this one for seconds, a longer for minutes."""
    prime = der(2, (2**4423 - 1).to_bytes(553, "big"))
    algorithm = der(0x30, der(6, bytes.fromhex("2a864886f70d010301")), der(0x30, prime, der(2, b"\2")))
    key = der(0x30, algorithm, der(3, b"\0", der(2, b"\5")))
    encoded = base64.encodebytes(der(0x30, der(0x30, before, key, after), ECDSA, der(3, b"\0x"))).decode()
    return f"-----BEGIN {kind}-----\n{encoded}-----END {kind}-----\n".encode()


def check_quick_refusal(read: Callable[[], object], message: str) -> None:
    def attempt() -> None:
        with pytest.raises(InvalidCertificateError, match=message):
            read()

    assert cpu_time_s(attempt) < 0.2


def test_the_key_of_a_signing_request_is_loaded_only_if_it_is_an_elliptic_curve_key() -> None:
    request = with_slow_key("CERTIFICATE REQUEST", der(2, b"\0") + NO_NAME, der(0xA0))
    check_quick_refusal(lambda: _sign(request), "elliptic curve")
    check_quick_refusal(lambda: certificates.check_request(request), "elliptic curve")


def test_the_key_of_a_root_is_not_loaded_unless_it_can_sign() -> None:
    times = der(0x30, der(0x17, b"250101000000Z"), der(0x17, b"450101000000Z"))
    root = with_slow_key("CERTIFICATE", der(2, b"\1") + ECDSA + NO_NAME + times + NO_NAME)
    check_quick_refusal(lambda: certificates.root_of(root.decode(), "", NOW), "cannot sign")


def test_a_private_key_is_not_loaded_unless_it_can_sign() -> None:
    prime = der(2, (2**4423 - 1).to_bytes(553, "big"))
    algorithm = der(0x30, der(6, bytes.fromhex("2a864886f70d010301")), der(0x30, prime, der(2, b"\2")))
    key = base64.encodebytes(der(0x30, der(2, b"\0"), algorithm, der(4, der(2, b"\5")))).decode()
    pem = f"-----BEGIN PRIVATE KEY-----\n{key}-----END PRIVATE KEY-----"
    check_quick_refusal(lambda: certificates.root_of(ROOT.trust.certificate, pem, NOW), "must be an ECDSA or RSA key")


def test_an_rsa_key_in_either_format_is_checked_without_tests_of_its_primes() -> None:
    key = rsa.generate_private_key(65537, 2048)
    root, parts = brought(IS_CA, key=key), key.private_numbers()
    unencrypted = (
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )
    assert certificates.root_of(root.trust.certificate, key.private_bytes(*unencrypted).decode(), NOW) == root
    wrong = rsa.RSAPrivateNumbers(
        parts.p, parts.q, parts.d, parts.dmp1 + 2, parts.dmq1, parts.iqmp, parts.public_numbers
    ).private_key(unsafe_skip_rsa_key_validation=True)
    with pytest.raises(InvalidCertificateError, match="mismatch"):
        certificates.root_of(root.trust.certificate, wrong.private_bytes(*unencrypted).decode(), NOW)


def test_a_malformed_certificate_of_an_unverified_server_causes_at_most_a_refusal() -> None:
    """A node that joins reads it before it has a root."""
    encoded = x509.load_pem_x509_certificate(signed()).public_bytes(serialization.Encoding.DER)
    version, name = b"\xa0\3\2\1", b"\6\3\x55\4\x0b"
    for old, new in ((version + b"\2", version + b"\7"), (name + b"\x0c\x0cs", name + b"\3\x0c\0")):
        with pytest.raises(InvalidCertificateError):
            certificates.identity_of(encoded.replace(old, new))
