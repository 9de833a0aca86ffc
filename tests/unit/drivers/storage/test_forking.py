"""Jobs that are spread over processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """import functools, os, sys
from engine.drivers.linux.storage.tree.forking import run_all
run_all([functools.partial(os.symlink, "x", f"{sys.argv[1]}/{number}") for number in range(1025)])
"""


@pytest.mark.parametrize("existing", ["", "0", "1024"])
def test_each_job_runs_once_and_no_error_is_lost(tmp_path: Path, existing: str) -> None:
    (tmp_path / existing).touch()
    done = subprocess.run((sys.executable, "-c", SCRIPT, tmp_path), capture_output=True, text=True, check=False)
    if existing:
        assert "FileExistsError" in done.stderr
    else:
        assert (done.returncode, len(os.listdir(tmp_path))) == (0, 1025)
