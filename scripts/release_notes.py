"""Prints the notes of a release: `python -m scripts.release_notes v0.1.0`."""

import argparse
import re
from pathlib import Path

from engine.version import ENGINE_VERSION

CHANGELOG = Path(__file__).parents[1] / "CHANGELOG.md"
README = CHANGELOG.with_name("README.md")


def release_notes(tag: str) -> str:
    """Return what the engine is, in the README's words, and then the changelog's text below `## VERSION (DATE)`.

    Raises:
        ValueError: If the tag does not name the engine's version, or the changelog has no such heading.
    """
    if tag != f"v{ENGINE_VERSION}":
        raise ValueError(f"the tag is {tag}, but engine/version.py says {ENGINE_VERSION}")
    heading = rf"^## {re.escape(ENGINE_VERSION)} \(\d{{4}}-\d\d-\d\d\)$"
    section = re.search(rf"{heading}(.*?)(?=^## |\Z)", CHANGELOG.read_text(), re.MULTILINE | re.DOTALL)
    if section is None:
        raise ValueError(f"CHANGELOG.md has no dated section for {ENGINE_VERSION}")
    introduction = next(text for text in README.read_text().split("\n\n") if text.startswith("Ishmael is"))
    guides = "[The README](README.md) shows what it adds, and [the guide](docs/getting-started/install.md) installs it."
    notes = (
        f"{introduction} {guides}\n\nThe rest of these notes is for users of earlier versions.\n\n{section[1].strip()}"
    )
    return re.sub(r"(?<=\S)\n *(?=[^\s\-#|])", " ", notes)  # GitHub would show each line break.


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tag")
    try:
        print(release_notes(parser.parse_args().tag))
    except ValueError as error:
        raise SystemExit(str(error)) from error


if __name__ == "__main__":
    main()
