"""The command lines of `ishmaeld`'s subcommands.

They are parsed before the engine is imported, which a rootless command would otherwise do again after each exec.
"""

import argparse
from collections.abc import Callable, Collection

from engine.config import options
from engine.config.daemon import DaemonConfig

AddParser = Callable[..., argparse.ArgumentParser]
"""The method `add_parser` of the root's subparsers."""


def parser() -> argparse.ArgumentParser:
    """Return the parser of `ishmaeld COMMAND ...`. Its result has the subcommand's name in `command`.

    It is separate from the parser of the engine's own command line, because argparse would let a subcommand's defaults
    override the options before its name: `ishmaeld --config-file FILE teardown` would stop another engine's containers.
    """
    root = argparse.ArgumentParser(prog="ishmaeld", usage="ishmaeld COMMAND [OPTION]...", allow_abbrev=False)
    commands = root.add_subparsers(dest="command", metavar="COMMAND", prog="ishmaeld", required=True)
    _add_doctor(commands.add_parser)
    _add_erase(commands.add_parser)
    _add_reload(commands.add_parser)
    _add_dry_run(commands.add_parser)
    _add_finish_upgrade(commands.add_parser)
    _add_test_webhook(commands.add_parser)
    _add_migrations(commands.add_parser)
    _add_import_docker(commands.add_parser)
    _add_restore(commands.add_parser)
    _add_restore_swarm(commands.add_parser)
    _add_teardown(commands.add_parser)
    return root


def _add_doctor(add_parser: AddParser) -> None:
    command = _add_with_engine_options(
        add_parser,
        "doctor",
        "[--repair [NAME]...] [--json] [ENGINE OPTION]...",
        "List what is wrong with the engine, and every difference between its log and the host.",
        listed=("config-file", "host", "data-root", "exec-root", "rootless"),
        epilog="Select a running engine with DOCKER_HOST or -H, and a stopped one with the options it runs with.",
    )
    command.add_argument(
        "--repair",
        nargs="*",
        metavar="NAME",
        help="change the host to match the log; data that the log does not know is deleted, and a missing disk or "
        "volume is given up, only if it is named",
    )
    command.add_argument("--json", action="store_true", help="print a JSON array instead of text")


def _add_reload(add_parser: AddParser) -> None:
    command = add_parser(
        "reload",
        description="Have a running engine read its configuration again, and fail if it refuses that. "
        "`systemctl reload ishmael` runs this command.",
    )
    command.add_argument("pid", metavar="PID", type=int, help="the engine's process, which is in its pidfile")


def _add_erase(add_parser: AddParser) -> None:
    command = add_parser(
        "erase",
        description="Destroy the keys of encrypted values (environment, exec arguments). Stop the engine first.",
    )
    command.add_argument("containers", nargs="+", metavar="CONTAINER", help="full container id")
    command.add_argument("--data-root", default=DaemonConfig().data_root)


def _add_dry_run(add_parser: AddParser) -> None:
    _add_with_engine_options(
        add_parser,
        "dry-run",
        "[ENGINE OPTION]...",
        "Read the configuration and the whole log with this version, and say what a start would do. Changes nothing; "
        "another version may be running.",
    )


def _add_finish_upgrade(add_parser: AddParser) -> None:
    command = _add_with_engine_options(
        add_parser,
        "finish-upgrade",
        "[--dry-run] [--force] [ENGINE OPTION]...",
        "Replace the supervisor from before an upgrade: stop all containers in order, and start them again under the "
        "new one. It first names those that cannot come back, and asks.",
        listed=("host",),
    )
    command.add_argument("--dry-run", action="store_true", help="only say what would be restarted or lost")
    command.add_argument("--force", action="store_true", help="do not ask")


def _add_test_webhook(add_parser: AddParser) -> None:
    command = _add_with_engine_options(
        add_parser,
        "test-webhook",
        "NAME [ENGINE OPTION]...",
        "Send a test message to a webhook of the configuration file, and print the receiver's answer.",
    )
    command.add_argument("name", metavar="NAME", help="the webhook's name")


