"""The driver gcplogs: Google Cloud Logging, by its REST API. google-auth finds the credentials.

Source: moby daemon/logger/gcplogs.
"""

import contextlib
import functools
import json
import os
import time
from collections.abc import Mapping, Sequence
from typing import Any, override

import google.auth
import httpx
from google.auth.exceptions import GoogleAuthError
from google.auth.transport.requests import AuthorizedSession, Request
from requests import Session

from engine.aggregates.values.logging.subject import LogSubject, attributes
from engine.drivers.linux.logging.shipper.destination import (
    CONNECT_S,
    DEADLINE_S,
    Destination,
    DestinationError,
    LogRecord,
)
from engine.drivers.linux.logging.shipper.host_trust import trust_host
from engine.lib.gocompat.json_fields import omit_empty
from engine.lib.gocompat.rfc3339 import fixed_time_of

_SCOPE = "https://www.googleapis.com/auth/logging.write"
_METADATA = {"project": "project/project-id", "zone": "instance/zone", "name": "instance/name", "id": "instance/id"}
_METADATA_S = 30.0
_TOKEN_RETRIES = 3
_PING = {"textPayload": "ping", "timestamp": "1970-01-01T00:00:00Z", "insertId": "ping"}
"""Entries with the same time and id are stored once."""


class CloudLogging(Destination):
    """A project's log in Google Cloud Logging."""

    def __init__(self, subject: LogSubject) -> None:
        self._options = subject.config
        self._opened = contextlib.ExitStack()
        self._container = omit_empty(
            name=f"/{subject.name}",
            id=subject.container_id,
            imageName=subject.image_name,
            imageId=subject.image_id,
            created=subject.created_at,
            command=subject.command if subject.config.get("gcp-log-cmd") == "true" else "",
            metadata=attributes(subject),
        )

    @override
    def open(self) -> None:
        options = self._options
        host = _metadata(time.monotonic() // _METADATA_S)
        self._project = options.get("gcp-project", host.get("project"))
        if not self._project:
            raise DestinationError(
                "No project was specified and couldn't read project from the metadata server. Please specify a project"
            )
        named = {key: host.get(key) or options.get(f"gcp-meta-{key}", "") for key in ("zone", "name", "id")}
        self._instance = omit_empty(**named)
        self.repeated_bytes = len(json.dumps((self._instance, self._container)))
        self._resource = {"type": "global", "labels": {"project_id": self._project}}
        if self._instance:
            self._resource = {"type": "gce_instance", "labels": {"instance_id": named["id"], "zone": named["zone"]}}
        try:
            for_tokens = Request(self._opened.enter_context(trust_host(Session(), _TOKEN_RETRIES)))
            credentials, _ = google.auth.default(scopes=[_SCOPE], request=for_tokens)
            self._url = f"https://logging.{credentials.universe_domain}/v2/entries:write"
            session = AuthorizedSession(credentials, auth_request=for_tokens)
            self._session = self._opened.enter_context(trust_host(session))
            self._write("ping", [_PING])
        except (GoogleAuthError, OSError, DestinationError) as error:
            raise DestinationError(f"unable to connect or authenticate with Google Cloud Logging: {error}") from error

    @override
    def send(self, records: Sequence[LogRecord]) -> None:
        entries = [
            {
                "timestamp": fixed_time_of(record.time_ns),
                "insertId": record.ids.hex(),  # It orders lines of one moment, and makes a repetition harmless.
                "jsonPayload": omit_empty(
                    instance=self._instance, container=self._container, message=record.text.decode()
                ),
            }
            for record in records
        ]
        self._write("gcplogs-docker-driver", entries)

    @override
    def close(self) -> None:
        self._opened.close()

    def _write(self, log: str, entries: Sequence[object]) -> None:
        place = {"logName": f"projects/{self._project}/logs/{log}", "resource": self._resource}
        body: dict[str, Any] = {**place, "entries": entries, "partialSuccess": True}
        response = self._session.post(self._url, json=body, timeout=(CONNECT_S, DEADLINE_S))
        if response.status_code != 200:
            raise DestinationError(f"{response.status_code} {response.text}", response.status_code)


@functools.lru_cache(maxsize=1)
def _metadata(_period: float) -> Mapping[str, str]:
    """Return what Compute Engine says about this host; nothing on other hosts.

    The result is cached for one period, because a failure may pass.
    """
    base = f"http://{os.environ.get('GCE_METADATA_HOST', '169.254.169.254')}/computeMetadata/v1/"
    try:
        with httpx.Client(base_url=base, headers={"Metadata-Flavor": "Google"}, trust_env=False) as client:
            return {key: client.get(path).raise_for_status().text.rpartition("/")[2] for key, path in _METADATA.items()}
    except httpx.HTTPError:
        return {}
