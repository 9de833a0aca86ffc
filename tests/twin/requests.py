"""Strategies for the names, bodies and filters of requests: mostly what people send, and some mistakes."""

from typing import Any

from hypothesis import strategies as st

from tests.twin.observations import IDLE, PROBE_INTERVAL_NS
from tests.twin.twins import REGISTRY_PORT

CONTAINERS = ("xa", "xb", "xc")
NETWORKS = {"na": "10.77.0.0/24", "nb": "10.77.1.0/24"}
VOLUMES = ("va", "vb")
IMAGES = ("ia", "ib")
REMOTE = f"127.0.0.1:{REGISTRY_PORT}/remote"
STABLE_COLUMNS = ("UID", "USER", "CMD", "COMMAND")
"""The columns of `ps` that are the same in each run."""
OLD_VERSIONS = ("1.24", "1.32", "1.41", "1.43", "1.44", "1.47", "1.51")
MIB = 1 << 20

# Each command writes to one stream, because the order between two streams is not defined.
IDLES = ["sh", "-c", f"echo one; echo two; exec {IDLE}"]
TRAPS = ["sh", "-c", f"trap 'exit 7' TERM HUP; {IDLE} & wait"]
SUCCEEDS = ["sh", "-c", "echo done; touch /tmp/made 2>/dev/null; exit 0"]
FAILS = ["sh", "-c", "echo failed >&2; exit 3"]
COPIES = ["sh", "-c", "cat; echo end; exit 4"]


def one_of(*values: Any) -> st.SearchStrategy[Any]:
    """Draw one of the values. Earlier ones count as simpler."""
    return st.sampled_from(values)


def some_of(options: dict[str, list[Any]], at_most: int) -> st.SearchStrategy[dict[str, Any]]:
    """Draw a dictionary with a few of the keys, each with one of its values."""
    pairs = [(key, value) for key, values in options.items() for value in values]
    return st.lists(st.sampled_from(pairs), max_size=at_most).map(dict)


CONTAINER = one_of(*CONTAINERS)
NETWORK = one_of(*NETWORKS)
ANY_NETWORK = one_of(*NETWORKS, *NETWORKS, "bridge", "none", "host")
VOLUME = one_of(*VOLUMES)
STREAMS = one_of(("stdout", "stderr"), ("stdin", "stdout", "stderr"), ("stdin", "stdout"), ("stderr",))


def _mount(kind: str, **fields: Any) -> dict[str, Any]:
    return {"Mounts": [{"Type": kind, "Target": "/v", **fields}]}


MOUNTS: dict[str, dict[str, Any]] = {
    "volume": {"Binds": ["va:/v"]},
    "read-only volume": {"Binds": ["va:/v:ro"]},
    "anonymous volume": _mount("volume"),
    "read-only anonymous volume": _mount("volume", ReadOnly=True),
    "inherited volume": {"VolumesFrom": ["xa"]},
    "folder": {"Binds": ["<root>/host/folder:/v"]},
    "read-only folder": _mount("bind", Source="<root>/host/folder", ReadOnly=True),
    "file": {"Binds": ["<root>/host/folder/file:/v"]},
    "missing folder": {"Binds": ["<root>/host/new/folder:/v"]},
    "missing mount point": _mount("bind", Source="<root>/host/point", BindOptions={"CreateMountpoint": True}),
    "tmpfs": {"Tmpfs": {"/v": ""}},
    "tmpfs mount": _mount("tmpfs"),
    "image": _mount("image", Source="busybox"),
}
"""Each kind of mount, as a `HostConfig`. `<root>` stands for the daemon's own folder (hosts.py)."""
ON_CONTAINER: dict[str, tuple[str, dict[str, Any]]] = {
    "copy beside the mount": ("copy_in", {"path": "/tmp", "as_user": False}),
    "copy into the mount": ("copy_in", {"path": "/v", "as_user": False}),
    "copy out": ("copy_out", {"method": "GET", "path": "/v"}),
    "stat": ("copy_out", {"method": "HEAD", "path": "/etc/passwd"}),
    **{
        name: (name, {})
        for name in ("start", "stop", "restart", "pause", "unpause", "wait", "stats", "changes", "export")
    },
    "kill": ("kill", {"signal": None}),
    "rename": ("rename", {"new_name": "xb"}),
    "update": ("update", {"body": {"CpuShares": 512}}),
    "remove": ("remove", {"force": False, "volumes": True}),
    "logs": ("logs", {"query": {"stdout": True}}),
    "exec": ("exec", {"body": {"Cmd": FAILS}}),
    "attach": ("attach", {"stdout": True, "stderr": True}),
    "top": ("top", {"arguments": None}),
    "resize": ("resize", {"width": 80}),
    "commit": ("commit", {"image": "ia", "changes": None}),
    "connect": ("connect", {"network": "na", "endpoint": {}}),
    "disconnect": ("disconnect", {"network": "bridge", "force": False}),
}
"""Each request on a container, as a method of `ApiMachine` with its arguments other than the container's name."""