def _add_migrations(add_parser: AddParser) -> None:
    usage = "[--dry-run] [--force] [ENGINE OPTION]..."
    forward = _add_with_engine_options(
        add_parser,
        "migrate",
        usage,
        "Take the place of a running Docker: stop its containers, import everything, take over its socket and its "
        "systemd units, and start the containers again. After a failure, run it again.",
    )
    _add_containerd_root(forward)
    forward.add_argument("--allow-other-disk", action="store_true", help="let data leave the disk that it is on")
    back = _add_with_engine_options(
        add_parser,
        "migrate-back",
        usage,
        "Go back to Docker after `ishmaeld migrate`, with the volumes that have changed since. After a failure, run it "
        "again.",
    )
    for command in (forward, back):
        command.add_argument("--dry-run", action="store_true", help="only say what would be stopped or lost")
        command.add_argument("--force", action="store_true", help="go on although something would be lost")


def _add_import_docker(add_parser: AddParser) -> None:
    copy = _add_with_engine_options(
        add_parser,
        "import-docker",
        "[ENGINE OPTION]... [ROOT]",
        "Copy the images, volumes, networks and containers of a stopped Docker into the engine that runs at -H. "
        "Docker's files are only read.",
    )
    check = _add_with_engine_options(
        add_parser,
        "check-import",
        "[ENGINE OPTION]... [ROOT]",
        "Exit with 0 only if Docker's data root can be deleted: the log says that every object in it was imported, "
        "and no container binds a path there.",
    )
    for command in (copy, check):
        command.add_argument("root", nargs="?", default="/var/lib/docker", metavar="ROOT", help="default: %(default)s")
        _add_containerd_root(command)


def _add_containerd_root(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--containerd-root",
        default="",
        metavar="FOLDER",
        help="the root of containerd's image store, if it is neither in Docker's data root nor next to it",
    )


def _add_restore(add_parser: AddParser) -> None:
    command = _add_with_engine_options(
        add_parser,
        "restore",
        "[ENGINE OPTION]... [--force] BACKUP",
        "Replace the log by a copy from `replay backup`. Stop the engine first.",
    )
    command.add_argument("backup", metavar="BACKUP", help="the folder of the backup")
    command.add_argument("--force", action="store_true", help="restore even if containers would be lost or killed")


def _add_restore_swarm(add_parser: AddParser) -> None:
    command = _add_with_engine_options(
        add_parser,
        "restore-swarm",
        "[ENGINE OPTION]... [OPTION]... BACKUP",
        "Make this node the only manager of the swarm in a copy from `replay backup --keys`, on the same machine or on "
        "another one. Stop the engine first.",
    )
    command.add_argument("backup", metavar="BACKUP", help="the folder of the backup")
    for flag in ("--advertise-addr", "--listen-addr", "--data-path-addr"):
        command.add_argument(flag, default="", metavar="ADDRESS", help="as for `docker swarm init`")
    command.add_argument("--unlock-key-file", default="", metavar="FILE", help="the key of a locked swarm")


def _add_teardown(add_parser: AddParser) -> None:
    _add_with_engine_options(
        add_parser,
        "teardown",
        "[ENGINE OPTION]...",
        "Stop all containers, and remove their networks and the supervisor from the kernel. The data stays. Stop the "
        "engine first.",
    )


def _add_with_engine_options(
    add_parser: AddParser,
    name: str,
    usage: str,
    description: str,
    *,
    listed: Collection[str] = (),
    epilog: str | None = None,
) -> argparse.ArgumentParser:
    """Add a subcommand that takes the engine's options. Its help shows only the `listed` ones, after its own."""
    return add_parser(
        name,
        usage=f"ishmaeld {name} {usage}",
        description=description,
        epilog=epilog,
        parents=[options.engine_options(listed)],
        allow_abbrev=False,
    )
