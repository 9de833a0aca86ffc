"""dockerd's options as a table, and the merging of flags and daemon.json into a DaemonConfig.

`--help`, the check for unknown keys in daemon.json, and docs/reference/config.md are made from the table. Source: moby
daemon/command/config.go, config_unix.go, options.go; daemon/config/config.go (findConfigurationConflicts).
"""

from __future__ import annotations

import argparse
import codecs
import enum
import json
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from engine.aggregates.values.container.config import Ulimit
from engine.config import authorization, builder, image_policy, rootless, sockets
from engine.config.daemon import (
    DEFAULT_CONFIG_FILE,
    DEFAULT_HOST,
    AddressPool,
    ConfigError,
    DaemonConfig,
    NriConfig,
    RuntimeConfig,
    Webhook,
    size_bytes,
    split_host,
    validate,
)
from engine.config.disk import DiskConfig
from engine.config.undo import UndoConfig
from engine.gocompat import regexp
from engine.printable import is_secret, without_password
from engine.version import parse_min_api_version

HIDDEN = "xxxxx"
COMMANDS = """\
other commands:
  ishmaeld doctor [--repair]      compare kernel and disk with the log, and repair differences
  ishmaeld erase CONTAINER...     destroy the keys of a container's environment and exec arguments
  ishmaeld dry-run                say whether this version can take over the log and the containers
  ishmaeld import-docker [ROOT]   copy images, volumes, networks and containers of a stopped Docker
  ishmaeld restore BACKUP         replace the log by a copy from `replay backup`
  ishmaeld restore-swarm BACKUP   make this node the only manager of the swarm in a backup
  ishmaeld teardown               stop all containers and remove their networks; the data stays
  replay why CONTAINER            why did it end, and who did that?

each has a --help of its own"""
PLAIN_PORT = 2375
TLS_PORT = 2376
_WITHOUT_PORT = regexp.compile(r"tcp://([\w.-]*|\[[\w:.]*\])")
RUNC_SHIM = "io.containerd.runc.v2"


class Kind(enum.Enum):
    """The syntax of a value. Flags with several values (LIST, MAP, ...) may be repeated."""

    TEXT = "text"
    NUMBER = "number"
    BOOLEAN = "boolean"
    SIZE = "size"
    LIST = "list"
    MAP = "map"
    POOLS = "pools"
    ULIMITS = "ulimits"
    RUNTIMES = "runtimes"
    BUILDER = "builder"
    UNDO = "undo"
    DISK = "disk"
    WEBHOOKS = "webhooks"
    RULES = "rules"
    SOCKETS = "sockets"
    FEATURES = "features"
    NRI = "object"
    IMAGE_POLICY = "image policy"
    ANY = "anything"
    DRIVER_OPTIONS = "driver options"


class Option(msgspec.Struct, frozen=True, kw_only=True):
    """One of dockerd's options.

    Attributes:
        flag: Without dashes; "" if the option exists only in daemon.json.
        key: Its key in daemon.json.
        field: The field of DaemonConfig; "" if the engine does not implement the option.
        short: The one-letter flag, if any.
        accepts: For an option that is not implemented: whether a value asks for what the engine does anyway.
        why: Why such a value has no effect.
    """

    flag: str
    kind: Kind
    help: str
    key: str = ""
    field: str = ""
    short: str = ""
    accepts: Callable[[object], bool] = lambda value: False
    accepted: str = ""
    """The accepted values, for the reference page."""
    why: str = ""
    otherwise: str = ""
    """Why other values are refused; "" if there are none."""

    @property
    def implemented(self) -> bool:
        return bool(self.field)

    @property
    def name(self) -> str:
        return self.flag or self.key


def _option(
    flag: str, kind: Kind, help_: str, *, key: str = "", field: str = "", short: str = "", in_file_only: bool = False
) -> Option:
    key = key or flag
    field = field or key.replace("-", "_")
    return Option(flag="" if in_file_only else flag, kind=kind, help=help_, key=key, field=field, short=short)


def _accept(
    flag: str,
    kind: Kind,
    why: str,
    *,
    key: str = "",
    in_file_only: bool = False,
    only: Callable[[Any], bool] = lambda value: True,
    accepted: str = "every value",
    otherwise: str = "",
) -> Option:
    """Describe an option without effect: the engine behaves that way anyway, or lacks the component concerned."""
    flag_name = "" if in_file_only else flag
    return Option(
        flag=flag_name, kind=kind, help=why, key=key or flag,
        accepts=only, accepted=accepted, why=why, otherwise=otherwise,
    )  # fmt: skip


