"""Time limits of tests. They end a test that hangs; how fast something is belongs in a benchmark."""

import os

PATIENCE = float(os.environ.get("ISHMAEL_PATIENCE", "1"))
"""Multiplies the time limits of the tests: an emulated machine is several times slower."""
DEADLINE_S = 20.0 * PATIENCE
"""The limit for something that must happen, and usually takes less than a second."""
