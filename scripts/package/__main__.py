"""Installs the engine, or packs it: `python -m scripts.package install|uninstall|deb`."""

import argparse
import os
import tempfile
from pathlib import Path

from scripts.package.debian import PACKAGE_VERSION, build_packages
from scripts.package.files import ROOT
from scripts.package.installation import install, uninstall
from scripts.package.interpreter import ARCHITECTURES, own_architecture


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("verb", choices=("install", "uninstall", "deb"))
    parser.add_argument("--prefix", default="/usr/local")
    parser.add_argument("--destdir", default="")
    parser.add_argument("--architecture", choices=ARCHITECTURES, help="of the package; by default this machine's")
    parser.add_argument("--version", nargs="+", default=[PACKAGE_VERSION], help="of the package")
    parser.add_argument("--output", type=Path, default=ROOT / "dist")
    arguments = parser.parse_args()
    if arguments.verb != "deb" and not arguments.destdir and os.geteuid() != 0:
        raise SystemExit(f"This needs root, because it changes a service of the system: sudo make {arguments.verb}")
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="ishmael-package-") as scratch:
        if arguments.verb == "deb":
            architecture = ARCHITECTURES[arguments.architecture] if arguments.architecture else own_architecture()
            build_packages(Path(scratch), arguments.output, arguments.version, architecture)
        elif arguments.verb == "install":
            install(Path(scratch), arguments.prefix, arguments.destdir)
        else:
            uninstall(arguments.prefix, arguments.destdir)


if __name__ == "__main__":
    main()