def _refuse(
    flag: str, kind: Kind, default: object, why: str, *, key: str = "", short: str = "", also: tuple[object, ...] = ()
) -> Option:
    """Describe an option that is refused, unless its value is `default` or in `also`, as the engine behaves anyway."""
    accepted = (default, *also)
    return Option(
        flag=flag, kind=kind, help=why, key=key or flag, short=short, why=why, otherwise=why,
        accepts=lambda value: value in accepted, accepted="" if default is None else f"`{json.dumps(default)}`",
    )  # fmt: skip


ABSENT_FEATURES = ("time-namespaces",)
"""Features of dockerd that this engine lacks. Names that dockerd does not know have no effect there either."""
LEGACY_KEYS = {"host-gateway-ip": "host-gateway-ips"}

OPTIONS: tuple[Option, ...] = (
    _option("host", Kind.LIST, "sockets to listen on: unix://, tcp://, fd://", key="hosts", short="H"),
    _option("data-root", Kind.TEXT, "directory of persistent data", short="g"),
    _option("exec-root", Kind.TEXT, "directory of sockets and other state until the next boot"),
    _option("pidfile", Kind.TEXT, "file that holds the engine's process id", short="p"),
    _option("group", Kind.TEXT, "group of unix sockets", short="G"),
    _option("tls", Kind.BOOLEAN, "TLS on tcp sockets; false allows them on any address without it"),
    _option("tlsverify", Kind.BOOLEAN, "TLS, and clients need a certificate; the default with tls"),
    _option("tlscacert", Kind.TEXT, "authority of the clients' certificates (~/.docker/ca.pem)"),
    _option("tlscert", Kind.TEXT, "the engine's certificate (~/.docker/cert.pem)"),
    _option("tlskey", Kind.TEXT, "the engine's key (~/.docker/key.pem)"),
    _option("authorization-plugin", Kind.LIST, "plugins that must allow each request", key="authorization-plugins"),
    _option("authorization-rules", Kind.RULES, "who may do what; see docs/guides/access.md", in_file_only=True),
    _option("sockets", Kind.SOCKETS, "further sockets with few rights; see docs/guides/sockets.md", in_file_only=True),
    _option(
        "plugin-dir", Kind.LIST, "folders with sockets and files of plugins, instead of Docker's", key="plugin-dirs"
    ),
    _option("network-diagnostic-port", Kind.NUMBER, "port on 127.0.0.1 that shows the swarm's networks; 0 for none"),
    _option("metrics-addr", Kind.TEXT, "host:port for /metrics and /health, without authentication"),
    _option("webhooks", Kind.WEBHOOKS, "receivers of events; see docs/guides/monitor.md", in_file_only=True),
    _option("debug", Kind.BOOLEAN, "log at level debug", short="D"),
    _option("log-level", Kind.TEXT, "debug, info, warn, error or fatal", short="l"),
    _option("live-restore", Kind.BOOLEAN, "containers keep running when the engine stops"),
    _option("shutdown-timeout", Kind.NUMBER, "seconds to wait for containers to stop", field="shutdown_timeout_s"),
    _option(
        "dependency-timeout",
        Kind.NUMBER,
        "seconds that a restart policy, an undo or a rollback waits for a dependency",
        field="dependency_timeout_s",
    ),
    _option("on-unhealthy", Kind.TEXT, "what happens to unhealthy containers with a restart policy: none or restart"),
    _option(
        "node-generic-resource",
        Kind.LIST,
        "a resource that tasks can reserve on this node: KIND=NUMBER or KIND=NAME",
        key="node-generic-resources",
    ),
    _option("label", Kind.LIST, "key=value labels of the engine", key="labels"),
    _option("registry-mirror", Kind.LIST, "mirrors of Docker Hub", key="registry-mirrors"),
    _option("insecure-registry", Kind.LIST, "registries without verified TLS", key="insecure-registries"),
    _option("http-proxy", Kind.TEXT, "URL of the proxy for registries without TLS"),
    _option("https-proxy", Kind.TEXT, "URL of the proxy for registries with TLS"),
    _option("no-proxy", Kind.TEXT, "hosts, domains and networks that are reached without a proxy"),
    _option("max-concurrent-downloads", Kind.NUMBER, "concurrent downloads of layers per pull"),
    _option("max-concurrent-uploads", Kind.NUMBER, "concurrent uploads of layers per push"),
    _option("max-download-attempts", Kind.NUMBER, "attempts to download a layer"),
    _option("default-runtime", Kind.TEXT, "runtime of containers that do not set one"),
    _option("add-runtime", Kind.RUNTIMES, "name=path of an OCI runtime", key="runtimes"),
    _option("exec-opt", Kind.LIST, "native.cgroupdriver=cgroupfs or systemd", key="exec-opts", field="cgroup_driver"),
    _option("cgroup-parent", Kind.TEXT, "parent cgroup of all containers"),
    _option("default-ulimit", Kind.ULIMITS, "name=soft[:hard]", key="default-ulimits"),
    _option("default-shm-size", Kind.SIZE, "size of /dev/shm", field="default_shm_size_bytes"),
    _option("cdi-spec-dir", Kind.LIST, "folders with specifications of CDI devices", key="cdi-spec-dirs"),
    _option("init", Kind.BOOLEAN, "run an init in every container"),
    _option("init-path", Kind.TEXT, "the init's binary"),
    _option("no-new-privileges", Kind.BOOLEAN, "set no_new_privs by default"),
    _option("seccomp-profile", Kind.TEXT, "builtin, unconfined or a path"),
    _option("selinux-enabled", Kind.BOOLEAN, "new containers get SELinux labels, if the host has SELinux"),
    _option("userns-remap", Kind.TEXT, "default or user[:group]: the containers' root is another user of the host"),
    _option(
        "rootless",
        Kind.BOOLEAN,
        "run as an ordinary user, with that user's paths; see docs/guides/rootless.md",
    ),
    _option("rootless-network", Kind.TEXT, "slirp4netns or pasta; by default the first that is installed"),
    _option("storage-driver", Kind.TEXT, "overlay2, or vfs (whole copies) where it cannot be mounted", short="s"),
    _option("log-driver", Kind.TEXT, "default log driver"),
    _option("log-opt", Kind.MAP, "key=value of the default log driver", key="log-opts"),
    _option("bridge", Kind.TEXT, "existing interface for the default network; none for no default network", short="b"),
    _option("default-bridge-name", Kind.TEXT, "name of the bridge that the engine creates for the default network"),
    _option("bip", Kind.TEXT, "address of the default bridge, with prefix length"),
    _option("bip6", Kind.TEXT, "IPv6 address of the default bridge, with prefix length"),
    _option("fixed-cidr", Kind.TEXT, "part of the default bridge's subnet for containers' addresses"),
    _option("fixed-cidr-v6", Kind.TEXT, "the same for its IPv6 subnet"),
    _option(
        "default-gateway", Kind.TEXT, "default gateway of containers on the default bridge, if it is not the bridge"
    ),
    _option("default-gateway-v6", Kind.TEXT, "the same for IPv6"),
    _option("ipv6", Kind.BOOLEAN, "the default bridge also has IPv6 addresses"),
    _option("ip", Kind.TEXT, "address of the host where ports of the default network are published"),
    _option("mtu", Kind.NUMBER, "MTU of the default bridge"),
    _option(
        "default-network-opt", Kind.DRIVER_OPTIONS, "driver=option=value of new networks", key="default-network-opts"
    ),
    _option("default-address-pool", Kind.POOLS, "base=CIDR,size=N for new networks", key="default-address-pools"),
    _option("iptables", Kind.BOOLEAN, "add firewall rules"),
    _option("ip6tables", Kind.BOOLEAN, "the same for IPv6"),
    _option("allow-direct-routing", Kind.BOOLEAN, "other hosts reach published ports at the containers' addresses too"),
    _option("bridge-accept-fwmark", Kind.TEXT, "mark[/mask] of packets that reach any port of a container"),
    _option("ip-forward", Kind.BOOLEAN, "enable IP forwarding on the host"),
    _option("ip-masq", Kind.BOOLEAN, "masquerade the default bridge"),
    _option("icc", Kind.BOOLEAN, "containers of the default bridge may reach each other"),
    _option(
        "hold-ports",
        Kind.BOOLEAN,
        "new TCP connections wait while a container is replaced, unless its label ishmael.hold-ports is false",
        in_file_only=True,
    ),
    _option(
        "hold-ports-timeout",
        Kind.NUMBER,
        "seconds for which the ports of a container are held after its exit",
        field="hold_ports_timeout_s",
        in_file_only=True,
    ),
    _option(
        "filter-published-ports",
        Kind.BOOLEAN,
        "the host's firewall decides who reaches a container's published port; not for a swarm's routing mesh",
        in_file_only=True,
    ),
    _option("userland-proxy", Kind.BOOLEAN, "published ports are reachable over loopback"),
    _option("dns", Kind.LIST, "name servers of containers"),
    _option("dns-opt", Kind.LIST, "resolver options of containers", key="dns-opts"),
    _option("dns-search", Kind.LIST, "search domains of containers"),
    _option("history-events", Kind.NUMBER, "number of newest events that are not archived"),
    _option(
        "history-low-days", Kind.NUMBER, "days after which events of low value (execs, notes) are removed; 0 keeps them"
    ),
    _option("history-max-size", Kind.SIZE, "size limit of the archive; 0 is no limit", field="history_bytes_max"),
    _option("default-ipc-mode", Kind.TEXT, "private or shareable, for containers that do not set it"),
    _option("default-userns-mode", Kind.TEXT, "auto gives each new container ids of its own; see docs/guides/ids.md"),
    _option("userns-auto-user", Kind.TEXT, "user in /etc/subuid and /etc/subgid whose ids userns=auto hands out"),
    _option("default-cgroupns-mode", Kind.TEXT, "private or host, for containers that do not set it"),
    _option(
        "default-stop-timeout",
        Kind.NUMBER,
        "seconds until SIGKILL, for containers that do not set it",
        field="default_stop_timeout_s",
    ),
    _option(
        "host-gateway-ip",
        Kind.LIST,
        "address of host-gateway in --add-host, if it is not the default bridge's",
        key="host-gateway-ips",
    ),
    _option("ip-forward-no-drop", Kind.BOOLEAN, "do not drop other forwarded packets when forwarding is enabled"),
    _option("log-format", Kind.TEXT, "format of the engine's own log: text or json"),
    _option("image-policy", Kind.IMAGE_POLICY, "allowed images; see docs/guides/signed-images.md", in_file_only=True),
    _option("min-api-version", Kind.TEXT, "oldest supported version of the API", in_file_only=True),
    _accept("allow-nondistributable-artifacts", Kind.ANY, "dockerd ignores it, too", in_file_only=True),
    _option("disk", Kind.DISK, "how much space is kept free; see docs/guides/disk.md", in_file_only=True),
    _option("builder", Kind.BUILDER, "entitlements and egress list of builds, and their cache", in_file_only=True),
    _option("undo", Kind.UNDO, "how long removed objects are kept; see docs/guides/undo.md", in_file_only=True),
    _accept("containerd", Kind.TEXT, "containers run without containerd"),
    _accept("containerd-namespace", Kind.TEXT, "containers run without containerd"),
    _accept("containerd-plugins-namespace", Kind.TEXT, "containers run without containerd"),
    _accept("deprecated-key-path", Kind.ANY, "dockerd ignores it, too", in_file_only=True),
    _option("experimental", Kind.BOOLEAN, "allow checkpoints of containers"),
    _option("checkpoint-timeout", Kind.NUMBER, "seconds until a checkpoint is given up", field="checkpoint_timeout_s"),
    _option(
        "feature",
        Kind.FEATURES,
        f"buildkit=false tells clients to use the classic builder; {' and '.join(ABSENT_FEATURES)} are refused; "
        "from the next start on, cdi=false turns CDI off, and containerd-snapshotter=false offers clients only the "
        "classic image store; others have no effect",
        key="features",
    ),
    _accept("network-control-plane-mtu", Kind.NUMBER, "the nodes of a swarm talk over TCP, which finds the MTU"),
    _accept("raw-logs", Kind.BOOLEAN, "the engine's log always has full timestamps and no colours"),
    _accept(
        "storage-opt",
        Kind.LIST,
        "the engine does not check the kernel's version",
        key="storage-opts",
        only=lambda options: all(option.startswith("overlay2.override_kernel_check=") for option in options),
        accepted="`overlay2.override_kernel_check`",
        otherwise="the storage drivers have no options",
    ),
    _option("swarm-default-advertise-addr", Kind.TEXT, "address or interface for a swarm, if the request names none"),
    _accept("userland-proxy-path", Kind.TEXT, "the engine relays ports itself"),
    _refuse(
        "api-cors-header", Kind.TEXT, "", "requests from other sites are not allowed; dockerd 29 has removed the option"
    ),
    _refuse("cpu-rt-period", Kind.NUMBER, 0, "the parent cgroup gets no real-time share"),
    _refuse("cpu-rt-runtime", Kind.NUMBER, 0, "the parent cgroup gets no real-time share"),
    _refuse("cri-containerd", Kind.BOOLEAN, False, "there is no containerd"),
    _refuse("firewall-backend", Kind.TEXT, "nftables", "the rules are written with nftables", also=("",)),
    _option(
        "nri-opts",
        Kind.NRI,
        "enable, plugin-path, plugin-config-path, socket-path; see docs/guides/plugins.md",
    ),
    _refuse("restart", Kind.BOOLEAN, True, "containers are started by their restart policies", short="r"),
)


