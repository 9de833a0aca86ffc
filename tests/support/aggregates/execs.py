"""States and commands of execs."""

from engine.aggregates.container.exec import (
    CreateExec,
    ExecSpec,
    RemoveExec,
    ReportExecExited,
    ReportExecStarted,
    StartExec,
)
from engine.aggregates.values.encrypted import EncryptedValue

ID, CONTAINER = "ee" * 32, "4f5e" * 16
SECRET = EncryptedValue(owner=f"container:{CONTAINER}", box=b"x")
CREATE = CreateExec(exec_id=ID, at=1, container_id=CONTAINER, spec=ExecSpec(tty=True), secret=SECRET, entrypoint="sh")
START = StartExec(exec_id=ID, at=2, detach=True, tty=True, height=24, width=80)
STARTED = ReportExecStarted(exec_id=ID, at=3, pid=4711)
EXITED = ReportExecExited(exec_id=ID, at=4, exit_code=3)
REMOVE = RemoveExec(exec_id=ID)
