"""The tracer of the trial `coverage` agrees with coverage.py's own, and loses nothing when a process is killed."""

import signal
import subprocess
import sys
from pathlib import Path

import coverage

from tests.coverage.jumps import Jumps

PROGRAM = '''"""Takes some of its branches."""
import contextlib, os, signal, sys, threading

def numbers():
    for number in range(3):
        if (yield number):
            break

def classify(number):
    with contextlib.suppress(ZeroDivisionError):
        if 1 / number > 5:
            return "small"
    match number:
        case 1:
            return "one"
        case 7:
            return "seven"
    while number:
        number -= 1

def work():
    for number in numbers():
        classify(number)

thread = threading.Thread(target=work)
thread.start()
thread.join()
if sys.argv[1:]: os.kill(os.getpid(), signal.SIGKILL)
'''


def missing(data_file: Path, program: Path) -> tuple[list[int], dict[int, tuple[int, int]]]:
    measurement = coverage.Coverage(data_file=data_file, config_file=False)
    measurement.load()
    branches = measurement.branch_stats(str(program))
    branches.pop(len(PROGRAM.splitlines()), None)
    return measurement.analysis2(str(program))[3], branches


def test_a_killed_process_has_the_same_coverage_as_coverage_py_reports_for_a_normal_exit(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    subprocess.run([sys.executable, "-m", "coverage", "run", "--branch", program], cwd=tmp_path, check=True)
    expected = missing(tmp_path / ".coverage", program)
    assert expected[0] == [7, 12, 17]

    jumps = Jumps(tmp_path, [program])
    jumps.start_in(program, threads=True)
    assert subprocess.run([sys.executable, "-I", "-S", program, "kill"], check=False).returncode == -signal.SIGKILL
    program.write_text(PROGRAM)
    data = coverage.CoverageData(tmp_path / "traced")
    data.add_arcs({str(program): jumps.arcs()[program]})
    assert missing(tmp_path / "traced", program) == expected
