"""The table of dockerd's options and the engine's own: their flags, keys in daemon.json, syntax and help.

`--help`, the check for unknown keys in daemon.json, and docs/reference/config.md are made from it. Source: moby
daemon/command/config.go, config_unix.go, options.go.
"""

import enum
import json
from collections.abc import Callable
from typing import Any

import msgspec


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
        flag: The command-line flag, without dashes; "" if the option exists only in daemon.json.
        key: The option's key in daemon.json.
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
    flag: str, kind: Kind, default: object, why: str, *, short: str = "", also: tuple[object, ...] = ()
) -> Option:
    """Describe an option that is refused, unless its value is `default` or in `also`, as the engine behaves anyway."""
    accepted = (default, *also)
    return Option(
        flag=flag, kind=kind, help=why, key=flag, short=short, why=why, otherwise=why,
        accepts=lambda value: value in accepted, accepted="" if default is None else f"`{json.dumps(default)}`",
    )  # fmt: skip


def _enables_no_extension(extensions: object) -> bool:
    if not isinstance(extensions, dict):
        return False
    return all(key in ("disable", "configs") or not value for key, value in extensions.items())


ABSENT_FEATURES = ("time-namespaces",)
"""Features of dockerd that this engine lacks. Names that dockerd does not know have no effect there either."""
LEGACY_KEYS = {"host-gateway-ip": "host-gateway-ips"}

