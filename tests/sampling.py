"""How much the suite repeats: `make test` takes small samples, and `make test-long` larger ones."""

from __future__ import annotations

import os

IS_LONG_RUN = os.environ.get("ISHMAEL_LONG") == "1"
"""Set by `make test-long`. Without it, tests with the mark `long` are skipped."""


def sample_size(usual: int, *, long: int, variable: str = "") -> int:
    """Return the number of seeds, kills or attempts of a test.

    Args:
        usual: The number in `make test`.
        long: The number in `make test-long`.
        variable: An environment variable that overrides both.
    """
    return int(os.environ.get(variable, long if IS_LONG_RUN else usual))