_CONFIG = {
    "Cmd": [TRAPS, TRAPS, SUCCEEDS, SUCCEEDS, FAILS, FAILS, ["nosuch"], ["/etc"]],
    "Image": [*IMAGES],
    "Healthcheck": [
        {"Test": ["CMD", "true"], "Interval": 3600 * 10**9},
        {"Test": ["CMD", "true"], "Interval": PROBE_INTERVAL_NS},
        {"Test": ["CMD-SHELL", "false"], "Interval": PROBE_INTERVAL_NS, "Retries": 1},
        {"Test": ["NONE"]},
    ],
    "Tty": [True],
    "OpenStdin": [True],
    "User": ["1000", "nobody:nogroup", "nosuch"],
    "Env": [["A=1", "B", "PATH=/bin:/usr/bin"]],
    "Labels": [{"k": "v"}, {"k": "w", "l": ""}],
    "Hostname": ["named"],
    "WorkingDir": ["/w", "relative"],
    "Volumes": [{"/anon": {}}],
    "ExposedPorts": [{"80/tcp": {}}, {"80/tcp": {}, "53/udp": {}}],
    "StopSignal": ["SIGHUP"],
    "NetworkingConfig": [{"EndpointsConfig": {"na": {"Aliases": ["alias"]}}}],
}
_HOST_CONFIG = {
    "NetworkMode": ["na", "na", "na", "nb", "none", "host", "bridge", "container:xa"],
    "RestartPolicy": [
        {"Name": "on-failure", "MaximumRetryCount": 1},
        {"Name": "always"},
        {"Name": "unless-stopped"},
        {"Name": "always", "MaximumRetryCount": 1},
    ],
    "AutoRemove": [True],
    "Init": [True],
    "Binds": [["va:/v"], ["va:/v:ro"], ["vb:/v:nocopy"], ["va:/v", "vb:/v"], ["va:relative"]],
    "Mounts": [
        [{"Type": "volume", "Source": "vb", "Target": "/v"}],
        [{"Type": "volume", "Target": "/anon", "VolumeOptions": {"Labels": {"k": "v"}}}],
        [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": MIB}}],
        [{"Type": "bind", "Source": "/nosuch", "Target": "/b"}],
    ],
    "Tmpfs": [{"/t": "size=1m"}],
    "VolumesFrom": [["xa"], ["xb:ro"]],
    "ReadonlyRootfs": [True],
    "PortBindings": [
        {"80/tcp": [{"HostPort": "8080"}]},
        {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]},
        {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8081"}]},
    ],
    "Memory": [64 * MIB, 1024],
    "NanoCpus": [10**9],
    "PidsLimit": [100],
    "CapAdd": [["net_admin"]],
    "ExtraHosts": [["other:192.0.2.7"]],
    "Dns": [["192.0.2.53"]],
    "LogConfig": [{"Type": "none"}, {"Type": "local"}, {"Type": "json-file", "Config": {"max-size": "1m"}}],
}


def _container_body(config: dict[str, Any], host: dict[str, Any]) -> dict[str, Any]:
    """Combine the parts, without what would never come to rest or would race with the exit."""
    if config.get("Cmd", IDLES) not in (IDLES, TRAPS):  # With `Init`, a missing program starts and exits too.
        if host.get("RestartPolicy", {}).get("Name") in ("always", "unless-stopped"):
            host = host | {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 2}}
        if config.get("Healthcheck", {}).get("Interval") == PROBE_INTERVAL_NS:
            config = config | {"Healthcheck": {"Test": ["CMD", "true"]}}
    if "PortBindings" in host:
        config = {"ExposedPorts": {"80/tcp": {}}} | config
    return config | {"HostConfig": host}


