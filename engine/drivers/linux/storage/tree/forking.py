"""Spreads many small jobs of a worker over the processors. Standard library only, because workers import it.

Processes, because a job is a dozen short system calls, and threads would mostly wait for the interpreter's lock.
"""

import errno
import os
from collections.abc import Callable, Sequence
from typing import NoReturn

Job = Callable[[], None]
JOBS_PER_PROCESS_MIN = 256
PROCESSES_MAX = 4


def run_all(jobs: Sequence[Job]) -> None:
    """Run jobs that only change files, in any order. Raises the OSError of one that failed."""
    count = max(1, min(len(jobs) // JOBS_PER_PROCESS_MIN, len(os.sched_getaffinity(0)), PROCESSES_MAX))
    own_share, *others = (
        jobs[len(jobs) * number // count : len(jobs) * (number + 1) // count] for number in range(count)
    )
    children = []
    try:
        for share in others:
            if not (child := os.fork()):
                _run_as_child(share)
            children.append(child)
        for job in own_share:
            job()
    finally:
        codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    if code := next(filter(None, codes), 0):
        number = code if code > 0 else errno.EINTR
        raise OSError(number, os.strerror(number))


def _run_as_child(jobs: Sequence[Job]) -> NoReturn:
    # The exit code is an errno.
    code = errno.EIO
    try:
        for job in jobs:
            job()
        code = 0
    except OSError as error:
        code = error.errno or code
    finally:
        os._exit(code)
