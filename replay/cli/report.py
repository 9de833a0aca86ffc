"""The commands that write output for other programs and people: `export`, `report`, `serve` and `completion`."""

from __future__ import annotations

import contextlib
import platform
import tempfile
import threading
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from replay.cli import render
from replay.cli.arguments import Commands, add_time_range
from replay.cli.invocation import STDOUT, Invocation, open_output
from replay.log.find_log import socket_of
from replay.report.gallery import Gallery
from replay.report.page import page

EVENTS_MAX = 20_000
"""The default number of events on a page. A browser displays them without delay."""
HOST, PORT = "127.0.0.1", 8421


def add(commands: Commands) -> None:
    about = "an HTML page with all failures and events, and the state at any moment"
    examples = "report\nreport --since 'last night' -o night.html"
    report = commands.add("report", about, run=_report, examples=examples, moments=True)
    report.add_argument("-o", "--output", metavar="FILE", default="", help="the file to write; - is standard output")
    serve = commands.add("serve", "the same page, updated as the log grows, with what runs now", run=_serve)
    serve.add_argument("--host", default=HOST, help=f"address to listen on ({HOST}); the printed URL is the password")
    serve.add_argument("--port", type=int, default=PORT, help=f"port to listen on ({PORT}); 0 chooses one")
    serve.add_argument("--browse", action="store_true", help="open a browser")
    about = "let the page start, stop, restart, pause and remove containers; needs TLS beyond loopback"
    serve.add_argument("--control", action="store_true", help=about)
    serve.add_argument("--tlscert", metavar="FILE", help="serve HTTPS with this certificate")
    serve.add_argument("--tlskey", metavar="FILE", help="its key, unless the certificate's file has it")
    for verb in (report, serve):
        verb.add_argument(
            "--events",
            type=int,
            default=EVENTS_MAX,
            metavar="N",
            help=f"the number of events on the page ({EVENTS_MAX}); 0 is all",
        )
    add_time_range(report)


def _report(invocation: Invocation) -> int:
    arguments = invocation.arguments
    after, upto, cut = [], {}, 0
    for one in invocation.per_log:
        first, upto[one.log_name] = one.first_position(arguments.since), one.last_position(arguments.until)
        older = max(0, upto[one.log_name] - first + 1 - arguments.events) if arguments.events else 0
        after.append(first + older - 1)
        cut += older
    gallery = Gallery(invocation.sources, after, arguments.events)
    gallery.read(invocation.sources, upto)
    picture = replace(gallery.picture(), cut=cut)
    target = arguments.output or f"replay-{picture.host or platform.node()}-{datetime.now():%Y-%m-%d-%H%M}.html"
    with open_output(target) as out:
        out.write(page(picture))
    if target != STDOUT:
        invocation.out.print(f"report: {render.escape(str(Path(target).absolute()))}")
    return 0


def _serve(invocation: Invocation) -> int:
    import ssl  # here, because other commands need no web server

    from replay.report.present import Present
    from replay.report.serve import LivePage, PageServer

    arguments, tls = invocation.arguments, None
    if arguments.tlscert or arguments.tlskey:
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            tls.load_cert_chain(arguments.tlscert or "", arguments.tlskey)
        except OSError as error:
            raise OSError(f"--tlscert and --tlskey name no certificate with its key: {error}") from error
    socket = socket_of(invocation.reader.path)
    present = Present(socket, controls=arguments.control) if socket else None
    live = LivePage(invocation.sources, arguments.events)
    with PageServer((arguments.host, arguments.port), live, present, tls) as server:
        if arguments.control and not (server.is_local or tls):
            raise PermissionError("--control beyond loopback needs --tlscert, or the password travels in the clear")
        if present is not None:
            present.look()
            threading.Thread(target=present.keep, daemon=True).start()
        elif arguments.control:
            raise ConnectionError("--control needs the engine of this log; set DOCKER_HOST to its unix socket")
        print(server.url, flush=True)
        with _browsing(server.url) if arguments.browse else contextlib.nullcontext():
            server.serve_forever()
    return 0


@contextlib.contextmanager
def _browsing(url: str) -> Iterator[None]:
    """Lead the browser through a private file, because every user of the host can read its command line."""
    import webbrowser

    with tempfile.NamedTemporaryFile("w", prefix="replay-", suffix=".html") as file:
        print(f'<meta http-equiv="refresh" content="0; url={url}">', file=file, flush=True)
        threading.Thread(target=webbrowser.open, args=(Path(file.name).as_uri(),), daemon=True).start()
        yield
