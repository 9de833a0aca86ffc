"""Prints the oldest versions that pyproject.toml allows, as constraints for pip.

`make trial NAME=versions PART=lowest` uses them.
"""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement


def main() -> None:
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    optional = [text for extra in project["optional-dependencies"].values() for text in extra]
    for requirement in map(Requirement, (*project["dependencies"], *optional)):
        for bound in requirement.specifier:
            if bound.operator == ">=":
                print(f"{requirement.name}=={bound.version}")


if __name__ == "__main__":
    main()
