"""Locales that the machine need not have installed, such as one whose encoding is not UTF-8."""

import os
import subprocess
from pathlib import Path

import pytest

CHOSEN = os.environ.get("ISHMAEL_LOCALE", "")
LATIN_1 = "de_DE.ISO-8859-1"


def compile_locale(name: str, folder: Path) -> dict[str, str]:
    """Compile a locale into a folder, and return the variables that select it."""
    language, _, encoding = name.partition(".")
    if not Path("/usr/share/i18n/locales", language).exists():
        pytest.skip("needs the package locales")
    subprocess.run(["localedef", "-i", language, "-f", encoding, folder / name], check=True)
    # Tests compare the messages of programs, so those stay English.
    variables = {"LOCPATH": str(folder), "LANG": name, "LC_ALL": name, "LANGUAGE": "en"}
    assert subprocess.check_output(["locale", "charmap"], env=os.environ | variables, text=True).strip() == encoding
    return variables
