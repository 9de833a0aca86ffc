"""A cluster's certificates and join tokens. Pure, except for the randomness of new keys.

Owns: the root that signs, certificates of nodes (CN: the node's id; OU: its role; O: the cluster's id), and the tokens
with which a node can request one. Does not know: connections, and which nodes are admitted. Source: swarmkit
ca/certificates.go, ca/config.go.
"""

import base64
import contextlib
import datetime
import hashlib
import hmac
from collections.abc import Sequence
from typing import NamedTuple, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, PublicKeyAlgorithmOID

from engine.aggregates.values.swarm.cluster import NodeID, Role, SwarmID, TrustRoot, base36
from engine.lib.gocompat import regexp

ROOT_NAME = "swarm-ca"
ROOT_DAYS = 20 * 365
ROOT_DAYS_MIN = 365
ROOT_BYTES_MAX = 6 << 10
"""The size of a root as PEM. Each heartbeat has the root and its subject, and one that is too long ends its session."""
RSA_BITS_MIN = 2048
CURVE_BITS_MIN = 256
RSA_BITS_MAX = 8192
"""As in Go's TLS. A signature with such a key takes the event loop some tens of milliseconds."""
BACKDATED = datetime.timedelta(hours=1)
"""Certificates are valid from this long before their creation, because clocks of nodes differ."""
ROOT_START = datetime.datetime.fromtimestamp(0, datetime.UTC)
"""A root is never renewed, so a start taken from a clock that is ahead would lock all nodes out until then."""
DIGEST_DIGITS = 50
SECRET_DIGITS = 25
SECRET_BYTES = 16
ROLE_NAMES = {Role.MANAGER: "swarm-manager", Role.WORKER: "swarm-worker"}
_TOKEN = regexp.compile(r"SWMTKN-1-([0-9a-z]{50})-([0-9a-z]{25})")
_KEY = regexp.compile(r"-----BEGIN ((?:EC |RSA )?PRIVATE KEY)-----([\s\w+/=]+)-----END ((?:EC |RSA )?PRIVATE KEY)-----")
_KEY_KINDS = (bytes.fromhex("06072a8648ce3d0201"), bytes.fromhex("06092a864886f70d0101"))
"""In DER: the identifier of elliptic curves, and the beginning of those of RSA. PKCS #8 has it in its first bytes."""
_SERVER_AND_CLIENT = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_SIGNING_KINDS = (
    PublicKeyAlgorithmOID.EC_PUBLIC_KEY,
    PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5,
    PublicKeyAlgorithmOID.RSASSA_PSS,
    PublicKeyAlgorithmOID.ED25519,
    PublicKeyAlgorithmOID.ED448,
)
_MAY_BE_CRITICAL = (
    x509.BasicConstraints
    | x509.KeyUsage
    | x509.ExtendedKeyUsage
    | x509.SubjectAlternativeName
    | x509.NameConstraints
    | x509.CertificatePolicies
    | x509.PolicyConstraints
    | x509.InhibitAnyPolicy
    | x509.CRLDistributionPoints
)
"""OpenSSL refuses a certificate with another critical extension."""
_SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


class InvalidCertificateError(ValueError):
    """An invalid certificate, key or request. The message is the reason."""


class Identity(NamedTuple):
    """The contents of a node's certificate.

    Attributes:
        not_before: The start of its validity, in UTC.
        not_after: The end of its validity, in UTC.
        peer: A manager's Raft id; 0 for a worker.
    """

    node_id: NodeID
    role: Role
    cluster_id: SwarmID
    not_before: datetime.datetime
    not_after: datetime.datetime
    peer: int = 0


class Root(NamedTuple):
    """A root certificate with its private key.

    Attributes:
        key: The private key as PEM; empty if only an external CA has it.
    """

    trust: TrustRoot
    key: bytes