def parser() -> argparse.ArgumentParser:
    """Return the parser of the engine's own command line.

    Flags that were not given are missing in its result, so that `merge` can distinguish them from defaults.
    """
    return argparse.ArgumentParser(
        prog="ishmaeld",
        usage="ishmaeld [OPTION]...",
        allow_abbrev=False,
        description="Run the engine. It takes dockerd's options, and the same keys in daemon.json.",
        epilog=COMMANDS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[engine_options()],
    )


def engine_options(listed: Collection[str] | None = None) -> argparse.ArgumentParser:
    """Return a parent parser with the engine's options.

    Args:
        listed: The flags, without dashes, that a subcommand's `--help` lists after its own options. None for all that
            are implemented.
    """
    parent = argparse.ArgumentParser(add_help=False)
    group = parent if listed is None else parent.add_argument_group("options of the engine")

    def add(*names: str, about: str, **settings: Any) -> None:
        is_listed = listed is None or names[-1].removeprefix("--") in listed
        settings.setdefault("default", argparse.SUPPRESS)
        group.add_argument(*names, help=about if is_listed else argparse.SUPPRESS, **settings)

    add("--config-file", default=DEFAULT_CONFIG_FILE, about="daemon.json")
    add("--validate", action="store_true", default=False, about="check the configuration and exit")
    add("-v", "--version", action="store_true", default=False, about="print the version and exit")
    for option in OPTIONS:
        if not option.flag:
            continue
        names = [f"-{option.short}"] if option.short else []
        names.append(f"--{option.flag}")
        help_text = option.help if option.implemented else argparse.SUPPRESS
        if option.kind is Kind.BOOLEAN:
            add(*names, dest=option.flag, nargs="?", const=True, type=_boolean, metavar="BOOL", about=help_text)
        elif option.kind in (Kind.TEXT, Kind.NUMBER, Kind.SIZE):
            add(*names, dest=option.flag, metavar=option.kind.name, about=help_text)
        else:
            add(*names, dest=option.flag, action="append", metavar=option.kind.name, about=help_text)
    return parent


