"""SIGHUP: which parts of the configuration a running engine reloads.

Pure. For reloadable keys, a reload has the same result as a restart: it applies the flags and the current file. All
other keys keep their values until the restart. moby differs: most keys that are removed from the file keep their old
value.

Source: moby daemon/reload.go.
"""

import json
import logging

import msgspec
from msgspec.structs import replace

from engine.config.daemon import SNAPSHOTTER, DaemonConfig
from engine.config.option_table import OPTIONS

RELOADABLE = (
    "authorization_plugins",
    "authorization_rules",
    "debug",
    "default_cgroupns_mode",
    "default_ipc_mode",
    "default_shm_size_bytes",
    "default_stop_timeout_s",
    "dependency_timeout_s",
    "features",
    "hold_ports",
    "hold_ports_timeout_s",
    "image_policy",
    "labels",
    "nri_opts",
    "on_unhealthy",
    "live_restore",
    "shutdown_timeout_s",
    "registry_mirrors",
    "insecure_registries",
    "max_concurrent_downloads",
    "max_concurrent_uploads",
    "max_download_attempts",
    "default_runtime",
    "runtimes",
)
LEVELS = {
    "panic": logging.CRITICAL,
    "fatal": logging.CRITICAL,
    "error": logging.ERROR,
    "warn": logging.WARNING,
    "info": logging.INFO,
    "debug": logging.DEBUG,
    "trace": logging.DEBUG,
}


def reloaded(current: DaemonConfig, new: DaemonConfig) -> DaemonConfig:
    """Return the effective configuration after a reload."""
    if new.classic_store != current.classic_store:  # clients in the middle of a build rely on it
        new = replace(new, features={**new.features, SNAPSHOTTER: not current.classic_store})
    return replace(current, **{name: getattr(new, name) for name in RELOADABLE})


def needing_restart(initial: DaemonConfig, new: DaemonConfig) -> tuple[str, ...]:
    """Return the keys of the values that have changed since the engine's start, and cannot be reloaded."""
    names = DaemonConfig.__struct_fields__
    fields = (name for name in names if name not in RELOADABLE and getattr(initial, name) != getattr(new, name))
    keys = {option.field: option.key for option in reversed(OPTIONS) if option.key}
    changed = tuple(keys.get(name, name) for name in fields)
    return changed if initial.classic_store == new.classic_store else (*changed, SNAPSHOTTER)


def attributes(config: DaemonConfig) -> dict[str, str]:
    """Return the attributes of the event `daemon/reload`."""
    return {
        "authorization-plugins": json.dumps(config.authorization_plugins, separators=(",", ":")),
        "authorization-rules": msgspec.json.encode(config.authorization_rules).decode(),
        "debug": str(config.debug).lower(),
        "default-cgroupns-mode": config.default_cgroupns_mode,
        "default-ipc-mode": config.default_ipc_mode,
        "default-runtime": config.default_runtime,
        "default-shm-size": str(config.default_shm_size_bytes),
        "default-stop-timeout": str(config.default_stop_timeout_s),
        "dependency-timeout": str(config.dependency_timeout_s),
        "features": msgspec.json.encode(config.features).decode(),
        "hold-ports": str(config.hold_ports).lower(),
        "hold-ports-timeout": str(config.hold_ports_timeout_s),
        "image-policy": msgspec.json.encode(config.image_policy).decode(),
        "insecure-registries": json.dumps(config.insecure_registries, separators=(",", ":")),
        "labels": json.dumps(config.labels, separators=(",", ":")),
        "live-restore": str(config.live_restore).lower(),
        "max-concurrent-downloads": str(config.max_concurrent_downloads),
        "max-concurrent-uploads": str(config.max_concurrent_uploads),
        "max-download-attempts": str(config.max_download_attempts),
        "nri-opts": msgspec.json.encode(config.nri_opts).decode(),
        "on-unhealthy": config.on_unhealthy,
        "registry-mirrors": json.dumps(config.registry_mirrors, separators=(",", ":")),
        "runtimes": " ".join(f"{name}:{runtime.path}" for name, runtime in config.runtimes.items()),
        "shutdown-timeout": str(config.shutdown_timeout_s),
    }


def log_level(config: DaemonConfig) -> int:
    return logging.DEBUG if config.debug else LEVELS[config.log_level.lower()]