def new_root(now: datetime.datetime) -> Root:
    """Return a self-signed certificate that expires in 20 years."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, ROOT_NAME)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(ROOT_START)
        .not_valid_after(now + datetime.timedelta(days=ROOT_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return Root(_trust(certificate), _pem(key))


def root_of(certificate: str, key: str, now: datetime.datetime) -> Root:
    """Return the root that a user supplied as PEM, or a new one if there is none.

    Raises:
        InvalidCertificateError: The root is unusable. The message is Docker's.
    """
    if not certificate and not key:
        return new_root(now)
    if not certificate:
        raise InvalidCertificateError("if a signing CA key is provided, the signing CA cert must also be provided")
    try:
        parsed = x509.load_pem_x509_certificates(certificate.encode())
        flaw = _root_problem(parsed[0], now)
        trust = TrustRoot() if flaw else _trust(parsed[0])
        private_key = _parse_user_key(key) if key and not flaw else None
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension) as error:
        raise InvalidCertificateError("could not parse the desired CA certificate") from error
    if len(parsed) != 1:
        raise InvalidCertificateError("the desired CA certificate cannot contain multiple certificates")
    if parsed[0].not_valid_after_utc < now + datetime.timedelta(days=ROOT_DAYS_MIN):
        raise InvalidCertificateError("CA certificate expires too soon")
    if flaw:
        raise InvalidCertificateError(f"the desired CA certificate {flaw}")
    if not key:
        return Root(trust, b"")
    if private_key is None:
        raise InvalidCertificateError("the key of the desired CA certificate must be an ECDSA or RSA key")
    if _public(private_key.public_key()) != trust.public_key or not _is_consistent(private_key):
        raise InvalidCertificateError("certificate key mismatch")
    return Root(trust, _pem(private_key))


def _parse_user_key(text: str) -> _SigningKey | None:
    """Return a user's private key; None for another kind of key, which is not loaded (see `_key_of_request`)."""
    block = _KEY.search(text[: 4 * ROOT_BYTES_MAX])
    if block is None or block[1] != block[3]:
        raise ValueError("no unencrypted private key was found")
    head = base64.b64decode(block[2])[:24]
    if block[1] == "PRIVATE KEY" and not any(kind in head for kind in _KEY_KINDS):
        return None
    return _load_private_key(block[0].encode())


def _is_consistent(key: _SigningKey) -> bool:
    """Whether the parts of an RSA key fit together. The library's own check also tests both primes, for seconds."""
    if not isinstance(key, rsa.RSAPrivateKey):
        return True
    numbers = key.private_numbers()
    public = numbers.public_numbers
    p = numbers.p
    q = numbers.q
    if min(p, q) < 3 or p * q != public.n or numbers.iqmp * q % p != 1 or numbers.d >= public.n:
        return False
    exponents = (numbers.dmp1, p - 1), (numbers.dmq1, q - 1)
    return all(exponent == numbers.d % order and exponent * public.e % order == 1 for exponent, order in exponents)


def _root_problem(root: x509.Certificate, now: datetime.datetime) -> str:
    """Return why TLS would refuse what this root signs; "" if it would not.

    A rotation to such a root would succeed over the open connections, and afterwards no node could connect.
    """
    if root.public_key_algorithm_oid not in _SIGNING_KINDS:  # first: see `_key_of_request`
        return "has a type of key that cannot sign"
    if len(root.public_bytes(Encoding.PEM)) > ROOT_BYTES_MAX:
        return f"is longer than {ROOT_BYTES_MAX} bytes"
    is_authority = False
    for extension in root.extensions:
        match extension.value:
            case x509.BasicConstraints(ca=True):
                is_authority = True
            case x509.KeyUsage(key_cert_sign=False):
                return "may not sign certificates"
            case x509.NameConstraints(permitted_subtrees=[_, *_]):
                return "must not constrain names"
            case x509.NameConstraints(excluded_subtrees=[*names]) if any(map(_may_cover_a_node, names)):
                return "must not constrain names"
            case other if extension.critical and not isinstance(other, _MAY_BE_CRITICAL):
                return "has an unknown critical extension"
    match root.public_key():
        case rsa.RSAPublicKey(key_size=bits) if bits < RSA_BITS_MIN:
            return f"needs a key of at least {RSA_BITS_MIN} bits"
        case rsa.RSAPublicKey(key_size=bits) if bits > RSA_BITS_MAX:
            return f"needs a key of at most {RSA_BITS_MAX} bits"
        case ec.EllipticCurvePublicKey(key_size=bits) if bits < CURVE_BITS_MIN:
            return f"needs a key of at least {CURVE_BITS_MIN} bits"
    if root.not_valid_before_utc > now:
        return "is not valid yet"
    if not _allows_server_and_client(root):
        return "must allow server and client authentication"
    return "" if is_authority else "is not a CA certificate"


def _may_cover_a_node(name: x509.GeneralName) -> bool:
    """Return whether a name constraint could apply to a node. The DNS names of nodes have no dot."""
    return isinstance(name, x509.DirectoryName) or (isinstance(name, x509.DNSName) and "." not in name.value)


