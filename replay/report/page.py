"""Writes the report as a single file, with markup, style, script and data.

It loads nothing from the network, and its content security policy forbids it.
"""

from __future__ import annotations

from importlib.resources import files

import msgspec

from engine.lib.printable import shown_in_json
from replay.report.page_data import PageData

SCRIPTS = (
    "page.dom.js",
    "page.js",
    "page.containers.js",
    "page.details.js",
    "page.failures.js",
    "page.chart.js",
    "page.history.js",
    "page.upgrades.js",
    "page.removed.js",
    "page.disk.js",
)
"""They share one scope. A section's tab is placed in the order in which its script calls `page.addSection`."""


def data(page_data: PageData) -> str:
    """Return the data as JSON. Characters that are not printable are escaped, so that a name cannot reverse a line."""
    return shown_in_json(msgspec.json.encode(page_data).decode())


def page(page_data: PageData) -> str:
    """Return the HTML. Text from the log is data in it, never markup or script."""
    parts = files(__package__)
    html = parts.joinpath("page.html").read_text("utf-8")
    for mark, text in (
        ("/*CSS*/", parts.joinpath("page.css").read_text("utf-8")),
        ("/*JS*/", "".join(parts.joinpath(name).read_text("utf-8") for name in SCRIPTS)),
        # JSON in which every `<` is escaped cannot contain `</script>` and `<!--`.
        ("/*DATA*/", data(page_data).replace("<", "\\u003c")),
    ):
        html = html.replace(mark, text, 1)
    return html
