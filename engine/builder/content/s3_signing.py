"""Addresses and signs requests to S3 with botocore, which is an optional library.

No session or client of botocore is made. Those would read the engine's variables, its files and the machine's role,
and would have their own connections, proxies and certificate authorities.
"""

import ipaddress
from collections.abc import Mapping
from typing import override
from urllib.parse import quote, urlsplit

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.loaders import Loader

from engine.builder.documents.s3_options import S3Options
from engine.lib.gocompat import regexp

_HOST_LABEL = regexp.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")


class _StreamAuth(S3SigV4Auth):  # type: ignore[misc]
    """Signs a request whose body botocore does not get."""

    payload_hash = ""

    @override
    def payload(self, request: AWSRequest) -> str:
        return self.payload_hash


class Signer:
    """Makes the URLs and the headers for one bucket. The constructor reads a file."""

    def __init__(self, options: S3Options) -> None:
        self._options = options
        endpoint = urlsplit(options.endpoint or _aws_endpoint(options.region))
        # A certificate for `*.s3.example.com` does not cover a bucket with a dot.
        if options.is_path_style or _is_address(endpoint.hostname or "") or not _HOST_LABEL.fullmatch(options.bucket):
            self._bucket_url = f"{endpoint.geturl()}/{options.bucket}"
        else:
            self._bucket_url = f"{endpoint.scheme}://{options.bucket}.{endpoint.netloc}{endpoint.path}"

    def url(self, key: str, query: Mapping[str, str]) -> str:
        parameters = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted(query.items()))
        return f"{self._bucket_url}/{quote(key)}{'?' if parameters else ''}{parameters}"

    def signed(self, method: str, url: str, headers: Mapping[str, str], payload_hash: str) -> dict[str, str]:
        """Return the headers with a signature; unchanged if the options have no key.

        Args:
            method: The request's method.
            url: The result of `url`.
            headers: The headers to sign.
            payload_hash: The body's SHA-256 in hexadecimal, or `UNSIGNED-PAYLOAD`.
        """
        key = self._options.key
        if key is None:
            return dict(headers)
        auth = _StreamAuth(Credentials(key.id, key.secret, key.session_token or None), "s3", self._options.region)
        auth.payload_hash = payload_hash
        request = AWSRequest(method=method, url=url, headers=headers)
        auth.add_auth(request)
        return dict(request.headers.items())


def _aws_endpoint(region: str) -> str:
    """Return the URL of S3 in a region. Those of China and a few others have their own domains."""
    loader = Loader(extra_search_paths=[Loader.BUILTIN_DATA_PATH], include_default_search_paths=False)
    partitions = loader.load_data("partitions")["partitions"]
    domains = (entry["outputs"]["dnsSuffix"] for entry in partitions if regexp.match(entry["regionRegex"], region))
    return f"https://s3.{region}.{next(domains, 'amazonaws.com')}"


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
