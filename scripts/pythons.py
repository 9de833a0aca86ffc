"""Prints the versions of Python that have a package, as JSON: `python3 -m scripts.pythons`. It needs no library."""

import json
import tomllib
from pathlib import Path

_PROJECT = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
PYTHONS = [
    classifier.rpartition(" ")[2]
    for classifier in _PROJECT["classifiers"]
    if classifier.startswith("Programming Language")
]

if __name__ == "__main__":
    print(json.dumps(PYTHONS))
