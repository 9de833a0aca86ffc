"""TLS contexts for connections to other programs."""

import contextlib
import ssl

from engine.lib.tls.authorities import authority_files


def client_context(authorities_file: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the certificates in a file, or by default those of the host.

    Python's default context refuses many certificates of private authorities, such as those without an
    authority key identifier. Docker accepts them, and so does this context. Like Docker, it also trusts a given
    certificate that is not a root: that of an intermediate authority, or of the server itself.

    Raises:
        OSError: If the file cannot be loaded. ssl.SSLError is one.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if authorities_file:
        context.load_verify_locations(authorities_file)
    else:
        for path in authority_files():
            with contextlib.suppress(OSError):  # One damaged file must not end the trust in all others.
                context.load_verify_locations(path)
    return context
