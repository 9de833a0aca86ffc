"""Finds the certificate authorities that the host trusts, as Go does. Source: Go crypto/x509/root_unix.go.

OpenSSL's own search is not enough. It looks where it was built, which for a bundled interpreter is not the host's
store, and in a directory it finds only files that are named after a hash.
"""

import os
from collections.abc import Iterator

from engine.lib.files import is_file, names_in

BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora
    "/etc/ssl/ca-bundle.pem",  # openSUSE
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL
    "/etc/ssl/cert.pem",  # Alpine
)
DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs")
_BEGIN = b"-----BEGIN CERTIFICATE-----"
_END = b"-----END CERTIFICATE-----"


def authority_locations() -> list[str]:
    """Return the host's bundle, if it has one, and then its directories of certificates, which may be missing.

    `SSL_CERT_FILE` replaces the first, and `SSL_CERT_DIR`, a list with colons, the others.
    """
    named_bundle = os.environ.get("SSL_CERT_FILE")
    bundles = [path for path in ([named_bundle] if named_bundle else BUNDLES) if _is_file(path)]
    named_directories = [path for path in os.environ.get("SSL_CERT_DIR", "").split(":") if path]
    return [os.path.abspath(path) for path in (*bundles[:1], *(named_directories or DIRECTORIES))]


def authority_files() -> list[str]:
    """Return files that together have all of the host's authorities. Unreadable ones are left out.

    These are usually the bundle and the files that were copied beside it. A file that adds no certificate is left out,
    because parsing each certificate three times would be slow.
    """
    files = []
    known: set[bytes] = set()
    for path in _candidates():
        if added := _certificates_in(path) - known:
            known |= added
            files.append(path)
    return files


def _candidates() -> Iterator[str]:
    for location in authority_locations():
        try:
            paths = [location] if is_file(location) else [f"{location}/{name}" for name in names_in(location)]
        except OSError:
            continue
        yield from filter(_is_file, paths)


def _is_file(path: str) -> bool:
    try:
        return is_file(path)
    except OSError:  # such as a link into a folder that a rootless engine may not enter
        return False


def _certificates_in(path: str) -> set[bytes]:
    """Return the Base64 text of each certificate in a PEM file."""
    try:
        with open(path, "rb") as file:
            _, *blocks = file.read().split(_BEGIN)
    except OSError:
        return set()
    return {block.partition(_END)[0].translate(None, b" \t\r\n") for block in blocks}
