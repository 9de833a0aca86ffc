"""The user of a rootless engine, and that user's default paths. See docs/internals/design/rootless.md."""

import os
from typing import NamedTuple

OWNER_VARIABLE = "ISHMAEL_ROOTLESS_OWNER"
"""`uid:gid`. Set by the process that has entered the user namespace, where both ids appear as 0."""


class Owner(NamedTuple):
    """The ids of a rootless engine's user on the host."""

    uid: int
    gid: int


def owner() -> Owner | None:
    """Return the user in whose namespace this process runs; None outside a rootless engine."""
    uid, _, gid = os.environ.get(OWNER_VARIABLE, "").partition(":")
    return Owner(int(uid), int(gid)) if uid.isdecimal() and gid.isdecimal() else None


def user_id() -> int:
    """Return the id by which the host knows this process's user."""
    user = owner()
    return user.uid if user else os.geteuid()


def systemd_command(program: str) -> list[str]:
    """Return `systemctl` or `journalctl`, with the option that selects this engine's service manager."""
    return [program, "--user"] if owner() else [program]


def runtime_folder() -> str:
    return os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{user_id()}"


def config_folder() -> str:
    return os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")


def config_file() -> str:
    return f"{config_folder()}/ishmael/daemon.json"


def data_root() -> str:
    return f"{os.environ.get('XDG_DATA_HOME') or os.path.expanduser('~/.local/share')}/ishmael"


def host() -> str:
    return f"unix://{runtime_folder()}/docker.sock"


def defaults() -> dict[str, object]:
    """Return the fields of DaemonConfig whose defaults differ from root's."""
    runtime = runtime_folder()
    config = config_folder()
    return {
        "hosts": (host(),),
        "data_root": data_root(),
        "exec_root": f"{runtime}/ishmael",
        "pidfile": f"{runtime}/ishmael.pid",
        "group": "",
        "plugin_dirs": (f"{runtime}/docker/plugins", f"{config}/docker/plugins"),
        "cdi_spec_dirs": ("/etc/cdi", "/var/run/cdi", f"{config}/cdi", f"{runtime}/cdi"),
    }
