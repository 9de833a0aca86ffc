"""Finds out which modules a program loads."""

import subprocess
import sys


def loaded_by(module: str) -> list[str]:
    program = f"import sys, {module}; print(*sys.modules)"
    return subprocess.run((sys.executable, "-c", program), capture_output=True, text=True, check=True).stdout.split()
