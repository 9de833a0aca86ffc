"""Explains in one line why an engine cannot start.

Finds the reason in the exceptions of nested nurseries. Any other failure is a bug and keeps its traceback.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from engine.config.daemon import ConfigError
from engine.lib.errors import DriverError, Rejected

_EXPECTED_ERRORS = (ConfigError, DriverError, Rejected, OSError)


@contextmanager
def explained(applies: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Turn an expected error in the block into a ConfigError with a one-line message, instead of a traceback.

    Expected errors are ConfigError, DriverError, Rejected and OSError, also inside exception groups.

    Args:
        applies: Returns whether the engine is still starting; later errors are bugs.
    """
    try:
        yield
    except BaseException as error:
        reason = reason_of(error) if applies() else None
        if reason is None:
            raise
        raise reason from error


def reason_of(error: BaseException) -> ConfigError | None:
    """Return an expected start-up error, such as an OSError, as a ConfigError. For a group, its first error is used.

    Return None if the error, or any error in the group, is of an unexpected type, which indicates a bug.
    """
    if isinstance(error, BaseExceptionGroup):
        reasons, others = error.split(_EXPECTED_ERRORS)
        if reasons is None or others is not None:
            return None
        return reason_of(reasons.exceptions[0])
    match error:
        case ConfigError():
            return error
        case DriverError() | Rejected():
            return ConfigError(f"failed to start the engine: {error.message}")
        case OSError():
            where = f"{error.filename}: " if error.filename else ""
            return ConfigError(f"failed to start the engine: {where}{(error.strerror or str(error)).lower()}")
    return None
