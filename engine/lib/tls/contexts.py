"""TLS contexts for connections to other programs."""

import ssl


def client_context(authorities_file: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the certificates in a file, or by default those of the host.

    Since Python 3.13, the default context refuses many certificates of private authorities, such as those without an
    authority key identifier. Docker accepts them, and so does this context. Like Docker, it also trusts a given
    certificate that is not a root: that of an intermediate authority, or of the server itself.

    Raises:
        OSError: If the file cannot be loaded. ssl.SSLError is one.
    """
    context = ssl.create_default_context(cafile=authorities_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