def load(arguments: argparse.Namespace) -> DaemonConfig:
    """Merge flags and file. The file at the default path may be missing.

    Raises:
        ConfigError: The file cannot be read, or the configuration is invalid.
    """
    return _merged(arguments, _read_file(arguments))


def _merged(arguments: argparse.Namespace, text: str) -> DaemonConfig:
    try:
        return merge(_flags(arguments), text)
    except ConfigError as error:
        if text:
            path = _path(arguments)
            raise ConfigError(f"unable to configure the daemon with file {path}: {error}") from error
        raise


def _flags(arguments: argparse.Namespace) -> dict[str, object]:
    return {name: value for name, value in vars(arguments).items() if name in _BY_FLAG}


def rereader(arguments: argparse.Namespace) -> Callable[[], DaemonConfig]:
    """Return the function that reads the configuration again.

    That function raises ConfigError for a file that has become empty or is gone: this is usually an unfinished write,
    and it would remove all authorization rules.
    """
    had_text = bool(_read_file(arguments).strip())

    def reread() -> DaemonConfig:
        nonlocal had_text
        text = _read_file(arguments)
        has_text = bool(text.strip())
        if had_text and not has_text:
            raise ConfigError(f"{_path(arguments)} is empty or missing; to remove all settings, write {{}} to it")
        had_text = has_text
        return _merged(arguments, text)

    return reread