CONTAINER_BODY = st.builds(_container_body, some_of(_CONFIG, 4), some_of(_HOST_CONFIG, 4))
UPDATE_BODY = some_of(
    {
        "CpuShares": [512],
        "Memory": [128 * MIB, 32 * MIB, 1024],
        "MemorySwap": [-1, 256 * MIB, 16 * MIB],
        "MemoryReservation": [48 * MIB],
        "NanoCpus": [5 * 10**8],
        "CpuQuota": [50_000],
        "CpusetCpus": ["0", "999"],
        "PidsLimit": [50, 0, -1],
        "RestartPolicy": [{"Name": "no"}, {"Name": "on-failure", "MaximumRetryCount": 1}, {"Name": "nosuch"}],
    },
    2,
)
EXEC_BODY = st.builds(
    lambda command, options: {"Cmd": command} | options,
    one_of(["sh", "-c", "id; pwd; echo $A $HOME $TERM"], FAILS, ["nosuch"], ["/etc"], []),
    some_of({"User": ["nobody", "nosuch"], "Env": [["A=2"]], "WorkingDir": ["/tmp", "/nosuch"], "Tty": [True]}, 2),
)
LOGS_QUERY = some_of(
    {"stdout": [False], "stderr": [False], "tail": [1, 0, "all", "x"], "timestamps": [True], "since": [1, "x"]}, 3
).map(lambda query: {"stdout": True, "stderr": True} | query)
COMMIT_CHANGES = one_of(None, "ENV C=3", "LABEL k=v", "EXPOSE 81", "WORKDIR /tmp", "RUN true")
NETWORK_BODY = some_of(
    {
        "Internal": [True],
        "Attachable": [True],
        "EnableIPv6": [False],
        "Labels": [{"k": "v"}],
        "Driver": ["bridge", "null"],
        "Options": [{"com.docker.network.driver.mtu": "1400"}, {"com.docker.network.bridge.enable_icc": "false"}],
        "IPAM": [
            None,
            {"Config": [{"Subnet": NETWORKS["na"]}]},
            {"Config": [{"Subnet": "10.77.2.0/24", "IPRange": "10.77.2.128/25", "Gateway": "10.77.2.254"}]},
            {"Config": [{"Subnet": "10.77.2.0/24", "Gateway": "10.78.0.1"}]},
        ],
    },
    2,
)
ENDPOINT = some_of(
    {
        "Aliases": [["alias"]],
        "IPAMConfig": [{"IPv4Address": "10.77.0.100"}, {"IPv4Address": "10.77.1.100"}],
        "DriverOpts": [{"k": "v"}],
    },
    2,
)
VOLUME_BODY = some_of(
    {
        "Labels": [{"k": "v"}],
        "Driver": ["local"],
        "DriverOpts": [{"type": "tmpfs", "device": "tmpfs"}, {"nosuch": "1"}, {"type": "tmpfs"}],
    },
    2,
)


def _filtered(filters_by_kind: dict[str, dict[str, list[str]]]) -> st.SearchStrategy[tuple[str, dict[str, list[str]]]]:
    """Draw a kind of object, and filters for it. A comma separates the values of one filter."""
    return st.one_of(
        st.tuples(
            st.just(kind), some_of({key: [value.split(",") for value in values] for key, values in filters.items()}, 2)
        )
        for kind, filters in filters_by_kind.items()
    )


_LABEL = {"label": ["k", "k=v", "k,l"], "nosuch": ["1"]}
PRUNE = _filtered(
    {
        "containers": _LABEL | {"label!": ["k=v"], "until": ["1h", "x"]},
        "networks": _LABEL | {"label!": ["k"], "until": ["1h"]},
        "volumes": _LABEL | {"label!": ["k"], "all": ["true", "x"]},
        "images": _LABEL | {"dangling": ["true", "x"], "until": ["1h"]},
    }
)
LIST = _filtered(
    {
        "containers": _LABEL
        | {
            "status": ["running", "exited", "created,paused", "x"],
            "name": ["xa", "^/x[ab]$", "b"],
            "exited": ["0", "137,3", "x"],
            "health": ["healthy", "none", "starting,unhealthy"],
            "ancestor": ["ia", "nosuch"],
            "before": ["xb"],
            "since": ["xa"],
            "network": ["na", "bridge"],
            "volume": ["va", "/anon"],
            "publish": ["8080", "80"],
            "expose": ["80", "50-60/udp"],
        },
        "networks": _LABEL
        | {"name": ["n", "^na$"], "driver": ["bridge"], "type": ["custom", "builtin", "x"], "dangling": ["true", "0"]},
        "volumes": _LABEL | {"name": ["v"], "driver": ["local", "x"], "dangling": ["true", "false", "x"]},
        "images": _LABEL | {"reference": ["i*", "ia:latest"], "dangling": ["true", "false"], "since": ["busybox"]},
    }
)
