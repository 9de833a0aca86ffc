"""The entry point of `ishmaeld`."""

import sys

from engine.cli.main import main as _main
from engine.lib.interpreter import ensure_utf8


def main() -> int:
    """Run the engine or a subcommand. Return the exit status."""
    ensure_utf8()
    return _main()


if __name__ == "__main__":
    sys.exit(main())
