"""How much the tests repeat, and with which seeds: small fixed samples in the suite, and new ones in trials."""

import os

import pytest

TRIAL = os.environ.get("ISHMAEL_TRIAL", "")
"""The name of the trial that `make trial` runs; empty in the suite."""
IS_LONG_RUN = os.environ.get("ISHMAEL_LONG") == "1"
"""Set by the trial `long`. Without it, tests with the mark `long` are skipped."""
IS_SHORT_RUN = os.environ.get("ISHMAEL_SHORT") == "1"
"""Set by `make test`, which runs only a selection of the tests (plugins/selection.py)."""
SAMPLES = int(os.environ.get("ISHMAEL_SAMPLES") or 0)
"""Overrides every `sample_size`, unless it is 0. Set it only for single files."""
SEED = int(os.environ.get("ISHMAEL_SEED") or 0)
"""The seed of random choices. In the suite it is 0, so that an old fault cannot fail an unrelated change. Each round
of a trial gets a new one, and prints it."""


def sample_size(usual: int, *, short: int | None = None, long: int | None = None) -> int:
    """Return the number of seeds, kills or attempts of a test.

    Args:
        usual: The number in the suite.
        short: The number in `make test`; by default the same.
        long: The number in the trial `long`; by default the same.
    """
    if SAMPLES:
        return SAMPLES
    if IS_LONG_RUN and long is not None:
        return long
    return short if IS_SHORT_RUN and short is not None else usual


def only_in_trial(name: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test outside this trial of tests/trials.toml."""
    return pytest.mark.skipif(name != TRIAL, reason=f"only `make trial NAME={name}` runs it")
