"""The command lines of `ishmaeld`'s subcommands.

They are parsed before the engine is imported, which a rootless command would otherwise do again after each exec.
"""

from __future__ import annotations

import argparse
from collections.abc import Collection

from engine.config import options
from engine.config.daemon import DaemonConfig


def parser() -> argparse.ArgumentParser:
    """Return the parser of `ishmaeld COMMAND ...`. Its result has the subcommand's name in `command`.

    It is separate from the parser of the engine's own command line, because argparse would let a subcommand's defaults
    override the options before its name: `ishmaeld --config-file FILE teardown` would stop another engine's containers.
    """
    root = argparse.ArgumentParser(prog="ishmaeld", usage="ishmaeld COMMAND [OPTION]...", allow_abbrev=False)
    commands = root.add_subparsers(dest="command", metavar="COMMAND", prog="ishmaeld", required=True)

    def add(
        name: str, usage: str, description: str, *, listed: Collection[str] = (), epilog: str | None = None
    ) -> argparse.ArgumentParser:
        """Add a subcommand that takes the engine's options. Its help shows only the `listed` ones, after its own."""
        return commands.add_parser(
            name,
            usage=f"ishmaeld {name} {usage}",
            description=description,
            epilog=epilog,
            parents=[options.engine_options(listed)],
            allow_abbrev=False,
        )

    doctor = add(
        "doctor",
        "[--repair] [--json] [OPTION OF THE ENGINE]...",
        "List what is wrong with the engine, and every difference between its log and the host.",
        listed=("config-file", "host", "data-root", "exec-root", "rootless"),
        epilog="Name a running engine with DOCKER_HOST or -H, and a stopped one with its own options.",
    )
    doctor.add_argument("--repair", action="store_true", help="make the host as the log says")
    doctor.add_argument("--json", action="store_true", help="one JSON array instead of sentences")

    erase = commands.add_parser(
        "erase",
        description="Destroy the keys of encrypted values (environment, exec arguments). Stop the engine first.",
    )
    erase.add_argument("containers", nargs="+", metavar="CONTAINER", help="full container id")
    erase.add_argument("--data-root", default=DaemonConfig().data_root)

    add(
        "dry-run",
        "[OPTION OF THE ENGINE]...",
        "Read the configuration and the whole log with this version, and say what a start would do. Changes nothing; "
        "another version may be running.",
    )

    import_docker = add(
        "import-docker",
        "[OPTION OF THE ENGINE]... [ROOT]",
        "Copy the images, volumes, networks and containers of a stopped Docker into the engine that runs at -H. "
        "Docker's files are only read.",
    )
    import_docker.add_argument(
        "root", nargs="?", default="/var/lib/docker", metavar="ROOT", help="default: %(default)s"
    )
    import_docker.add_argument(
        "--containerd-root",
        default="",
        metavar="FOLDER",
        help="with containerd's image store: its root, if that is neither in ROOT nor beside it",
    )

    restore = add(
        "restore",
        "[OPTION OF THE ENGINE]... [--force] BACKUP",
        "Replace the log by a copy from `replay backup`. Stop the engine first.",
    )
    restore.add_argument("backup", metavar="BACKUP", help="its folder")
    restore.add_argument("--force", action="store_true", help="although it lacks newer containers")

    restore_swarm = add(
        "restore-swarm",
        "[OPTION OF THE ENGINE]... [OPTION]... BACKUP",
        "Make this node the only manager of the swarm in a copy from `replay backup --keys`, on the same machine or on "
        "another one. Stop the engine first.",
    )
    restore_swarm.add_argument("backup", metavar="BACKUP", help="its folder")
    for flag in ("--advertise-addr", "--listen-addr", "--data-path-addr"):
        restore_swarm.add_argument(flag, default="", metavar="ADDRESS", help="as for `docker swarm init`")
    restore_swarm.add_argument("--unlock-key-file", default="", metavar="FILE", help="if the managers are locked")

    add(
        "teardown",
        "[OPTION OF THE ENGINE]...",
        "Stop all containers, and remove their networks and the supervisor from the kernel. The data stays. Stop the "
        "engine first.",
    )
    return root