def _allows_server_and_client(certificate: x509.Certificate) -> bool:
    usages = (
        extension.value for extension in certificate.extensions if isinstance(extension.value, x509.ExtendedKeyUsage)
    )
    return all(set(usage).issuperset(_SERVER_AND_CLIENT) for usage in usages)


def cross_signed(old: Root, new: TrustRoot) -> str:
    """Return the new root as an intermediate certificate of the old one (PEM).

    A node that trusts only the old root then trusts certificates of the new one.
    """
    certificate = x509.load_pem_x509_certificate(new.certificate.encode())
    signer = x509.load_pem_x509_certificate(old.trust.certificate.encode())
    signed = (
        x509.CertificateBuilder()
        .subject_name(certificate.subject)
        .issuer_name(signer.subject)
        .public_key(certificate.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(certificate.not_valid_before_utc)
        .not_valid_after(certificate.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(_key_id(certificate), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(_key_id(signer)), critical=False)
        .sign(_load_private_key(old.key), hashes.SHA256())
    )
    return signed.public_bytes(Encoding.PEM).decode()


def new_key() -> bytes:
    """Return a private key (PEM)."""
    return _pem(ec.generate_private_key(ec.SECP256R1()))


def request_of(key: bytes, like: str = "") -> bytes:
    """Return a certificate signing request (PEM). The signer determines the certificate's contents.

    Args:
        key: The private key, PEM.
        like: A certificate whose subject is requested, PEM; by default the subject is empty.
    """
    subject = x509.load_pem_x509_certificate(like.encode()).subject if like else x509.Name([])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    return builder.sign(_load_private_key(key), hashes.SHA256()).public_bytes(Encoding.PEM)


def sign(
    root: Root,
    request: bytes,
    *,
    node_id: NodeID,
    role: Role,
    cluster_id: SwarmID,
    now: datetime.datetime,
    expiry_s: float,
    peer: int = 0,
) -> bytes:
    """Return a node's certificate (PEM). Raises InvalidCertificateError for an invalid request."""
    public_key = _key_of_request(request)
    signer = x509.load_pem_x509_certificate(root.trust.certificate.encode())
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, ROLE_NAMES[role]),
            x509.NameAttribute(NameOID.COMMON_NAME, node_id),
            x509.NameAttribute(NameOID.SERIAL_NUMBER, str(peer)),
        ]
    )
    names = [x509.DNSName(ROLE_NAMES[role]), x509.DNSName(node_id)]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(signer.subject)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + datetime.timedelta(seconds=expiry_s))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(_SERVER_AND_CLIENT), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(_key_id(signer)), critical=False)
        .sign(_load_private_key(root.key), hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM)


def _key_of_request(request: bytes) -> ec.EllipticCurvePublicKey:
    """Return the public key of a valid request.

    The kind is checked before the key is loaded, which takes minutes for a Diffie-Hellman key.
    """
    try:
        csr = x509.load_pem_x509_csr(request)
        kind = csr.public_key_algorithm_oid  # type: ignore[attr-defined]  # missing in the library's stubs
        is_elliptic = kind == PublicKeyAlgorithmOID.EC_PUBLIC_KEY
        if is_elliptic and csr.is_signature_valid:
            return cast(ec.EllipticCurvePublicKey, csr.public_key())
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidCertificateError("the certificate request cannot be read") from error
    if is_elliptic:
        raise InvalidCertificateError("the certificate request is not signed by its key")
    raise InvalidCertificateError("the key of a certificate request must be an elliptic curve key")


def check_request(request: bytes) -> None:
    """Check a node's request before an external CA sees it.

    Raises:
        InvalidCertificateError: It is invalid, or asks for a name or an extension, which that CA might grant.
    """
    _key_of_request(request)
    try:
        csr = x509.load_pem_x509_csr(request)
        is_bare = request.isascii() and request.count(b"-----BEGIN") == 1 and not csr.subject and not csr.attributes
    except (ValueError, TypeError, KeyError) as error:
        raise InvalidCertificateError("the certificate request cannot be read") from error
    if not is_bare:
        raise InvalidCertificateError("a certificate request must not ask for names or extensions")


def checked_reply(certificate: str, request: bytes, root: str) -> bytes:
    """Return the first certificate (PEM) of an external CA's reply.

    Raises:
        InvalidCertificateError: The root has not signed it for the request's key, or its usage is too narrow.
    """
    try:
        signed = x509.load_pem_x509_certificate(certificate.encode())
        signed.verify_directly_issued_by(x509.load_pem_x509_certificate(root.encode()))
        key_matches = _has_key(signed, x509.load_pem_x509_csr(request).public_key())
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidCertificateError("its reply is not a certificate issued by the swarm's root CA") from error
    if not key_matches:
        raise InvalidCertificateError("its certificate is for another key")
    if not _allows_server_and_client(signed):
        raise InvalidCertificateError("its certificates must allow server and client authentication")
    return signed.public_bytes(Encoding.PEM)


