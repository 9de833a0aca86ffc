"""Passwords and tokens in URLs reach neither the event log nor the engine's own log."""

import logging
import subprocess
import sys
from urllib.parse import quote

import pytest

from engine.lib.printable import JsonFormatter, LineFormatter
from tests.support.engine import Engine
from tests.support.images import layer_of

URL = "http://user:swordfish@127.0.0.1:9/a.tar?token=swordfish"


@pytest.mark.root
def test_failed_downloads_leave_no_secret_in_the_logs(engine: Engine) -> None:
    engine.request("POST", f"/images/create?fromSrc={quote(URL, safe='')}")
    for version in (1, 2):
        engine.request("POST", f"/build?version={version}&remote={quote(URL, safe='')}")
        for step in (f"ADD {URL} /file", f"RUN false {URL}"):
            dockerfile = f"FROM busybox\n{step}\n".encode()
            engine.request("POST", f"/build?version={version}", layer_of({"Dockerfile": dockerfile}))
    stored = b"".join(path.read_bytes() for path in (*engine.data_root.glob("events.db*"), engine.log))
    assert (b"a.tar?xxxxx" in stored, b"swordfish" in stored) == (True, False)


@pytest.mark.parametrize("formatter", [LineFormatter(), JsonFormatter()], ids=["text", "json"])
def test_messages_and_tracebacks_hide_secrets_of_urls(formatter: logging.Formatter) -> None:
    failure = (ValueError, ValueError(URL), None)
    line = formatter.format(logging.LogRecord("engine", logging.ERROR, "", 0, "get %s: refused", (URL,), failure))
    assert "swordfish" not in line
    assert "127.0.0.1:9/a.tar?xxxxx: refused" in line


def test_the_debug_log_has_no_headers_of_http2() -> None:
    program = """
import hpack
from engine.cli.main import configure_logging
from engine.config.daemon import DaemonConfig
configure_logging(DaemonConfig(debug=True))
hpack.Decoder().decode(hpack.Encoder().encode({"authorization": "swordfish"}))
"""
    assert subprocess.run((sys.executable, "-c", program), capture_output=True, check=True).stderr == b""
