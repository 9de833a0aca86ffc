"""The fields of responses that a restricted socket shows. Pure.

A field that is not named here is left out, so a new field of the API is hidden until somebody decides that it can hold
no secret.
"""

from collections.abc import Mapping

Shape = Mapping[str, "Shape"]
"""The shown keys of a JSON object, each with the shape of its value. It also applies to each element of an array."""
SCALAR: Shape = {}
"""A string, number, boolean or null, or an array of them. An object in its place is shown as empty."""
ANY_KEY = "*"
HIDDEN_COMMAND: Shape = {"": SCALAR}
"""A command, of which only its presence is shown. Some clients, such as Glances, fail on a container without one."""


def select(value: object, shape: Shape) -> object:
    """Return the part of a JSON value that a shape names."""
    if shape is HIDDEN_COMMAND:
        return ["(hidden)"] if value else None
    if isinstance(value, list):
        return [select(element, shape) for element in value]
    if not isinstance(value, dict):
        return value
    if ANY_KEY in shape:
        return {key: select(element, shape[ANY_KEY]) for key, element in value.items()}
    return {key: select(element, shape[key]) for key, element in value.items() if key in shape}


def _object(scalars: str = "", /, **others: Shape) -> Shape:
    """Return the shape of an object from the names of its scalars, separated by spaces, and its other fields."""
    return {**dict.fromkeys(scalars.split(), SCALAR), **others}


def _map(values: Shape) -> Shape:
    return {ANY_KEY: values}


_LABELS = _map(SCALAR)
_PORT_SET = _map(SCALAR)
_PORT_MAP = _map(_object("HostIp HostPort"))
_MOUNT = _object("Type Name Source Destination Driver Mode RW Propagation")
_HEALTH = _object("Status FailingStreak")
_ADDRESSES = "EndpointID Gateway IPAddress IPPrefixLen IPv6Gateway GlobalIPv6Address GlobalIPv6PrefixLen MacAddress"
_ENDPOINTS = _map(
    _object(f"NetworkID Aliases DNSNames GwPriority {_ADDRESSES}", IPAMConfig=_object("IPv4Address IPv6Address"))
)
_DESCRIPTOR = _object("mediaType digest size", platform=_object("architecture os variant"))

CONTAINER_SUMMARY = _object(
    "Id Names Image ImageID Created State Status SizeRw SizeRootFs",
    Ports=_object("IP PrivatePort PublicPort Type"),
    Labels=_LABELS,
    HostConfig=_object("NetworkMode"),
    NetworkSettings=_object(Networks=_ENDPOINTS),
    Mounts=_MOUNT,
    Health=_HEALTH,
    ImageManifestDescriptor=_DESCRIPTOR,
)
CONTAINER = _object(
    "Id Created Image Name RestartCount Driver Platform SizeRw SizeRootFs",
    State=_object("Status Running Paused Restarting OOMKilled Dead Pid ExitCode StartedAt FinishedAt", Health=_HEALTH),
    HostConfig=_object(
        "NetworkMode AutoRemove Isolation Memory MemoryReservation MemorySwap NanoCpus CpuShares CpuPeriod CpuQuota "
        "CpusetCpus PidsLimit",
        PortBindings=_PORT_MAP,
        RestartPolicy=_object("Name MaximumRetryCount"),
        LogConfig=_object("Type"),
    ),
    Config=_object(
        "Hostname Domainname Image Tty OpenStdin StopTimeout",
        Labels=_LABELS,
        ExposedPorts=_PORT_SET,
        Cmd=HIDDEN_COMMAND,
        Entrypoint=HIDDEN_COMMAND,
    ),
    NetworkSettings=_object(_ADDRESSES, Ports=_PORT_MAP, Networks=_ENDPOINTS),
    Mounts=_MOUNT,
    ImageManifestDescriptor=_DESCRIPTOR,
)

