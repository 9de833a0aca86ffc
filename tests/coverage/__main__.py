"""Runs pytest with the given arguments in a traced copy of the checkout, and prints the coverage by package."""

import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

import coverage

from tests.coverage.jumps import Arc, Jumps
from tests.support.checkout import OUTPUT, ROOT, copy_of_checkout, environment_for

DATA = OUTPUT / "coverage.db"
REPORT = OUTPUT / "coverage.json"
SUBDIVIDED = ("engine", "engine/drivers", "engine/drivers/linux", "engine/reactors")
"""Packages whose subpackages get rows of their own."""


def main() -> int:
    os.chdir(ROOT)
    OUTPUT.mkdir(exist_ok=True)
    status, arcs = _trace(sys.argv[1:])
    DATA.unlink(missing_ok=True)
    data = coverage.CoverageData(DATA)
    data.add_arcs(arcs)
    data.touch_files(arcs)
    measurement = coverage.Coverage(data_file=DATA)
    measurement.load()
    measurement.json_report(outfile=str(REPORT))
    _print_packages(json.loads(REPORT.read_text())["files"])
    print(f"\nFor single lines: {Path(sys.executable).with_name('coverage')} report --show-missing, or html")
    return status


def _trace(arguments: list[str]) -> tuple[int, dict[str, list[Arc]]]:
    """Return the exit status of pytest, and the arcs by path in the checkout."""
    with copy_of_checkout() as copy:
        jumps = Jumps(copy, [path for package in ("engine", "replay") for path in (copy / package).rglob("*.py")])
        jumps.start_in(copy / "engine/__init__.py", threads=True)
        jumps.start_in(copy / "replay/__init__.py", threads=True)
        # The supervisor does not import `engine`, and has one thread.
        jumps.start_in(copy / "engine/drivers/linux/supervisor/__main__.py", threads=False)
        environment = {"ISHMAEL_PATIENCE": "3", **environment_for(copy)}
        # tests/architecture reads the source, which is changed here.
        command = [sys.executable, "-m", "pytest", "-p", "tests.coverage.plugin", "--ignore=tests/architecture"]
        status = subprocess.run([*command, *arguments], cwd=copy, env=environment, check=False).returncode
        return status, {str(ROOT / path.relative_to(copy)): arcs for path, arcs in jumps.arcs().items()}


def _print_packages(files: dict[str, dict]) -> None:
    packages: dict[str, Counter[str]] = defaultdict(Counter)
    for path, report in files.items():
        folder = Path(path).parent
        while len(folder.parts) > 1 and str(folder.parent) not in SUBDIVIDED:
            folder = folder.parent
        counts = {name: value for name, value in report["summary"].items() if isinstance(value, int)}
        packages[str(folder)].update(counts)
    total = sum(packages.values(), Counter())
    print(f"\n{'package':36}{'statements':>12}{'covered':>9}{'branches':>12}{'covered':>9}")
    for name, counts in [*sorted(packages.items()), ("total", total)]:
        statements = _columns(counts["num_statements"], counts["covered_lines"])
        print(f"{name:36}{statements}{_columns(counts['num_branches'], counts['covered_branches'])}")


def _columns(total: int, covered: int) -> str:
    return f"{total:12}{covered / total if total else 1:9.1%}"


if __name__ == "__main__":
    sys.exit(main())