def is_for_key(certificate: bytes, key: bytes) -> bool:
    """Whether a certificate (PEM) can be read, and belongs to a private key."""
    try:
        return _has_key(x509.load_pem_x509_certificate(certificate), _load_private_key(key).public_key())
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        return False


def _has_key(certificate: x509.Certificate, key: PublicKeyTypes) -> bool:
    """Compare the keys, after checking the kind (see `_key_of_request`)."""
    return certificate.public_key_algorithm_oid in _SIGNING_KINDS and certificate.public_key() == key


def identity_of(certificate: bytes) -> Identity:
    """Return the contents of a node's certificate (DER or PEM), whose signature TLS has checked.

    Raises:
        InvalidCertificateError: It is not a node's certificate.
    """
    try:
        is_pem = certificate.startswith(b"-----")
        parsed = x509.load_pem_x509_certificate(certificate) if is_pem else x509.load_der_x509_certificate(certificate)
        values = {attribute.oid: str(attribute.value) for attribute in parsed.subject}
        role = next(role for role, name in ROLE_NAMES.items() if name == values[NameOID.ORGANIZATIONAL_UNIT_NAME])
        return Identity(
            NodeID(values[NameOID.COMMON_NAME]),
            role,
            SwarmID(values[NameOID.ORGANIZATION_NAME]),
            parsed.not_valid_before_utc,
            parsed.not_valid_after_utc,
            int(values.get(NameOID.SERIAL_NUMBER, 0)),
        )
    except (ValueError, TypeError, KeyError, StopIteration, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidCertificateError("this is not a node certificate") from error


def signer_of(certificate: bytes, roots: Sequence[str]) -> TrustRoot | None:
    """Return the root that signed a node's certificate. Raises InvalidCertificateError."""
    signed = x509.load_pem_x509_certificate(certificate)
    for root in roots:
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            signed.verify_directly_issued_by(x509.load_pem_x509_certificate(root.encode()))
            return trust_in(root)
    return None


def trust_in(certificate: str) -> TrustRoot:
    """Return a root certificate (PEM) with the parts of it that clients show. Raises InvalidCertificateError."""
    try:
        return _trust(x509.load_pem_x509_certificate(certificate.encode()))
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidCertificateError("this is not a root certificate") from error


# -- join tokens -------------------------------------------------------------------------------------------------------


def join_token(root_certificate: str, random: bytes) -> str:
    """Return `SWMTKN-1-<digest of the root certificate>-<secret>`, with a secret from SECRET_BYTES of `random`."""
    return f"SWMTKN-1-{_digest(root_certificate)}-{base36(random, SECRET_DIGITS)}"


def check_root(token: str, root_certificate: str) -> bool:
    """Whether a token belongs to this root. Raises ValueError for an invalid token."""
    return hmac.compare_digest(_token_parts(token)[0], _digest(root_certificate))


def is_token(token: str) -> bool:
    return _TOKEN.fullmatch(token) is not None


def _token_parts(token: str) -> tuple[str, str]:
    match = _TOKEN.fullmatch(token)
    if match is None:
        raise ValueError("invalid join token")
    return match[1], match[2]


def _digest(root_certificate: str) -> str:
    return base36(hashlib.sha256(root_certificate.encode()).digest(), DIGEST_DIGITS)


def _trust(certificate: x509.Certificate) -> TrustRoot:
    public_key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    pem = certificate.public_bytes(Encoding.PEM).decode()
    return TrustRoot(certificate=pem, subject=certificate.subject.public_bytes(), public_key=public_key)


def _key_id(root: x509.Certificate) -> x509.SubjectKeyIdentifier:
    """TLS finds an issuer by this value, which a user's root may have computed in any way (RFC 5280, 4.2.1.2)."""
    try:
        return root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.SubjectKeyIdentifier.from_public_key(root.public_key())


def _load_private_key(key: bytes) -> _SigningKey:
    """Load a key without validating it; `root_of` checks an RSA key once."""
    return cast(_SigningKey, serialization.load_pem_private_key(key, None, unsafe_skip_rsa_key_validation=True))


def _pem(key: _SigningKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _public(key: PublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