IMAGE_SUMMARY = _object(
    "Id ParentId RepoTags RepoDigests Created Size SharedSize VirtualSize Containers",
    Labels=_LABELS,
    Descriptor=_DESCRIPTOR,
    Manifests=_object(
        "ID Available Kind",
        Descriptor=_DESCRIPTOR,
        Size=_object("Total Content"),
        ImageData=_object("Containers", Platform=_object("architecture os variant"), Size=_object("Unpacked")),
        AttestationData=_object("For"),
    ),
)
IMAGE = _object(
    "Id Parent RepoTags RepoDigests Created Architecture Variant Os Size VirtualSize",
    Config=_object(Labels=_LABELS, ExposedPorts=_PORT_SET),
    RootFS=_object("Type Layers"),
    Metadata=_object("LastTagTime"),
    Descriptor=_DESCRIPTOR,
    Manifests=IMAGE_SUMMARY["Manifests"],
)

NETWORK = _object(
    "Name Id Created Scope Driver EnableIPv4 EnableIPv6 Internal Attachable Ingress ConfigOnly",
    IPAM=_object("Driver", Config=_object("Subnet IPRange Gateway")),
    Labels=_LABELS,
    Containers=_map(_object("Name EndpointID MacAddress IPv4Address IPv6Address")),
)
VOLUME = _object("Name Driver CreatedAt Mountpoint Scope", Labels=_LABELS)
VOLUMES = _object(Volumes=VOLUME)

_META = "ID CreatedAt UpdatedAt"
_INDEX = _object("Index")
_SWARM_PORT = _object("Name Protocol TargetPort PublishedPort PublishMode")
_ENDPOINT_SPEC = _object("Mode", Ports=_SWARM_PORT)
_TASK_SPEC = _object(
    ContainerSpec=_object("Image Hostname TTY", Labels=_LABELS),
    Networks=_object("Target Aliases"),
    Placement=_object("MaxReplicas"),
)
SERVICE = _object(
    _META,
    Version=_INDEX,
    Spec=_object(
        "Name",
        Labels=_LABELS,
        TaskTemplate=_TASK_SPEC,
        Mode=_object("Global GlobalJob", Replicated=_object("Replicas"), ReplicatedJob=_object("TotalCompletions")),
        EndpointSpec=_ENDPOINT_SPEC,
    ),
    Endpoint=_object(Spec=_ENDPOINT_SPEC, Ports=_SWARM_PORT, VirtualIPs=_object("NetworkID Addr")),
    UpdateStatus=_object("State StartedAt CompletedAt"),
    ServiceStatus=_object("RunningTasks DesiredTasks CompletedTasks"),
)
TASK = _object(
    f"{_META} ServiceID NodeID Slot DesiredState",
    Version=_INDEX,
    Labels=_LABELS,
    Spec=_TASK_SPEC,
    Status=_object(
        "Timestamp State", ContainerStatus=_object("ContainerID PID ExitCode"), PortStatus=_object(Ports=_SWARM_PORT)
    ),
    NetworksAttachments=_object(
        "Addresses", Network=_object(_META, Spec=_object("Name Scope Internal Attachable", Labels=_LABELS))
    ),
)
NODE = _object(
    _META,
    Version=_INDEX,
    Spec=_object("Name Role Availability", Labels=_LABELS),
    Description=_object(
        "Hostname",
        Platform=_object("Architecture OS"),
        Resources=_object("NanoCPUs MemoryBytes"),
        Engine=_object("EngineVersion", Labels=_LABELS),
    ),
    Status=_object("State Addr"),
    ManagerStatus=_object("Leader Reachability Addr"),
)

VERSION = _object(
    "Version ApiVersion MinAPIVersion Os Arch KernelVersion GoVersion Experimental",
    Platform=_object("Name"),
    Components=_object("Name Version", Details=_object("ApiVersion MinAPIVersion Arch Os KernelVersion Experimental")),
)
INFO = _object(
    "ID Name Labels ServerVersion Containers ContainersRunning ContainersPaused ContainersStopped Images Driver "
    "LoggingDriver CgroupDriver CgroupVersion KernelVersion OperatingSystem OSVersion OSType Architecture NCPU "
    "MemTotal SystemTime MemoryLimit SwapLimit CpuCfsPeriod CpuCfsQuota CPUShares CPUSet PidsLimit OomKillDisable "
    "IPv4Forwarding LiveRestoreEnabled ExperimentalBuild NFd NGoroutines NEventsListener",
    Swarm=_object("NodeID NodeAddr LocalNodeState ControlAvailable Nodes Managers", Cluster=_object("ID")),
)
