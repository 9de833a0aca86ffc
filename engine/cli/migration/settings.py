"""Changes Ishmael's daemon.json when it takes the place of Docker, and back. deploy/lifecycle knows the same values."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from engine.aggregates.values.network.bridge_options import BRIDGE_NAME
from engine.cli.migration.docker_root import Document
from engine.config.daemon import ROOTLESS_ADDRESS_POOLS, DaemonConfig
from engine.drivers.linux import libc
from engine.lib.files import exists

_POOLS = "default-address-pools"
_BESIDE_DOCKER = {
    "default-bridge-name": "ish0",
    "ip-forward-no-drop": True,
    _POOLS: [{"base": "10.213.0.0/16", "size": 24}, {"base": "10.214.0.0/15", "size": 24}],
}
"""What the installation writes. Any other value is the user's choice."""
_LOG_ROTATION = {"max-size": "10m", "max-file": "5"}
"""The `log-opts` that the installation writes."""
_FILTER = "filter-published-ports"
_FILTER_NOTE = f"{_FILTER}.installed"
"""The installation leaves this file beside daemon.json if it was the one to set `_FILTER`."""
Changes = Mapping[str, tuple[Any, Any]]
"""The value of each key before and after; None for a key that is not in the file."""


def read(path: Path) -> Document:
    text = path.read_bytes().strip() if exists(path) else b""
    return dict(json.loads(text or "{}"))


def for_migration(own: Document, config: DaemonConfig, default_network: Document, docker_info: Document) -> Changes:
    """Return the changes that give Ishmael the default bridge of Docker, its addresses, and Docker's pools."""
    new: Document = {key: None for key, value in _BESIDE_DOCKER.items() if own.get(key) == value}
    if _POOLS in new:
        pools = [{"base": pool["Base"], "size": pool["Size"]} for pool in docker_info.get("DefaultAddressPools") or ()]
        new[_POOLS] = pools or msgspec.to_builtins(list(ROOTLESS_ADDRESS_POOLS))
    had_docker0 = default_network and default_network["Options"][BRIDGE_NAME] == "docker0"
    if had_docker0 and "default-bridge-name" in new and not config.bridge:
        for pool in default_network["IPAM"]["Config"]:
            key, is_free = (
                ("bip6", config.ipv6 and not config.bip6) if ":" in pool["Subnet"] else ("bip", not config.bip)
            )
            if is_free:
                new[key] = f"{pool['Gateway']}/{pool['Subnet'].partition('/')[2]}"
    return {key: (own.get(key), value) for key, value in new.items()}


def for_logs(own: Document, dockers: Mapping[str, Any]) -> Changes:
    """Return the change that gives Ishmael the `log-opts` that were set for Docker, in place of the installation's."""
    has_default_driver = all(values.get("log-driver", "json-file") == "json-file" for values in (own, dockers))
    wanted = dockers.get("log-opts")
    is_replaced = has_default_driver and own.get("log-opts") == _LOG_ROTATION and wanted and wanted != _LOG_ROTATION
    return {"log-opts": (_LOG_ROTATION, wanted)} if is_replaced else {}


def for_ports(own: Document, path: Path) -> Changes:
    """Return the change that keeps Docker's published ports open, unless the user has chosen to filter them."""
    is_installations = own.get(_FILTER) is True and exists(path.with_name(_FILTER_NOTE))
    return {_FILTER: (True, None)} if is_installations else {}


def changed(document: Document, changes: Changes) -> Document:
    """Return the settings with the changes, except those of keys to which the user has given another value since."""
    new = {key: after for key, (before, after) in changes.items() if document.get(key) == before}
    return {key: value for key, value in (document | new).items() if value is not None}


def apply(path: Path, changes: Changes, *, backwards: bool = False) -> None:
    """Change the file, all or nothing. It can be repeated."""
    before = read(path)
    after = changed(before, {key: (new, old) for key, (old, new) in changes.items()} if backwards else changes)
    if after != before:
        path = path.resolve()
        path.parent.mkdir(exist_ok=True)
        path.touch()
        staged = Path(shutil.copy(path, path.with_suffix(".new")))  # for its mode
        staged.write_text(json.dumps(after, indent=2) + "\n")
        libc.syncfs(path.parent)
        staged.rename(path)
        libc.syncfs(path.parent)
