"""The commands that write output for other programs and people: `export`, `report`, `serve` and `completion`."""

from __future__ import annotations

import argparse
import contextlib
import json
import platform
import sys
import tempfile
import threading
from collections.abc import Iterator
from datetime import datetime
from importlib.resources import files
from pathlib import Path
from typing import TextIO

from msgspec.structs import replace

from replay.arguments import Verbs
from replay.invocation import Question
from replay.log.find_log import socket_of
from replay.output import render
from replay.output.to_plain import record
from replay.report.gallery import Gallery
from replay.report.page import page

EVENTS_MAX = 20_000
"""The default number of events on a page. A browser displays them without delay."""
STDOUT = "-"
HOST, PORT = "127.0.0.1", 8421


def add(verbs: Verbs) -> None:
    about = "an HTML page with all failures and events, and the state at any moment"
    examples = "report\nreport --since 'last night' -o night.html"
    report = verbs.add("report", about, question=_report, examples=examples, moments=True)
    report.add_argument("-o", "--output", metavar="FILE", default="", help="the file to write; - is standard output")
    serve = verbs.add("serve", "the same page, updated as the log grows, with what runs now", question=_serve)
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
    about = "all events as JSON, one per line"
    export = verbs.add("export", about, question=_export, examples="export -o events.jsonl", moments=True)
    export.add_argument("-o", "--output", metavar="FILE", default="-", help="the file to write; - is standard output")
    about = "print the completion script for a shell"
    completion = verbs.add("completion", about, proof=_completion, examples="completion bash > ~/.replay-completion")
    completion.add_argument("shell", choices=("bash", "zsh"))
    for verb in (export, report):
        verb.add_argument("--since", default="", metavar="MOMENT", help="only events from then on")
        verb.add_argument("--until", default="", metavar="MOMENT", help="only events until then")


def _completion(arguments: argparse.Namespace) -> int:
    """Print a file that scripts/reference/commands.py generates."""
    sys.stdout.write(files("replay").joinpath(f"completion/replay.{arguments.shell}").read_text("utf-8"))
    return 0


def _export(question: Question) -> int:
    arguments = question.arguments
    first, last = question.first(arguments.since), question.last(arguments.until)
    events = question.reader.events(after=first - 1, upto=last)
    with _output(arguments.output) as out:
        for recorded in events:
            out.write(json.dumps(record(recorded), ensure_ascii=False) + "\n")
    return 0


def _report(question: Question) -> int:
    arguments = question.arguments
    after, upto, cut = [], {}, 0
    for one in question.each:
        first, upto[one.name] = one.first(arguments.since), one.last(arguments.until)
        older = max(0, upto[one.name] - first + 1 - arguments.events) if arguments.events else 0
        after.append(first + older - 1)
        cut += older
    gallery = Gallery(question.sources, after, arguments.events)
    gallery.read(question.sources, upto)
    picture = replace(gallery.picture(), cut=cut)
    target = arguments.output or f"replay-{picture.host or platform.node()}-{datetime.now():%Y-%m-%d-%H%M}.html"
    with _output(target) as out:
        out.write(page(picture))
    if target != STDOUT:
        question.out.print(f"report: {render.escape(str(Path(target).absolute()))}")
    return 0


def _serve(question: Question) -> int:
    import ssl  # here, because other commands need no web server

    from replay.report.present import Present
    from replay.report.serve import LivePage, PageServer

    arguments, tls = question.arguments, None
    if arguments.tlscert or arguments.tlskey:
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            tls.load_cert_chain(arguments.tlscert or "", arguments.tlskey)
        except OSError as error:
            raise OSError(f"--tlscert and --tlskey name no certificate with its key: {error}") from error
    socket = socket_of(question.reader.path)
    present = Present(socket, controls=arguments.control) if socket else None
    live = LivePage(question.sources, arguments.events)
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


@contextlib.contextmanager
def _output(target: str) -> Iterator[TextIO]:
    if target == STDOUT:
        yield sys.stdout
        return
    with open(target, "w", encoding="utf-8") as file:
        yield file