def _path(arguments: argparse.Namespace) -> Path:
    use_users_file = arguments.config_file == DEFAULT_CONFIG_FILE and getattr(arguments, "rootless", False)
    return Path(rootless.config_file() if use_users_file else arguments.config_file)


def _read_file(arguments: argparse.Namespace) -> str:
    """Return the text of daemon.json; "" if there is none at the default path. Raises ConfigError."""
    path = _path(arguments)
    try:
        data = path.read_bytes()
        return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except FileNotFoundError as error:
        if arguments.config_file != DEFAULT_CONFIG_FILE:
            raise ConfigError(f"unable to configure the daemon with file {path}: {error.strerror}") from error
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"unable to configure the daemon with file {path}: {error}") from error


def notes(arguments: argparse.Namespace) -> list[str]:
    """Return one line for each given option that is accepted but has no effect. Raises ConfigError."""
    return notes_of(_flags(arguments), _read_file(arguments))


def notes_of(flags: Mapping[str, object], text: str) -> list[str]:
    """Like `notes`, for flags by name and the text of a daemon.json."""
    from_file = _parse_file(text)
    return [
        f"the option {option.name} changes nothing: {option.why}"
        for option in OPTIONS
        if not option.implemented and (option.flag in flags or from_file.get(option.key) is not None)
    ]


