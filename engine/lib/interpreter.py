"""Makes every process of ours use UTF-8 for paths, arguments, variables and output, whatever the host's locale is.

The API's texts are UTF-8, and dockerd passes their bytes on unchanged. Python would convert them to the locale's
encoding. The setting is an option of the interpreter and not a variable, so no other program inherits it.
"""

import os
import sys


def python_command(*arguments: str) -> list[str]:
    """Return the command line for another process of this interpreter."""
    return [sys.executable, "-X", "utf8", *arguments]


def ensure_utf8() -> None:
    """Execute this program again if its locale has another encoding. Every entry point calls it first."""
    if sys.getfilesystemencoding() != "utf-8":
        os.execv(sys.executable, python_command(*sys.orig_argv[1:]))  # noqa: S606 - this program itself
