"""Writes the project's address into the install guide: `python -m scripts.reference.address`.

The address is that of the documentation's site, which also has the apt repository. It is set in pyproject.toml.
"""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
GUIDE = ROOT / "docs/getting-started/install.md"
ADDRESS: str = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ishmael"]["address"].rstrip("/")
"""Without a slash at its end; "" as long as the project has none."""
_SECTION = re.compile(r"(<!-- apt:start -->\n).*?(<!-- apt:end -->)", re.DOTALL)
_FROM_REPOSITORY = """
Add the project's apt repository, and install the package. From then on, `apt upgrade` brings new versions.

<!-- not run: it changes the machine; `make trial NAME=host` does this -->
```sh
apt update && apt install ca-certificates curl
curl -fsSL --create-dirs -o /etc/apt/keyrings/ishmael.asc {address}/apt/ishmael.asc
chmod 755 /etc/apt/keyrings && chmod 644 /etc/apt/keyrings/ishmael.asc
echo "deb [signed-by=/etc/apt/keyrings/ishmael.asc] {address}/apt stable main" \\
    > /etc/apt/sources.list.d/ishmael.list
apt update && apt install ishmael
```

The page "Releases" of the source repository has the same packages as files.

"""
_FROM_FILE = """
Each release has one Debian package for `amd64` and one for `arm64`, which serve all of these distributions.
Download yours from the repository's page "Releases", and install it:

<!-- not run: it changes the machine; `make trial NAME=guest PART=package` does this -->
```sh
apt update
apt install ./ishmael_*.deb
```

"""


def install_guide(address: str) -> str:
    """Return the text of the guide for an address, which may be ""."""
    steps = _FROM_REPOSITORY.format(address=address) if address else _FROM_FILE
    return _SECTION.sub(lambda match: f"{match[1]}{steps}{match[2]}", GUIDE.read_text())


if __name__ == "__main__":
    GUIDE.write_text(install_guide(ADDRESS))
