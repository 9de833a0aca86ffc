"""The driver awslogs: Amazon CloudWatch Logs. botocore finds the credentials. Source: moby daemon/logger/awslogs."""

import contextlib
import functools
import os
from collections.abc import Sequence
from types import SimpleNamespace
from typing import override

from botocore.awsrequest import AWSPreparedRequest, AWSResponse
from botocore.config import Config
from botocore.credentials import ContainerProvider, CredentialResolver
from botocore.exceptions import BotoCoreError, ClientError
from botocore.loaders import create_loader
from botocore.session import get_session
from botocore.utils import InstanceMetadataRegionFetcher

from engine.aggregates.values.logging.services import flag, multiline_pattern
from engine.aggregates.values.logging.subject import LogSubject, tag
from engine.drivers.linux.logging.shipper.bounded_http import BoundedHttp
from engine.drivers.linux.logging.shipper.destination import Destination, DestinationError, LogRecord

_EVENTS_MAX, _LINGER_S_MAX = 10_000, 86_400
_CONFIG = Config(retries={"mode": "standard"}, parameter_validation=False)
_loader = functools.cache(create_loader)
"""The descriptions of Amazon's services take 10 MB, so all containers share them."""


class CloudWatch(Destination):
    """A log stream of CloudWatch Logs."""

    def __init__(self, subject: LogSubject) -> None:
        options = self._options = subject.config
        stream = options.get("awslogs-stream") or tag(subject, "{{.FullID}}")
        self._stream_address = {"logGroupName": options["awslogs-group"], "logStreamName": stream}
        self._multiline_pattern = multiline_pattern(options)
        self.linger_s = min(int(options.get("awslogs-force-flush-interval-seconds") or 5), _LINGER_S_MAX)
        self.batch_records = min(int(options.get("awslogs-max-buffered-events") or 4096), _EVENTS_MAX)
        self._session = get_session()
        self._http = BoundedHttp(self._session.get_config_variable("ca_bundle"))

    @override
    def open(self) -> None:
        options = self._options
        session = self._session
        session.register_component("data_loader", _loader())
        session.register("before-send", self._exchange)  # also for the clients that fetch credentials, such as STS
        region = options.get("awslogs-region") or os.environ.get("AWS_REGION")
        if not (region := region or InstanceMetadataRegionFetcher().retrieve_region()):
            raise DestinationError("cannot determine region for awslogs driver")
        if path := options.get("awslogs-credentials-endpoint"):
            provider = ContainerProvider(environ={ContainerProvider.ENV_VAR: path})
            session.register_component("credential_provider", CredentialResolver([provider]))
        endpoint = options.get("awslogs-endpoint") or None
        self._client = session.create_client("logs", region, endpoint_url=endpoint, config=_CONFIG)
        if kind := options.get("awslogs-format"):
            self._client.meta.events.register(
                "before-sign", lambda request, **_: request.headers.add_header("x-amzn-logs-format", kind)
            )
        try:
            self._create()
        except (ClientError, BotoCoreError, DestinationError) as error:
            raise DestinationError(f"failed to create Cloudwatch log stream: {error}") from error

    def _exchange(self, request: AWSPreparedRequest, **_: object) -> AWSResponse:
        """Take the place of botocore's transport, which reads responses of any length and has its own authorities."""
        response, body = self._http.request(request.method, request.url, request.body, dict(request.headers))
        return AWSResponse(request.url, response.status_code, response.headers, SimpleNamespace(stream=lambda: [body]))

    def _create(self) -> None:
        if not flag(self._options, "awslogs-create-stream", default=True):
            return
        client = self._client
        errors = self._client.exceptions
        with contextlib.suppress(errors.ResourceAlreadyExistsException):
            try:
                client.create_log_stream(**self._stream_address)
            except errors.ResourceNotFoundException:
                if not flag(self._options, "awslogs-create-group"):
                    raise
                with contextlib.suppress(errors.ResourceAlreadyExistsException):
                    client.create_log_group(logGroupName=self._stream_address["logGroupName"])
                client.create_log_stream(**self._stream_address)

    @override
    def continues(self, record: LogRecord, following: LogRecord) -> bool:
        if record.is_partial:
            return record.stream == following.stream
        return self._multiline_pattern is not None and not self._multiline_pattern.search(following.text.decode())

    @override
    def send(self, records: Sequence[LogRecord]) -> None:
        """Send records. Those of a request must be sorted by time, and not empty."""
        ending = "" if self._multiline_pattern is None else "\n"
        ordered = sorted((record for record in records if record.text), key=lambda record: record.time_ns)
        messages = [
            {"timestamp": record.time_ns // 10**6, "message": record.text.decode() + ending} for record in ordered
        ]
        try:
            if messages:
                self._client.put_log_events(**self._stream_address, logEvents=messages)
        except self._client.exceptions.InvalidParameterException as error:
            raise DestinationError(str(error), 400) from error

    @override
    def close(self) -> None:
        self._http.close()