def merge(flags: Mapping[str, object], text: str) -> DaemonConfig:
    """Merge flags and file. A key in both is an error, except `runtimes`.

    Args:
        flags: The values of the command line, by flag name.
        text: The content of daemon.json.

    Raises:
        ConfigError: With all errors in one message.
    """
    from_file = _parse_file(text)
    errors: list[str] = []
    unknown = sorted(key for key in from_file if key not in _BY_KEY)
    if unknown:
        errors.append(f"the following directives don't match any configuration option: {', '.join(unknown)}")
    conflicts = [
        f"{option.key}: (from flag: {_redacted(flags[option.flag])}, from file: {_redacted(from_file[option.key])})"
        for option in OPTIONS
        if option.flag in flags and option.key in from_file and option.kind is not Kind.RUNTIMES
    ]
    if conflicts:
        listing = ", ".join(conflicts)
        errors.append(f"the following directives are specified both as a flag and in the configuration file: {listing}")
    fields: dict[str, Any] = {}
    for option in OPTIONS:
        for source in (from_file.get(option.key), flags.get(option.flag)):
            if source is not None:
                try:
                    _set(fields, option, source)
                except ConfigError as error:
                    errors.append(str(error))
    if fields.get("rootless"):
        fields = rootless.defaults() | fields
    _complete_tls(fields)
    if fields.get("features", {}).get("cdi") is False:
        fields["cdi_spec_dirs"] = ()
    try:
        fields["hosts"] = _hosts(fields.get("hosts", ()), TLS_PORT if fields.get("tls") else PLAIN_PORT)
    except ConfigError as error:
        errors.append(str(error))
    if errors:
        raise ConfigError("; ".join(errors))
    config = validate(DaemonConfig(**fields))
    try:
        parse_min_api_version(config.min_api_version)
    except ValueError as error:
        raise ConfigError(f"invalid min-api-version: {error}") from error
    return config


def _parse_file(text: str) -> dict[str, object]:
    """Return the keys of a daemon.json under their current names. Raises ConfigError."""
    from_file = flatten(_parse(text))
    for old, new in LEGACY_KEYS.items():
        if old in from_file and new in from_file:
            raise ConfigError(f"{old} and {new} must not both be specified in the config file")
        if old in from_file:
            from_file[new] = [from_file.pop(old)]
    return from_file


def flatten(document: Mapping[str, object]) -> dict[str, object]:
    """dockerd reads `{"proxies": {"http-proxy": ...}}` as if the inner keys were at the top level."""
    flat: dict[str, object] = {}
    for key, value in document.items():
        if isinstance(value, dict) and key not in _BY_KEY and key not in LEGACY_KEYS:
            flat.update(value)
        else:
            flat[key] = value
    return flat


def _parse(text: str) -> dict[str, object]:
    if not text.strip():
        return {}
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        raise ConfigError(str(error)) from error
    if not isinstance(document, dict):
        raise ConfigError("the configuration is not a JSON object")
    return document


def _set(fields: dict[str, Any], option: Option, source: object) -> None:
    try:
        value = _READERS[option.kind](source)
    except (ValueError, TypeError, KeyError, msgspec.ValidationError) as error:
        reason = without_password(str(error))
        text = HIDDEN if option.kind is Kind.WEBHOOKS else _redacted(source)
        raise ConfigError(f'invalid value "{text}" for {option.name}: {reason}') from error
    if option.kind is Kind.FEATURES and any(value.get(name) for name in ABSENT_FEATURES):
        absent = f"{' and '.join(ABSENT_FEATURES)} are not implemented"
        raise ConfigError(f"the option {option.name} is not implemented by this engine: {absent}")
    if not option.implemented:
        if not option.accepts(value):
            raise ConfigError(f"the option {option.name} is not implemented by this engine: {option.otherwise}")
        return
    if option.flag == "exec-opt":
        value = _cgroup_driver(value)
    if option.kind is Kind.RUNTIMES:
        value = {**fields.get(option.field, {}), **value}
    if option.flag == "storage-driver" and value == "overlayfs":
        value = "overlay2"  # containerd's name for the same file system, which Docker 29 uses
    if option.flag == "cdi-spec-dir":
        value = tuple(filter(None, value))
    if option.flag == "label":
        value = tuple(dict.fromkeys(value))
    if option.flag == "seccomp-profile":
        value = value or "builtin"
    fields[option.field] = value


