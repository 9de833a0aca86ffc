"""The daemon's configuration: dockerd's flags and daemon.json, merged into one frozen DaemonConfig.

Owns the values, their validation and the merge rules. option_table.py has the table of flags. Error messages
are moby's (daemon/config/config.go), because installers and users search for them.

An option of dockerd that this engine does not implement is refused at start-up, unless its value asks for what the
engine does anyway. An ignored setting would mislead the administrator.
"""

import enum
import ipaddress
import urllib.parse
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.log_options import DRIVERS, check_log_options
from engine.aggregates.values.container.config import LogConfig, Ulimit
from engine.aggregates.values.container.dependencies import ON_UNHEALTHY_CHOICES
from engine.aggregates.values.network.port_holds import HOLD_S_MAX
from engine.config.authorization import Rule
from engine.config.builder import BuilderConfig
from engine.config.disk import DiskConfig
from engine.config.image_policy import ImagePolicy
from engine.config.sockets import SocketConfig
from engine.config.undo import UndoConfig
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.units import binary_bytes
from engine.lib.printable import without_password

DEFAULT_HOST = "unix:///var/run/docker.sock"
DEFAULT_CONFIG_FILE = "/etc/ishmael/daemon.json"
FOLDER_SNAPSHOT_BYTES_MAX = 20 << 30
DEPENDENCY_TIMEOUT_S = 300
BUILT_IN_RUNTIMES = ("native", "runc", "io.containerd.runc.v2")
"""The engine's own runtime, and the names of dockerd's built-in runtime in existing configuration files. A runtime that
the configuration adds under the name `runc` takes precedence."""
SNAPSHOTTER = "containerd-snapshotter"
STORAGE_DRIVERS = frozenset({"", "overlay2", "vfs"})
"""With the empty name, the engine chooses a driver that works on the data root."""
LOG_LEVELS = frozenset({"panic", "fatal", "error", "warn", "info", "debug", "trace"})

_LINK_LOCAL = ipaddress.IPv6Network("fe80::/64")


class ConfigError(Exception):
    """The configuration is invalid. The message is for the administrator."""


class AddressPool(msgspec.Struct, frozen=True, kw_only=True):
    """A pool for the subnets of new networks: `base` (CIDR), divided into networks of prefix length `size`."""

    base: str
    size: int


class RuntimeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An external OCI runtime: its binary, and arguments that come before the command."""

    path: str
    runtime_args: tuple[str, ...] = ()


class TextFormat(enum.Enum):
    """A service to which a webhook can send texts for people."""

    NTFY = "ntfy"
    GOTIFY = "gotify"
    SLACK = "slack"
    DISCORD = "discord"
    TELEGRAM = "telegram"


_HeaderName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]+\Z")]
_HeaderValue = Annotated[str, msgspec.Meta(pattern=r"^[!-~]([ -~]*[!-~])?\Z")]


class Webhook(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A receiver of the engine's events.

    Attributes:
        name: The webhook's name. Its cursor in the log is `webhook.NAME`.
        url: An HTTP endpoint or a file.
        filters: The filters that select the events, as in `docker events`.
        secret: The key that signs deliveries; "" for none.
        format: The service that gets texts instead of events, or None.
        headers: More headers for each request, such as `Authorization`.
        output: Whether a text may have the last output of a failed container.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"^[a-zA-Z0-9][a-zA-Z0-9_.-]{0,99}\Z")]
    url: Annotated[str, msgspec.Meta(pattern=r"^(https?://|file:///)[^\s\x00]+\Z")]
    filters: Mapping[str, tuple[str, ...]] = {}
    secret: str = ""
    format: TextFormat | None = None
    headers: Mapping[_HeaderName, _HeaderValue] = {}
    output: bool = False


DEFAULT_ADDRESS_POOLS = (
    *(AddressPool(base=f"172.{second}.0.0/16", size=16) for second in range(17, 20)),
    AddressPool(base="172.20.0.0/14", size=16),
    AddressPool(base="172.24.0.0/14", size=16),
    AddressPool(base="172.28.0.0/14", size=16),
    AddressPool(base="192.168.0.0/16", size=20),
)
"""dockerd's default pools, IPv4 only."""
ROOTLESS_ADDRESS_POOLS = (*DEFAULT_ADDRESS_POOLS, AddressPool(base="10.214.0.0/15", size=24))
"""With room for 512 more networks. For root, deploy/lifecycle writes the same into a new daemon.json."""