OPTIONS: tuple[Option, ...] = (
    _option("host", Kind.LIST, "sockets to listen on: unix://, tcp://, fd://", key="hosts", short="H"),
    _option("data-root", Kind.TEXT, "directory of persistent data", short="g"),
    _option("exec-root", Kind.TEXT, "directory for sockets and other state that lasts until the next boot"),
    _option("pidfile", Kind.TEXT, "file that holds the engine's process id", short="p"),
    _option("group", Kind.TEXT, "group of unix sockets", short="G"),
    _option("tls", Kind.BOOLEAN, "use TLS on tcp sockets; false allows unencrypted sockets on any address"),
    _option("tlsverify", Kind.BOOLEAN, "use TLS and require client certificates; the default if tls is set"),
    _option("tlscacert", Kind.TEXT, "CA certificate that client certificates must be signed by (~/.docker/ca.pem)"),
    _option("tlscert", Kind.TEXT, "the engine's certificate (~/.docker/cert.pem)"),
    _option("tlskey", Kind.TEXT, "the engine's key (~/.docker/key.pem)"),
    _option("authorization-plugin", Kind.LIST, "plugins that must allow each request", key="authorization-plugins"),
    _option("authorization-rules", Kind.RULES, "who may do what; see docs/guides/access.md", in_file_only=True),
    _option("sockets", Kind.SOCKETS, "extra, restricted sockets; see docs/guides/sockets.md", in_file_only=True),
    _option("plugin-dir", Kind.LIST, "folders of plugin sockets and files, instead of Docker's", key="plugin-dirs"),
    _option("metrics-addr", Kind.TEXT, "host:port for /metrics and /health, without authentication"),
    _option("webhooks", Kind.WEBHOOKS, "receivers of events; see docs/guides/monitor.md", in_file_only=True),
    _option("debug", Kind.BOOLEAN, "log at level debug", short="D"),
    _option("log-level", Kind.TEXT, "debug, info, warn, error or fatal", short="l"),
    _option("live-restore", Kind.BOOLEAN, "containers keep running when the engine stops"),
    _option("shutdown-timeout", Kind.NUMBER, "seconds to wait for containers to stop", field="shutdown_timeout_s"),
    _option(
        "dependency-timeout",
        Kind.NUMBER,
        "seconds that a start waits for a dependency, and that an update may be in trouble",
        field="dependency_timeout_s",
    ),
    _option(
        "upgrade-observation",
        Kind.NUMBER,
        "seconds that a project must work without a break before `docker upgrade` keeps the new version",
        field="upgrade_observation_s",
    ),
    _option(
        "upgrades-kept",
        Kind.NUMBER,
        "earlier upgrades that `docker rollback --to` can take back, besides the last one",
    ),
    _option(
        "folder-snapshot-limit",
        Kind.SIZE,
        "size of the largest bind folder that gets snapshots; for `docker upgrade`, also of the largest volume",
        field="folder_snapshot_bytes_max",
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
    _option("max-concurrent-downloads", Kind.NUMBER, "concurrent downloads of layers per registry"),
    _option("max-concurrent-uploads", Kind.NUMBER, "concurrent uploads of layers per registry"),
    _option("max-download-attempts", Kind.NUMBER, "attempts to download a layer"),
    _option("default-runtime", Kind.TEXT, "runtime of containers that do not set one"),
    _option("add-runtime", Kind.RUNTIMES, "name=path of an OCI runtime", key="runtimes"),
    _option("exec-opt", Kind.LIST, "native.cgroupdriver=cgroupfs or systemd", key="exec-opts", field="cgroup_driver"),
    _option("cgroup-parent", Kind.TEXT, "parent cgroup of all containers"),
    _option("default-ulimit", Kind.ULIMITS, "name=soft[:hard]", key="default-ulimits"),
    _option("default-shm-size", Kind.SIZE, "size of /dev/shm", field="default_shm_size_bytes"),
    _option("cdi-spec-dir", Kind.LIST, "folders with CDI device specifications", key="cdi-spec-dirs"),
    _option("init", Kind.BOOLEAN, "run an init in every container"),
    _option("init-path", Kind.TEXT, "path of the init binary"),
    _option("no-new-privileges", Kind.BOOLEAN, "set no_new_privs by default"),
    _option("seccomp-profile", Kind.TEXT, "default seccomp profile: builtin, unconfined or a path"),
    _option("selinux-enabled", Kind.BOOLEAN, "new containers get SELinux labels, if the host has SELinux"),
    _option("userns-remap", Kind.TEXT, "default or user[:group]: map the containers' root to another user on the host"),
    _option(
        "rootless",
        Kind.BOOLEAN,
        "run as an ordinary user, with that user's paths; see docs/guides/rootless.md",
    ),
    _option("rootless-network", Kind.TEXT, "slirp4netns or pasta; by default the first that is installed"),
    _option("storage-driver", Kind.TEXT, "overlay2, or vfs (full copies) where overlays cannot be mounted", short="s"),
    _option("log-driver", Kind.TEXT, "default log driver"),
    _option("log-opt", Kind.MAP, "key=value options of the default log driver", key="log-opts"),
    _option("bridge", Kind.TEXT, "existing interface for the default network; none for no default network", short="b"),
    _option("default-bridge-name", Kind.TEXT, "name of the bridge that the engine creates for the default network"),
    _option("bip", Kind.TEXT, "address of the default bridge, with prefix length"),
    _option("bip6", Kind.TEXT, "IPv6 address of the default bridge, with prefix length"),
    _option("fixed-cidr", Kind.TEXT, "part of the default bridge's subnet for containers' addresses"),
    _option("fixed-cidr-v6", Kind.TEXT, "part of the default bridge's IPv6 subnet for containers' addresses"),
    _option(
        "default-gateway", Kind.TEXT, "default gateway of containers on the default bridge, if it is not the bridge"
    ),
    _option("default-gateway-v6", Kind.TEXT, "default IPv6 gateway of containers on the default bridge"),
    _option("ipv6", Kind.BOOLEAN, "the default bridge also has IPv6 addresses"),
    _option("ip", Kind.TEXT, "address of the host where ports of the default network are published"),
    _option("mtu", Kind.NUMBER, "MTU of the default bridge"),
    _option(
        "default-network-opt", Kind.DRIVER_OPTIONS, "driver=option=value for new networks", key="default-network-opts"
    ),
    _option("default-address-pool", Kind.POOLS, "base=CIDR,size=N for new networks", key="default-address-pools"),
    _option("iptables", Kind.BOOLEAN, "add firewall rules"),
    _option("ip6tables", Kind.BOOLEAN, "add IPv6 firewall rules"),
    _option("allow-direct-routing", Kind.BOOLEAN, "other hosts may reach published ports at container addresses"),
    _option("bridge-accept-fwmark", Kind.TEXT, "mark[/mask] of packets that may reach any container port"),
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
        "the host's firewall decides who reaches a published port; if unset, it does not, and the engine warns of that",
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
    _option("default-ipc-mode", Kind.TEXT, "default IPC mode: private or shareable"),
    _option("default-userns-mode", Kind.TEXT, "auto gives each new container ids of its own; see docs/guides/ids.md"),
    _option("userns-auto-user", Kind.TEXT, "user in /etc/subuid and /etc/subgid whose ids userns=auto hands out"),
    _option("default-cgroupns-mode", Kind.TEXT, "default cgroup namespace mode: private or host"),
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
    _option(
        "builder", Kind.BUILDER, "entitlements, egress list and limits of builds, and their cache", in_file_only=True
    ),
    _option("undo", Kind.UNDO, "how long removed objects are kept; see docs/guides/undo.md", in_file_only=True),
    _accept("containerd", Kind.TEXT, "containers run without containerd"),
    _accept("containerd-namespace", Kind.TEXT, "containers run without containerd"),
    _accept("containerd-plugins-namespace", Kind.TEXT, "containers run without containerd"),
    _accept("deprecated-key-path", Kind.ANY, "dockerd ignores it, too", in_file_only=True),
    _option("experimental", Kind.BOOLEAN, "allow checkpoints of containers"),
    _option("checkpoint-timeout", Kind.NUMBER, "seconds until a checkpoint times out", field="checkpoint_timeout_s"),
    _option(
        "feature",
        Kind.FEATURES,
        f"buildkit=false tells clients to use the classic builder; {' and '.join(ABSENT_FEATURES)} are refused; "
        "from the next start on, cdi=false turns CDI off, and containerd-snapshotter=false offers clients only the "
        "classic image store; others have no effect",
        key="features",
    ),
    _accept("network-control-plane-mtu", Kind.NUMBER, "swarm nodes use TCP, which discovers the MTU itself"),
    _accept("network-diagnostic-port", Kind.NUMBER, "swarm nodes do not gossip, so there are no tables to show"),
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
    _option("swarm-default-advertise-addr", Kind.TEXT, "default address or interface to advertise to a swarm"),
    _accept("userland-proxy-path", Kind.TEXT, "the engine relays ports itself"),
    _refuse(
        "api-cors-header", Kind.TEXT, "", "requests from other sites are not allowed; dockerd 29 has removed the option"
    ),
    _refuse("cpu-rt-period", Kind.NUMBER, 0, "the parent cgroup gets no real-time share"),
    _refuse("cpu-rt-runtime", Kind.NUMBER, 0, "the parent cgroup gets no real-time share"),
    _refuse("cri-containerd", Kind.BOOLEAN, False, "there is no containerd"),
    _accept(
        "extensions",
        Kind.ANY,
        "the engine runs no extensions",
        in_file_only=True,
        only=_enables_no_extension,
        accepted="`disable` and `configs`",
        otherwise="it runs no extensions, so all keys other than `disable` and `configs` must be empty",
    ),
    _refuse("firewall-backend", Kind.TEXT, "nftables", "the rules are written with nftables", also=("",)),
    _option(
        "nri-opts",
        Kind.NRI,
        "enable, plugin-path, plugin-config-path, socket-path; see docs/guides/plugins.md",
    ),
    _refuse("restart", Kind.BOOLEAN, True, "containers are started by their restart policies", short="r"),
)