def _complete_tls(fields: dict[str, Any]) -> None:
    """As in dockerd, either value of tlsverify turns TLS on, and TLS verifies clients unless tlsverify is false."""
    if "tlsverify" in fields or fields.get("tls"):
        fields.update(tls=True, tlsverify=fields.get("tlsverify", True))
        if fields["tlsverify"] and not fields.get("hosts"):
            fields["hosts"] = ("tcp://localhost",)  # where `docker --tlsverify` connects
        folder = os.environ.get("DOCKER_CERT_PATH") or os.path.expanduser("~/.docker")
        for name, file in (("tlscacert", "ca.pem"), ("tlscert", "cert.pem"), ("tlskey", "key.pem")):
            fields[name] = os.path.abspath(fields.get(name) or f"{folder}/{file}")


def _hosts(hosts: Sequence[str], default_port: int) -> tuple[str, ...]:
    """Remove duplicates, also those with different spellings. An empty list becomes the default.

    Source: moby daemon/command/daemon.go (normalizeHosts).
    """
    hosts = [f"{host}:{default_port}" if _WITHOUT_PORT.fullmatch(host) else host for host in hosts]
    by_address = {split_host(host): host for host in reversed(hosts) if host.strip()}
    return tuple(reversed(by_address.values())) or (DEFAULT_HOST,)


def _cgroup_driver(options: Sequence[str]) -> str:
    driver = ""
    for text in options:
        key, _, value = (part.strip() for part in text.partition("="))
        if not key or not value:
            raise ConfigError(f"invalid exec-opt ({text}): must be formatted 'opt=value'")
        if key.lower() != "native.cgroupdriver":
            raise ConfigError(f"invalid exec-opt ({text}): unknown option: '{key}'")
        if value not in ("cgroupfs", "systemd"):
            raise ConfigError(f"native.cgroupdriver option {value} not supported")
        driver = value
    return driver


def _boolean(source: object) -> bool:
    if isinstance(source, bool):
        return source
    spellings = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
    try:
        return spellings[str(source).lower()]
    except KeyError as error:
        raise ValueError("invalid syntax") from error


def _text(source: object) -> str:
    if not isinstance(source, str):
        raise TypeError("a text is needed")
    return source


def _number(source: object) -> int:
    if isinstance(source, bool) or not isinstance(source, int | str):
        raise TypeError("a number is needed")
    try:
        number = int(source)
    except ValueError as error:
        raise ValueError("a number is needed") from error
    return _in_range(number)


def _size(source: object) -> int:
    return _in_range(source) if isinstance(source, int) else size_bytes(_text(source))


def _in_range(number: int) -> int:
    """Refuse numbers beyond 64 bits, as Go's flags do."""
    if not -(2**63) <= number < 2**63:
        raise ValueError("value out of range")
    return number


def _list(source: object) -> tuple[str, ...]:
    if isinstance(source, str):
        raise TypeError("a list is needed")
    return msgspec.convert(source, tuple[str, ...])


def _map(source: object) -> dict[str, str]:
    if isinstance(source, dict):
        return {str(key): value if isinstance(value, str) else json.dumps(value) for key, value in source.items()}
    pairs = [text.partition("=") for text in _list(source)]
    if any(not separator for _, separator, _ in pairs):
        raise ValueError("key=value is needed")
    return {key: value for key, _, value in pairs}


def _driver_options(source: object) -> dict[str, dict[str, str]]:
    if isinstance(source, dict):
        return {str(driver): _map(options) for driver, options in source.items()}
    by_driver: dict[str, dict[str, str]] = {}
    for text in _list(source):
        ((driver, option),) = _map([text]).items()
        by_driver[driver] = {**by_driver.get(driver, {}), **_map([option])}
    return by_driver


def _pools(source: object) -> tuple[AddressPool, ...]:
    entries = msgspec.convert(source, list[dict[str, Any] | str])
    pools = [_map(text.split(",")) if isinstance(text, str) else text for text in entries]
    return tuple(AddressPool(base=pool["base"], size=int(pool["size"])) for pool in pools)