class NriConfig(msgspec.Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The option `nri-opts`.

    Attributes:
        socket_path: Where plugins may connect by themselves; "" for nowhere.
    """

    enable: bool = False
    plugin_path: str = "/usr/libexec/docker/nri-plugins"
    plugin_config_path: str = "/etc/docker/nri/conf.d"
    socket_path: str = ""


class DaemonConfig(msgspec.Struct, frozen=True, kw_only=True):
    """All configurable values with their defaults. Paths are absolute.

    docs/reference/config.md describes every option. Only values with a special form are listed here.

    Attributes:
        config_file: The path of daemon.json, which may be missing. It is not an option of that file.
        hosts: `unix://path`, `tcp://host:port` or `fd://`.
        group: The group of unix sockets, by name or number.
        min_api_version: The oldest API version that is served, such as `1.44`.
        shutdown_timeout_s: How long the shutdown waits for containers; -1 for no limit.
        cgroup_driver: `cgroupfs`, `systemd`, or "" to choose by host.
        default_shm_size_bytes: The size of a private /dev/shm.
        default_cgroupns_mode: "" means private with cgroup v2, and the host's with v1.
        seccomp_profile: `builtin`, `unconfined` or a path.
        userns_remap: `default`, or the `user[:group]` whose subordinate ids containers use.
        default_userns_mode: With `auto`, each new container gets a range of ids of its own.
        userns_auto_user: The user in /etc/subuid and /etc/subgid whose ids these ranges are taken from.
        bridge: An existing interface for the default network, `none` for no such network, or "" for docker0.
        bip: The default bridge's address with prefix length; "" for the first free pool. `bip6` is the same for IPv6.
        fixed_cidr: The range of containers' addresses, and also the subnet if the bridge has no configured address.
            `fixed_cidr_v6` is the same for IPv6.
        default_gateway: The containers' gateway; "" for the bridge. `default_gateway_v6` is the same for IPv6.
        ip: The host address for published ports.
        default_network_opts: Options of new networks, by driver.
        host_gateway_ips: Empty for the default bridge's address.
        history_events: How many of the newest events are not archived.
        history_low_days: The age at which low-retention events are removed; 0 for never.
        history_bytes_max: The size limit of the archive; 0 for none.
    """

    config_file: str = DEFAULT_CONFIG_FILE
    hosts: tuple[str, ...] = (DEFAULT_HOST,)
    data_root: str = "/var/lib/ishmael"
    exec_root: str = "/var/run/ishmael"
    pidfile: str = "/var/run/ishmael.pid"
    group: str = "docker"
    experimental: bool = False
    debug: bool = False
    log_level: str = "info"
    log_format: str = "text"
    min_api_version: str = "1.24"
    live_restore: bool = True
    shutdown_timeout_s: int = 15
    dependency_timeout_s: int = DEPENDENCY_TIMEOUT_S
    upgrade_observation_s: int = 60
    upgrades_kept: int = 5
    folder_snapshot_bytes_max: int = FOLDER_SNAPSHOT_BYTES_MAX
    on_unhealthy: str = "none"
    checkpoint_timeout_s: int = 600
    labels: tuple[str, ...] = ()
    swarm_default_advertise_addr: str = ""
    node_generic_resources: tuple[str, ...] = ()

    tls: bool | None = None
    """None allows tcp listeners without TLS on loopback addresses only."""
    tlsverify: bool = False
    tlscacert: str = ""
    tlscert: str = ""
    tlskey: str = ""
    plugin_dirs: tuple[str, ...] = ("/run/docker/plugins", "/etc/docker/plugins", "/usr/lib/docker/plugins")
    authorization_plugins: tuple[str, ...] = ()
    authorization_rules: tuple[Rule, ...] | None = None
    """None allows everything; an empty list allows nothing."""
    sockets: tuple[SocketConfig, ...] = ()

    metrics_addr: str = ""
    webhooks: tuple[Webhook, ...] = ()

    registry_mirrors: tuple[str, ...] = ()
    insecure_registries: tuple[str, ...] = ()
    http_proxy: str = ""
    https_proxy: str = ""
    no_proxy: str = ""
    max_concurrent_downloads: int = 3
    max_concurrent_uploads: int = 5
    max_download_attempts: int = 5
    image_policy: ImagePolicy | None = None

    builder: BuilderConfig = BuilderConfig()
    undo: UndoConfig = UndoConfig()
    disk: DiskConfig = DiskConfig()
    features: Mapping[str, bool] = {}

    default_runtime: str = "native"
    runtimes: Mapping[str, RuntimeConfig] = {}
    cgroup_driver: str = ""
    cgroup_parent: str = ""
    default_ulimits: tuple[Ulimit, ...] = ()
    default_shm_size_bytes: int = 64 << 20
    default_ipc_mode: str = "private"
    default_cgroupns_mode: str = ""
    default_stop_timeout_s: int = 10
    cdi_spec_dirs: tuple[str, ...] = ("/etc/cdi", "/var/run/cdi")
    nri_opts: NriConfig = NriConfig()
    init: bool = False
    init_path: str = ""
    no_new_privileges: bool = False
    seccomp_profile: str = "builtin"
    userns_remap: str = ""
    default_userns_mode: str = "host"
    userns_auto_user: str = "ishmael"
    selinux_enabled: bool = False
    rootless: bool = False
    rootless_network: str = ""
    storage_driver: str = ""
    log_driver: str = "json-file"
    log_opts: Mapping[str, str] = {}

    bridge: str = ""
    default_bridge_name: str = "docker0"
    bip: str = ""
    bip6: str = ""
    fixed_cidr: str = ""
    fixed_cidr_v6: str = ""
    default_gateway: str = ""
    default_gateway_v6: str = ""
    ipv6: bool = False
    ip: str = "0.0.0.0"  # noqa: S104 - dockerd's default, where ports are published
    mtu: int = 1500
    default_network_opts: Mapping[str, Mapping[str, str]] = {}
    default_address_pools: tuple[AddressPool, ...] = DEFAULT_ADDRESS_POOLS
    iptables: bool = True
    ip6tables: bool = True
    allow_direct_routing: bool = False
    bridge_accept_fwmark: str = ""
    ip_forward: bool = True
    ip_forward_no_drop: bool = False
    ip_masq: bool = True
    icc: bool = True
    userland_proxy: bool = True
    filter_published_ports: bool | None = None
    hold_ports: bool = False
    hold_ports_timeout_s: int = 30
    dns: tuple[str, ...] = ()
    dns_opts: tuple[str, ...] = ()
    dns_search: tuple[str, ...] = ()
    host_gateway_ips: tuple[str, ...] = ()

    history_events: int = 32_768
    history_low_days: int = 30
    history_bytes_max: int = 0

    @property
    def shown_default_runtime(self) -> str:
        """The default runtime's name in the API. Clients expect `runc`, which selects the built-in one too."""
        return "runc" if self.default_runtime == "native" and "runc" not in self.runtimes else self.default_runtime

    @property
    def can_pause(self) -> bool:
        """Whether containers can be paused, which needs cgroups."""
        return self.cgroup_driver != "none"

    @property
    def classic_store(self) -> bool:
        """Whether clients are offered only what dockerd's graph drivers can do (docs/internals/design/images.md)."""
        return self.features.get(SNAPSHOTTER) is False

    @property
    def can_hold_ports(self) -> bool:
        """Whether the engine may write the rules in the host's firewall that hold a published port."""
        return self.iptables and not self.rootless


def validate(config: DaemonConfig) -> DaemonConfig:
    """Return the configuration in its normal form, or raise ConfigError if its values are invalid or inconsistent."""
    if config.log_level.lower() not in LOG_LEVELS:
        raise ConfigError(f"invalid logging level: {config.log_level}")
    if config.log_format not in ("text", "json"):
        raise ConfigError(f"invalid log format: {config.log_format}")
    for name in ("max_concurrent_downloads", "max_concurrent_uploads", "max_download_attempts"):
        if getattr(config, name) < 0:
            raise ConfigError(f"invalid {name.replace('_', ' ')}: {getattr(config, name)}")
    for name, minimum in (("history_events", 1), ("history_low_days", 0), ("history_bytes_max", 0)):
        if getattr(config, name) < minimum:
            raise ConfigError(f"invalid {name.replace('_', ' ')}: {getattr(config, name)}")
    if not 0 < config.checkpoint_timeout_s <= 86_400:
        raise ConfigError(f"invalid checkpoint timeout: {config.checkpoint_timeout_s}")
    if config.storage_driver not in STORAGE_DRIVERS:
        raise ConfigError(f"storage-driver {config.storage_driver}: not implemented; use overlay2 or vfs")
    if config.default_runtime not in (*BUILT_IN_RUNTIMES, *config.runtimes):
        raise ConfigError(f"specified default runtime '{config.default_runtime}' does not exist")
    for path in (config.data_root, config.exec_root):
        if not path.startswith("/"):
            raise ConfigError(f"not an absolute path: {path}")
    _validate_container_defaults(config)
    _validate_restarts(config)
    _validate_rootless(config)
    _validate_port_holds(config)
    _validate_labels(config.labels)
    offered_resources(config.node_generic_resources)
    for host in config.hosts:
        split_host(host)
    if config.metrics_addr:
        split_host(f"tcp://{config.metrics_addr}")
    if len({hook.name for hook in config.webhooks}) < len(config.webhooks):
        raise ConfigError("two webhooks have the same name")
    for hook in config.webhooks:
        _validate_webhook(hook)
    for mirror in config.registry_mirrors:
        _validate_mirror(mirror)
    for address in (config.ip, *config.dns, *config.host_gateway_ips):
        if not _is_address(address):
            raise ConfigError(f"{address} is not an ip address")
    _validate_networks(config)
    try:
        if config.log_driver in DRIVERS:  # the start looks for a plugin with any other name
            check_log_options(LogConfig(type=config.log_driver, config=config.log_opts))
    except Rejected as error:
        raise ConfigError(f"failed to set log opts: {error.message}") from error
    return replace(config, insecure_registries=tuple(map(_insecure_registry, config.insecure_registries)))


def _insecure_registry(entry: str) -> str:
    """Return an entry as `host[:port]` or an address range. Source: moby `loadInsecureRegistries`."""
    scheme, has_scheme, address = entry.rpartition("://")
    if has_scheme and scheme.lower() not in ("http", "https"):
        raise ConfigError(f"insecure registry {without_password(entry)} should not contain '://'")
    if "/" in address:
        try:
            ipaddress.ip_network(address, strict=False)
        except ValueError:
            problem = "use HOST, HOST:PORT or an address range, without a path or a slash at the end"
            raise ConfigError(f"insecure registry {without_password(entry)} is not valid: {problem}") from None
    return address


def _validate_restarts(config: DaemonConfig) -> None:
    if not 0 <= config.upgrade_observation_s <= 86_400:
        raise ConfigError(f"invalid upgrade-observation: {config.upgrade_observation_s}: use 0 to 86400 seconds")
    if not 0 <= config.upgrades_kept <= 1000:
        raise ConfigError(f"invalid upgrades-kept: {config.upgrades_kept}: use 0 to 1000")
    if not 0 <= config.dependency_timeout_s <= 86_400:
        raise ConfigError(f"invalid dependency-timeout: {config.dependency_timeout_s}: use 0 to 86400 seconds")
    if config.on_unhealthy not in ON_UNHEALTHY_CHOICES:
        raise ConfigError(f"invalid on-unhealthy: {config.on_unhealthy}: use restart or none")


def _validate_rootless(config: DaemonConfig) -> None:
    if config.rootless_network not in ("", "slirp4netns", "pasta"):
        raise ConfigError(f"invalid rootless-network: {config.rootless_network}: use slirp4netns or pasta")
    if config.rootless and config.userns_remap:
        raise ConfigError("userns-remap is not supported by a rootless engine, which has a user namespace already")
    if config.rootless and not config.userland_proxy:
        raise ConfigError("a rootless engine cannot publish ports without userland-proxy")


def _validate_port_holds(config: DaemonConfig) -> None:
    if not 1 <= config.hold_ports_timeout_s <= HOLD_S_MAX:
        raise ConfigError(f"invalid hold-ports-timeout: {config.hold_ports_timeout_s}: use 1 to {HOLD_S_MAX} seconds")
    if config.hold_ports and not config.can_hold_ports:
        raise ConfigError("hold-ports needs iptables, and is not supported by a rootless engine")


def _validate_container_defaults(config: DaemonConfig) -> None:
    if config.default_ipc_mode not in ("private", "shareable"):
        hint = 'use "shareable" or "private"'
        raise ConfigError(f"default IPC mode setting ({config.default_ipc_mode}) is invalid; {hint}")
    if config.default_cgroupns_mode not in ("", "host", "private"):
        hint = 'use "host" or "private"'
        raise ConfigError(f"default cgroup namespace mode ({config.default_cgroupns_mode}) is invalid; {hint}")
    if config.default_userns_mode not in ("host", "auto"):
        raise ConfigError(
            f'default user namespace mode ({config.default_userns_mode}) is invalid; use "host" or "auto"'
        )
    if config.default_userns_mode == "auto" and (config.userns_remap or config.rootless):
        raise ConfigError("default-userns-mode=auto cannot be used with userns-remap, or by a rootless engine")
    if config.default_stop_timeout_s < 0:
        raise ConfigError(f"invalid default stop timeout: {config.default_stop_timeout_s}: must not be negative")
    versions = [ipaddress.ip_address(address).version for address in config.host_gateway_ips if _is_address(address)]
    if len(versions) != len(set(versions)):
        raise ConfigError("only one IPv4 and one IPv6 host gateway IP address can be specified")


def split_host(host: str) -> tuple[str, str]:
    """Split `unix:///run/x.sock` into ("unix", "/run/x.sock").

    Raises:
        ConfigError: The engine cannot listen on such an address.
    """
    scheme, separator, address = host.partition("://")
    if not separator:
        scheme, address = ("unix", host) if host.startswith("/") else ("tcp", host)
    if scheme == "tcp":
        name, _, port = address.rpartition(":")
        if not port.isdecimal() or int(port) > 65535:
            raise ConfigError(f"invalid bind address ({without_password(host)}): a port is needed")
        return scheme, f"{name or 'localhost'}:{port}"
    if scheme == "unix":
        return scheme, address or DEFAULT_HOST.removeprefix("unix://")
    if scheme == "fd":
        return scheme, address
    raise ConfigError(f"invalid bind address ({without_password(host)}): unsupported proto")


def offered_resources(terms: tuple[str, ...]) -> dict[str, int]:
    """Return `{"SSD": 2}` for `SSD=2`, and `{"GPU=a": 1}` for `GPU=a`. Raises ConfigError."""
    resources = {}
    for text in terms:
        kind, _, value = text.partition("=")
        if not kind or not value or value.startswith("-"):
            raise ConfigError(
                f"could not parse GenericResource: incorrect term {text}, missing '=' or malformed expression"
            )
        resources.update({kind: int(value)} if regexp.fullmatch(r"[0-9]{1,18}", value) else {text: 1})
    return resources


def _validate_labels(labels: tuple[str, ...]) -> None:
    seen: dict[str, str] = {}
    for label in labels:
        key, separator, value = label.partition("=")
        if not separator:
            raise ConfigError(f"bad attribute format: {label}")
        if seen.setdefault(key, value) != value:
            raise ConfigError(f"conflict labels for {key}={value} and {key}={seen[key]}")


def _validate_webhook(hook: Webhook) -> None:
    if hook.format and hook.filters:
        raise ConfigError(f"the webhook {hook.name} has a format, so it gets texts, which have no filters")
    if hook.output and not hook.format:
        raise ConfigError(f"the webhook {hook.name} has no format, so it gets events, which have no output")
    if hook.format is TextFormat.TELEGRAM and "chat_id=" not in hook.url:
        raise ConfigError(f"the URL of the webhook {hook.name} must end in /sendMessage?chat_id=ID")


def _validate_mirror(mirror: str) -> None:
    url = urllib.parse.urlsplit(mirror)
    mirror = without_password(mirror)
    if url.scheme not in ("http", "https"):
        raise ConfigError(
            f"invalid mirror: no scheme specified for \"{mirror}\": must use either 'https://' or 'http://'"
        )
    if url.query or url.fragment or url.username:
        raise ConfigError(f'invalid mirror: "{mirror}" must not have a user, a query or a fragment')


def accepted_mark(config: DaemonConfig) -> tuple[int, int] | None:
    """Return value and mask of `bridge-accept-fwmark`, 32 bits each; None without it. Raises ConfigError."""
    if not config.bridge_accept_fwmark:
        return None
    value, has_mask, mask = config.bridge_accept_fwmark.partition("/")
    with suppress(ValueError):
        numbers = int(value, 0), int(mask, 0) if has_mask else 0xFFFFFFFF
        if all(0 <= number <= 0xFFFFFFFF for number in numbers):
            return numbers
    raise ConfigError(f'invalid bridge-accept-fwmark: "{config.bridge_accept_fwmark}" is not a mark or mark/mask')


def _validate_networks(config: DaemonConfig) -> None:
    if not config.iptables and not config.icc:
        raise ConfigError(
            "You specified --iptables=false with --icc=false. ICC=false uses iptables to function. Please set --icc or "
            "--iptables to true"
        )
    accepted_mark(config)
    if config.mtu < 0:
        raise ConfigError(f"invalid default MTU: {config.mtu}")
    _validate_default_bridge(config)
    for pool in config.default_address_pools:
        try:
            network = ipaddress.ip_network(pool.base)
        except ValueError as error:
            raise ConfigError(f"invalid default address pool: {error}") from error
        if not network.prefixlen <= pool.size <= network.max_prefixlen:
            raise ConfigError(f"invalid default address pool: {pool.base} cannot be split into /{pool.size}")


def _validate_default_bridge(config: DaemonConfig) -> None:
    if not regexp.fullmatch(r"[a-zA-Z][a-zA-Z0-9_-]{0,14}", config.default_bridge_name):
        raise ConfigError(f"invalid default-bridge-name: {config.default_bridge_name}")
    for option, address, version in (("bip", config.bip, 4), ("bip6", config.bip6, 6)):
        if config.bridge and address:
            raise ConfigError(f"You specified -b & --{option}, mutually exclusive options. Please specify only one")
        if address:
            _validate_bridge_address(option, address, version)
    for option, cidr, version in (("fixed-cidr", config.fixed_cidr, 4), ("fixed-cidr-v6", config.fixed_cidr_v6, 6)):
        if cidr:
            _validate_fixed_cidr(option, cidr, version)
    gateways = (("default-gateway", config.default_gateway, 4), ("default-gateway-v6", config.default_gateway_v6, 6))
    for option, address, version in gateways:
        if address and not _is_address(address):
            raise ConfigError(f"invalid {option}: {address} is not an ip address")
        if address and ipaddress.ip_address(address).version != version:
            raise ConfigError(f"invalid {option}: {address} is not an IPv{version} address")


def _validate_bridge_address(option: str, text: str, version: int) -> None:
    try:
        bridge = ipaddress.ip_interface(text)
    except ValueError as error:
        raise ConfigError(f"invalid {option}: {text}: {error}") from error
    if bridge.version != version:
        raise ConfigError(f"invalid {option}: {text} is not an IPv{version} address")
    if bridge.ip == bridge.network.network_address or "/" not in text:
        raise ConfigError(f"invalid {option}: {text} must be a host address with a prefix length")


def _validate_fixed_cidr(option: str, text: str, version: int) -> None:
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError as error:
        raise ConfigError(f"invalid {option}: invalid CIDR address: {text}") from error
    if network.version != version or "/" not in text:
        raise ConfigError(f"invalid {option}: {text} is not an IPv{version} subnet")
    if network.version == 6 and network.overlaps(_LINK_LOCAL) and network.prefixlen < _LINK_LOCAL.prefixlen:
        raise ConfigError(f"invalid {option}: clash with the Link-Local prefix 'fe80::/64'")


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def size_bytes(text: str) -> int:
    """Parse `64M`, `1.5g`, `1048576` in binary units. Raises ConfigError."""
    try:
        return binary_bytes(text)
    except ValueError as error:
        raise ConfigError(str(error)) from error
