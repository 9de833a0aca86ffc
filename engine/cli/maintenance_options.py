"""The command lines of maintenance.py. They are read before the engine is imported, which a rootless command would
otherwise do again after each exec."""

from __future__ import annotations

import argparse

from engine.config import options

ABOUT = {
    "restore": "Replace the log by a copy from `replay backup`. Stop the engine first.",
    "restore-swarm": "Make this node the only manager of the swarm in a copy from `replay backup --keys`, on the same "
    "machine or on another one. Stop the engine first.",
    "import-docker": "Copy the images, volumes, networks and containers of a stopped Docker into the engine that runs "
    "at -H. Docker's files are only read.",
    "dry-run": "Read the configuration and the whole log with this version, and say what a start would do. Changes "
    "nothing; another version may be running.",
    "teardown": "Stop all containers, and remove their networks and the supervisor from the kernel. The data stays. "
    "Stop the engine first.",
}


def parser(name: str) -> argparse.ArgumentParser:
    """Return the parser of a command that takes the engine's options, which its help does not repeat."""
    command = argparse.ArgumentParser(prog="ishmaeld", description=ABOUT[name], allow_abbrev=False)
    command.usage = f"ishmaeld {name} [OPTION OF THE ENGINE]..."
    options.add_engine_options(command, listed=())
    if name == "import-docker":
        command.usage += " [ROOT]"
        command.add_argument("root", nargs="?", default="/var/lib/docker", metavar="ROOT", help="default: %(default)s")
        about = "with containerd's image store: its root, if that is neither in ROOT nor beside it"
        command.add_argument("--containerd-root", default="", metavar="FOLDER", help=about)
    elif name == "restore":
        command.usage += " [--force] BACKUP"
        command.add_argument("backup", metavar="BACKUP", help="its folder")
        command.add_argument("--force", action="store_true", default=False, help="although it lacks newer containers")
    elif name == "restore-swarm":
        command.usage += " [OPTION]... BACKUP"
        command.add_argument("backup", metavar="BACKUP", help="its folder")
        for option in ("--advertise-addr", "--listen-addr", "--data-path-addr"):
            command.add_argument(option, default="", metavar="ADDRESS", help="as for `docker swarm init`")
        command.add_argument("--unlock-key-file", default="", metavar="FILE", help="if the managers are locked")
    return command