def _ulimits(source: object) -> tuple[Ulimit, ...]:
    if isinstance(source, dict):
        return tuple(
            Ulimit(name=name, soft=int(value["Soft"]), hard=int(value["Hard"])) for name, value in source.items()
        )
    ulimits = []
    for name, limits in _map(source).items():
        soft, _, hard = limits.partition(":")
        ulimits.append(Ulimit(name=name, soft=int(soft), hard=int(hard or soft)))
    return tuple(ulimits)


def _runtimes(source: object) -> dict[str, RuntimeConfig]:
    """Read `runtimes`. Unknown keys are ignored, as in dockerd: NVIDIA's tool writes an unused `args`."""
    if not isinstance(source, dict):
        source = {name: {"path": path} for name, path in _map(source).items()}
    runtimes: dict[str, RuntimeConfig] = {}
    for name, value in source.items():
        if name == "native":
            raise ValueError("runtime name 'native' is reserved")
        if not isinstance(value, dict):
            raise TypeError(f"runtime {name}: an object is needed")
        arguments = _list(value.get("runtimeArgs") or ())
        runtimes[name] = RuntimeConfig(path=_runtime_path(name, value), runtime_args=arguments)
    return runtimes


def _runtime_path(name: str, value: Mapping[str, Any]) -> str:
    """Return the path of the binary, or of the binary that containerd's shim for runc would run."""
    path = value.get("path")
    kind = value.get("runtimeType")
    settings = value.get("options") or {}
    if path and (kind or settings):
        raise ValueError(f"runtime {name}: cannot have both a path and a runtimeType")
    if path:
        return _text(path)
    if not kind:
        raise ValueError(f"runtime {name}: either a runtimeType or a path must be configured")
    if kind != RUNC_SHIM:
        raise ValueError(f"runtime {name}: the runtimeType {kind} is not implemented by this engine; give its path")
    others = sorted(set(settings) - {"BinaryName"})
    if others:
        raise ValueError(f"runtime {name}: the options {', '.join(others)} are not implemented by this engine")
    return _text(settings.get("BinaryName") or "runc")


def _features(source: object) -> dict[str, bool]:
    if isinstance(source, dict):
        return {str(name): _boolean(value) for name, value in source.items()}
    pairs = [text.partition("=") for text in _list(source)]
    return {name: _boolean(value) if separator else True for name, separator, value in pairs}


def _nri(source: object) -> NriConfig:
    if not isinstance(source, dict):
        pairs = (term.partition("=") for text in _list(source) for term in text.split(","))
        source = {key: _boolean(value or True) if key == "enable" else value for key, _, value in pairs}
    return msgspec.convert({key: value for key, value in source.items() if value != ""}, NriConfig)


def _redacted(value: object) -> str:
    """Format a value for a message: without passwords in URLs, and without the secrets of log servers."""
    if isinstance(value, dict):
        value = {key: HIDDEN if is_secret(str(key)) else inner for key, inner in value.items()}
    elif isinstance(value, list):
        value = [_redacted_pair(inner) if isinstance(inner, str) else inner for inner in value]
    return without_password(json.dumps(value) if isinstance(value, dict | list | bool) else str(value))


def _redacted_pair(text: str) -> str:
    key, separator, _ = text.partition("=")
    return f"{key}={HIDDEN}" if separator and is_secret(key) else text


_READERS: Mapping[Kind, Callable[[object], Any]] = {
    Kind.TEXT: _text,
    Kind.NUMBER: _number,
    Kind.BOOLEAN: _boolean,
    Kind.SIZE: _size,
    Kind.LIST: _list,
    Kind.MAP: _map,
    Kind.POOLS: _pools,
    Kind.ULIMITS: _ulimits,
    Kind.RUNTIMES: _runtimes,
    Kind.BUILDER: builder.read,
    Kind.DISK: lambda source: msgspec.convert(source, DiskConfig),
    Kind.UNDO: lambda source: msgspec.convert(source, UndoConfig),
    Kind.DRIVER_OPTIONS: _driver_options,
    Kind.WEBHOOKS: lambda source: msgspec.convert(source, tuple[Webhook, ...]),
    Kind.RULES: authorization.read,
    Kind.SOCKETS: sockets.read,
    Kind.FEATURES: _features,
    Kind.NRI: _nri,
    Kind.IMAGE_POLICY: image_policy.read,
    Kind.ANY: lambda source: source,
}
_BY_FLAG = {option.flag: option for option in OPTIONS if option.flag}
_BY_KEY = {option.key: option for option in OPTIONS}
