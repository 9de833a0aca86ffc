"""Hooks for MkDocs."""

import re
import tomllib
from collections.abc import MutableMapping
from pathlib import Path


def on_config(config: MutableMapping[str, object]) -> None:
    """Give the site the project's address, if it has one."""
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    if address := settings["tool"]["ishmael"]["address"]:
        config["site_url"] = f"{address.rstrip('/')}/"


def on_page_markdown(markdown: str, **_: object) -> str:
    """Leave out Mermaid diagrams, which only a forge draws.

    The theme would load a script from another host for them. Each of them repeats the table that follows it.
    """
    return re.sub(r"^```mermaid\n.*?^```\n", "", markdown, flags=re.MULTILINE | re.DOTALL)


def on_page_content(html: str, **_: object) -> str:
    """Mark inline code that is one short word with a dash, so that site.css can keep it on one line."""
    return re.sub(r"<code>(?=[^<]*-)([^<\s]{1,30})</code>", r'<code class="word">\1</code>', html)
