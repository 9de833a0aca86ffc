"""Writes the HTML report as a single file, with markup, style, script and data.

The page loads nothing from other hosts, and its content security policy enforces that.
"""

from importlib.resources import files

import msgspec

from engine.lib.printable import shown_in_json
from replay.report.page_data import PageData
from replay.report.time_zone import zone_periods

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
    """Return the page's data as JSON.

    Unprintable characters are escaped. Otherwise a right-to-left mark in a name could reverse the text around it.
    """
    return shown_in_json(msgspec.json.encode(page_data).decode())


def page(page_data: PageData) -> str:
    """Return the report as an HTML document. Text from the log is escaped, so it cannot inject markup or script."""
    parts = files(__package__)
    html = parts.joinpath("page.html").read_text("utf-8")
    for mark, text in (
        ("/*CSS*/", parts.joinpath("page.css").read_text("utf-8")),
        ("/*JS*/", "".join(parts.joinpath(name).read_text("utf-8") for name in SCRIPTS)),
        # JSON in which every `<` is escaped cannot contain `</script>` and `<!--`.
        ("/*ZONE*/", msgspec.json.encode(zone_periods()).decode().replace("<", "\\u003c")),
        ("/*DATA*/", data(page_data).replace("<", "\\u003c")),
    ):
        html = html.replace(mark, text, 1)
    return html
