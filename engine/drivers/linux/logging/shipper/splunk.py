"""The driver splunk: Splunk's HTTP Event Collector. Source: moby daemon/logger/splunk."""

import contextlib
import gzip
import os
import uuid
from collections.abc import Sequence
from typing import override

import msgspec

from engine.aggregates.values.logging.services import flag
from engine.aggregates.values.logging.subject import LogSubject, attributes, tag
from engine.drivers.linux.logging.shipper.bounded_http import BoundedHttp
from engine.drivers.linux.logging.shipper.destination import Destination, DestinationError, LogRecord
from engine.lib.gocompat import strconv
from engine.lib.gocompat.duration import parse_duration

_VARIABLE = "SPLUNK_LOGGING_DRIVER_POST_MESSAGES_"


class Splunk(Destination):
    """An HTTP Event Collector."""

    def __init__(self, subject: LogSubject) -> None:
        options = self._options = subject.config
        for name in ("splunk-url", "splunk-token"):
            if name not in options:
                raise DestinationError(f"splunk: {name} is expected")
        self._url = f"{options['splunk-url'].rstrip('/')}/services/collector/event/1.0"
        self._format = options.get("splunk-format", "inline")
        named = {name: value for name in ("source", "sourcetype", "index") if (value := options.get(f"splunk-{name}"))}
        self._envelope = {"host": subject.hostname, **named}
        label = "" if options.get("tag") == "" else tag(subject)
        extra = attributes(subject)
        self._fields = {name: value for name, value in (("tag", label), ("attrs", extra)) if value}
        self._prefix = "".join(f"{word} " for word in (label, *map("=".join, extra.items())) if word)
        self.repeated_bytes = len(msgspec.json.encode((self._envelope, self._fields)))
        self.linger_s = parse_duration(os.environ.get(f"{_VARIABLE}FREQUENCY") or "1s") / 1e9
        self.batch_records = max(strconv.integer(os.environ.get(f"{_VARIABLE}BATCH_SIZE") or "1000"), 1)
        verifies = not flag(options, "splunk-insecureskipverify")
        self._http = BoundedHttp(options.get("splunk-capath"), options.get("splunk-caname"), verifies=verifies)

    @override
    def open(self) -> None:
        if flag(self._options, "splunk-verify-connection", default=True):
            self._request("OPTIONS", b"", {}, "verify connection")

    @override
    def send(self, records: Sequence[LogRecord]) -> None:
        # The collector refuses a whole batch with an empty record in it.
        sent = [record for record in records if self._format != "raw" or record.text.decode().strip()]
        body = b"".join(map(self._message, sent))
        headers = {"Authorization": f"Splunk {self._options['splunk-token']}"}
        if flag(self._options, "splunk-gzip"):
            body = gzip.compress(body, int(self._options.get("splunk-gzip-level", -1)))
            headers["Content-Encoding"] = "gzip"
        if flag(self._options, "splunk-index-acknowledgment"):
            headers["X-Splunk-Request-Channel"] = str(uuid.uuid4())
        if sent:
            self._request("POST", body, headers, "send event")

    @override
    def close(self) -> None:
        self._http.close()

    def _message(self, record: LogRecord) -> bytes:
        line: str | msgspec.Raw = record.text.decode()
        if self._format == "json":
            with contextlib.suppress(msgspec.DecodeError, RecursionError):
                line = msgspec.json.decode(bytes(record.text), type=msgspec.Raw)
        fields = {"line": line, "source": record.stream, **self._fields}
        content = self._prefix + record.text.decode() if self._format == "raw" else fields
        return msgspec.json.encode({"event": content, "time": f"{record.time_ns / 1e9:f}", **self._envelope})

    def _request(self, method: str, body: bytes, headers: dict[str, str], what: str) -> None:
        response, content = self._http.request(method, self._url, body, headers)
        if (status := response.status_code) != 200:
            answer = content.decode(errors="replace").replace(self._options["splunk-token"], "xxxxx")
            raise DestinationError(f"splunk: failed to {what} - {status} {response.reason_phrase} - {answer}", status)
