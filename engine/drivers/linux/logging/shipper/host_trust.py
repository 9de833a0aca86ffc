"""Makes the library requests, which google-auth uses, trust the host's authorities in place of its own list."""

from typing import Any, override

from requests import PreparedRequest, Session
from requests.adapters import HTTPAdapter

from engine.drivers.linux.logging.shipper.bounded_http import host_context


def trust_host(session: Session, retries: int = 0) -> Session:
    """Return the session, changed. A file in `REQUESTS_CA_BUNDLE` still replaces the host's authorities."""
    session.mount("https://", _HostAdapter(max_retries=retries))
    return session


class _HostAdapter(HTTPAdapter):
    """For requests, `verify` is True if no file of authorities is named."""

    @override
    def build_connection_pool_key_attributes(self, request: PreparedRequest, verify: Any, cert: Any = None) -> Any:
        host, settings = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {**settings, "ssl_context": host_context()} if verify is True else settings

    @override
    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        if verify is not True:  # Otherwise the library would add its own list to the shared context.
            super().cert_verify(conn, url, verify, cert)
