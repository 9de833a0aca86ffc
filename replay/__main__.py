"""`python -m replay`, and the console script."""

import gc
import sys

lazy from replay.cli.main import main as _main

YOUNG_OBJECTS = 100_000


def main() -> int:
    """Execute one command. Return the exit code."""
    # A command creates many values and hardly any reference cycle. With the default setting, a third of the time of a
    # fold would be spent on collecting garbage.
    gc.set_threshold(YOUNG_OBJECTS)
    sys.set_lazy_imports("all")  # Each command uses a small part of the engine's modules and of the libraries.
    return _main()


if __name__ == "__main__":
    sys.exit(main())
