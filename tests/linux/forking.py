"""For tests that run the supervisor's code, which forks, in pytest's own process."""

import pytest

FORKS_IN_PYTEST = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded, use of fork:DeprecationWarning")
"""The threads are pytest's and trio's. The real supervisor has none."""
