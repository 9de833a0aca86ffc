"""The entry points of the plugins.

The docker CLI asks a plugin for its metadata before each use, and `docker info` and `docker help` ask all plugins. This
module answers that without importing the plugin.
"""

import sys
lazy import importlib

from engine.version import ENGINE_VERSION
lazy from engine.cli.plugins.plugin import run_plugin

METADATA_COMMAND = "docker-cli-plugin-metadata"
SUMMARIES = {
    "backup": "Back up projects and containers with restic, or restore them",
    "egress": "Show or change where a container may connect to",
    "rollback": "Return a Compose project to its state before the last `docker upgrade`",
    "snapshot": "Manage snapshots of volumes and folders",
    "undo": "Restore removed containers, volumes, networks and images",
    "upgrade": "Update a Compose project, and roll it back if the update fails",
    "why": "Explain the state of a container, image, network or volume",
}
"""Each is printed into JSON as it is, because importing `json` takes as long as starting Python."""


def _launch(name: str, module: str = "", *, changes_user: bool = False) -> int:
    """Run a plugin, and return its exit code.

    Args:
        name: The word after `docker`.
        module: The plugin's module in this package, if it has another name.
        changes_user: The process takes another user's ids or namespaces, where it may be unable to import.
    """
    if sys.argv[1:] == [METADATA_COMMAND]:
        print(
            '{"SchemaVersion": "0.1.0", "Vendor": "Ishmael", '
            f'"Version": "{ENGINE_VERSION}", "ShortDescription": "{SUMMARIES[name]}"}}'
        )
        return 0
    if not changes_user:
        sys.set_lazy_imports("all")
    return run_plugin(importlib.import_module(f"{__package__}.{module or name}").PLUGIN)


def backup() -> int:
    return _launch("backup", "backup.command", changes_user=True)


def egress() -> int:
    return _launch("egress")


def rollback() -> int:
    return _launch("rollback")


def snapshot() -> int:
    return _launch("snapshot")


def undo() -> int:
    return _launch("undo")


def upgrade() -> int:
    return _launch("upgrade", changes_user=True)


def why() -> int:
    return _launch("why")
