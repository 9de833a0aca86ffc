"""The errors of an external runtime get Docker's wording."""

from engine.drivers.linux.runtime.connection import SupervisorError
from engine.drivers.linux.runtime.start_errors import start_error


def test_a_directory_as_the_command_is_reported_as_permission_denied() -> None:
    log = r'{"level": "error", "msg": "exec: \"/etc\": is a directory"}'
    error = start_error("start", "", SupervisorError({"message": f"runtime log: {log}", "errno": 0, "exit_code": 0}))
    assert (error.message, error.exit_code) == ('exec: "/etc": is a directory: permission denied', 126)
