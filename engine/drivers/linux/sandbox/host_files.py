"""The files of the host that a confined process needs to load code, look up names and check certificates."""

import os
import sys
from collections.abc import Iterable

from engine.drivers.linux.supervisor.confinement.plans import Mount
from engine.lib.tls.authorities import authority_locations

PROGRAM_DIRECTORIES = ("/bin", "/lib", "/lib64", "/nix/store", "/usr")
SETTINGS = """
    /etc/alternatives /etc/ca-certificates /etc/crypto-policies /etc/gai.conf /etc/gnutls /etc/host.conf /etc/hosts
    /etc/ld.so.cache /etc/nsswitch.conf /etc/passwd /etc/pki/ca-trust /etc/pki/tls/cert.pem /etc/pki/tls/certs
    /etc/pki/tls/openssl.cnf /etc/resolv.conf /etc/services /etc/ssl/cert.pem /etc/ssl/certs /etc/ssl/openssl.cnf
    /var/lib/ca-certificates
""".split()
"""Never a directory with private keys. ssh refuses to run for a user that is not in /etc/passwd."""


def interpreter_mounts(code: Iterable[str], files: Iterable[str] = ()) -> list[Mount]:
    """Return the read-only mounts with which this interpreter can still import modules and use TLS.

    Args:
        code: The directories of modules, besides the standard library.
        files: Other absolute paths. Like all the rest, each keeps its path, and may be missing.
    """
    libraries = {*PROGRAM_DIRECTORIES, f"{sys.base_prefix}/lib", f"{sys.base_prefix}/{sys.platlibdir}", *code}
    settings = {*SETTINGS, "/etc/localtime", *authority_locations(), *files}
    mounts: list[Mount] = []
    for path in sorted(map(os.path.abspath, libraries | settings)):
        if not any(f"{path}/".startswith(f"{mount['target']}/") for mount in mounts):
            mounts.append({"source": path, "target": path, "optional": True, "executable": path in libraries})
    return mounts
