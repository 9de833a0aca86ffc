"""A plugin of pytest that restarts the tracer. Python stops it when it raises, as it does in too deep a recursion."""

import sys

import engine  # noqa: F401 - its copy starts the tracer

_TRACER = sys.gettrace()


def pytest_runtest_setup() -> None:
    sys.settrace(_TRACER)
