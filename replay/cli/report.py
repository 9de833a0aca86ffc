"""The commands `report` and `serve`: the history as an HTML page."""

import contextlib
import platform
import ssl
import tempfile
import threading
import webbrowser
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from replay.cli import render
from replay.cli.arguments import Commands, add_time_range, count
from replay.cli.invocation import STDOUT, Invocation, open_output
from replay.log.find_log import socket_of
from replay.report.container_monitor import ContainerMonitor
from replay.report.page import page
from replay.report.page_builder import PageBuilder
from replay.report.serve import LivePage, PageServer

EVENTS_MAX = 20_000
"""The default number of events on a page. A browser displays them without delay."""
HOST = "127.0.0.1"
PORT = 8421


def add(commands: Commands) -> None:
    text = "an HTML page with all failures and events, and the state at any moment"
    examples = "report\nreport --since 'last night' -o night.html"
    report = commands.add("report", text, run=_report, examples=examples, moments=True)
    report.add_argument("-o", "--output", metavar="FILE", default="", help="the file to write; - is standard output")
    report.add_argument("--no-logs", action="store_true", help="leave out the last output of failed containers")
    serve = commands.add("serve", "the same page, updated as the log grows, with what runs now", run=_serve)
    serve.add_argument("--host", default=HOST, help=f"address to listen on ({HOST}); the printed URL is the password")
    serve.add_argument("--port", type=int, default=PORT, help=f"port to listen on ({PORT}); 0 chooses one")
    serve.add_argument("--browse", action="store_true", help="open a browser")
    text = "let the page change containers, undo removals and roll back; needs TLS on a non-loopback address"
    serve.add_argument("--control", action="store_true", help=text)
    serve.add_argument("--tlscert", metavar="FILE", help="serve HTTPS with this certificate")
    serve.add_argument("--tlskey", metavar="FILE", help="the certificate's key, unless it is in the certificate's file")
    for parser in (report, serve):
        parser.add_argument(
            "--events",
            type=count,
            default=EVENTS_MAX,
            metavar="N",
            help=f"the number of events of each log on the page ({EVENTS_MAX}); 0 is all",
        )
    add_time_range(report)


def _report(invocation: Invocation) -> int:
    arguments = invocation.arguments
    after = []
    upto = {}
    cut = 0
    for log in invocation.per_log:
        first = log.first_position(arguments.since)
        upto[log.log_name] = log.last_position(arguments.until)
        older = max(0, upto[log.log_name] - first + 1 - arguments.events) if arguments.events else 0
        after.append(first + older - 1)
        cut += older
    builder = PageBuilder(invocation.sources, after, arguments.events, with_output=not arguments.no_logs)
    builder.read(invocation.sources, upto)
    page_data = replace(builder.page_data(), cut=cut)
    target = arguments.output or f"replay-{page_data.host or platform.node()}-{datetime.now():%Y-%m-%d-%H%M}.html"
    with open_output(target) as out:
        out.write(page(page_data))
    if target != STDOUT:
        invocation.out.print(f"report: {render.escape(str(Path(target).absolute()))}")
    return 0


def _serve(invocation: Invocation) -> int:
    arguments = invocation.arguments
    tls = None
    if arguments.tlscert or arguments.tlskey:
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            tls.load_cert_chain(arguments.tlscert or "", arguments.tlskey)
        except OSError as error:
            raise OSError(f"cannot load a certificate and its key from --tlscert and --tlskey: {error}") from error
    socket = socket_of(invocation.reader.path)
    monitor = ContainerMonitor(socket, controls=arguments.control) if socket else None
    live = LivePage(invocation.sources, arguments.events)
    with PageServer((arguments.host, arguments.port), live, monitor, tls) as server:
        if arguments.control and not (server.is_local or tls):
            raise PermissionError(
                "--control needs --tlscert on a non-loopback address, because the password would be sent unencrypted"
            )
        if monitor is not None:
            monitor.refresh()
            threading.Thread(target=monitor.poll_forever, daemon=True).start()
        elif arguments.control:
            raise ConnectionError("--control needs the engine of this log; set DOCKER_HOST to its unix socket")
        print(server.url, flush=True)
        with _browsing(server.url) if arguments.browse else contextlib.nullcontext():
            server.serve_forever()
    return 0


@contextlib.contextmanager
def _browsing(url: str) -> Iterator[None]:
    """Open the URL through a private file: it contains the password, and the browser's command line is public."""

    with tempfile.NamedTemporaryFile("w", prefix="replay-", suffix=".html") as file:
        print(f'<meta http-equiv="refresh" content="0; url={url}">', file=file, flush=True)
        threading.Thread(target=webbrowser.open, args=(Path(file.name).as_uri(),), daemon=True).start()
        yield
