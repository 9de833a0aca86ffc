"""The spec of a service, in the Engine API's vocabulary: requests, the log and `inspect` use one schema.

Durations are ns. None means that the user left a setting out; the properties give the value that then applies.
Source: Engine API `ServiceSpec`; the defaults are those of swarmkit api/defaults/service.go.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Annotated, ClassVar, NewType

import msgspec
from msgspec import field
from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig, DriverConfig, HealthConfig, Mount, Ulimit, Value
from engine.aggregates.values.container.secrets import ConfigSecrets, joined_config
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.swarm.cluster import SECOND_NS
from engine.aggregates.values.volume.secrets import joined_mounts

ServiceID = NewType("ServiceID", str)
TaskID = NewType("TaskID", str)
Count = Annotated[int, msgspec.Meta(ge=0)]
PortNumber = Annotated[int, msgspec.Meta(ge=0, le=65535)]

STOP_GRACE_NS = 10 * SECOND_NS
RESTART_DELAY_NS = 5 * SECOND_NS
MONITOR_NS = 5 * SECOND_NS


class FileTarget(Value, frozen=True, kw_only=True):
    """The file in which a task's container gets a secret or config. `uid` and `gid` are decimal numbers as text."""

    name: str = ""
    uid: str = field(default="", name="UID")
    gid: str = field(default="", name="GID")
    mode: Count = 0


class Empty(Value, frozen=True, kw_only=True):
    """A setting without fields, which is turned on by being present, such as `"Global": {}` in a service's mode."""


class SecretReference(Value, frozen=True, kw_only=True):
    KIND: ClassVar[str] = "secret"
    file: FileTarget | None = None
    id: str = field(default="", name="SecretID")
    name: str = field(default="", name="SecretName")


class ConfigReference(Value, frozen=True, kw_only=True):
    """A service's reference to a swarm config.

    With `file`, the config appears as a file in each task. With `runtime`, it serves as a credential spec, and the
    tasks do not see it.
    """

    KIND: ClassVar[str] = "config"
    file: FileTarget | None = None
    runtime: Empty | None = None
    id: str = field(default="", name="ConfigID")
    name: str = field(default="", name="ConfigName")


class DNSConfig(Value, frozen=True, kw_only=True):
    nameservers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


class SELinuxContext(Value, frozen=True, kw_only=True):
    disable: bool = False
    user: str = ""
    role: str = ""
    type: str = ""
    level: str = ""


class Confinement(Value, frozen=True, kw_only=True):
    """The settings of seccomp or AppArmor. `profile` is JSON, for seccomp's mode `custom`."""

    mode: str = ""
    profile: bytes = b""


class CredentialSpec(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Where Windows finds a managed service account: the id of a config, a file or a registry key."""

    config: str = ""
    file: str = ""
    registry: str = ""

    @property
    def sources(self) -> dict[str, str]:
        """Those of the fields `config`, `file` and `registry` that are not empty, as values by field name."""
        return {kind: place for kind, place in msgspec.structs.asdict(self).items() if place}


class Privileges(Value, frozen=True, kw_only=True):
    credential_spec: CredentialSpec | None = None
    selinux: SELinuxContext | None = field(default=None, name="SELinuxContext")
    seccomp: Confinement | None = None
    app_armor: Confinement | None = None
    no_new_privileges: bool = False


class ContainerSpec(Value, frozen=True, kw_only=True):
    """The settings of the container that each task of a service runs.

    Attributes:
        command: Replaces the image's entrypoint.
        env: The environment variables. The event log never has them in plain text: `Revision.env` holds them encrypted.
        hosts: Lines of /etc/hosts.
    """

    image: str = ""
    labels: Mapping[str, str] = {}
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    hostname: str = ""
    env: tuple[str, ...] = ()
    dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    privileges: Privileges | None = None
    init: bool | None = None
    stop_signal: str = ""
    tty: bool = field(default=False, name="TTY")
    open_stdin: bool = False
    read_only: bool = False
    mounts: tuple[Mount, ...] = ()
    stop_grace_period: int | None = None
    healthcheck: HealthConfig | None = None
    hosts: tuple[str, ...] = ()
    dns_config: DNSConfig | None = field(default=None, name="DNSConfig")
    secrets: tuple[SecretReference, ...] = ()
    configs: tuple[ConfigReference, ...] = ()
    isolation: str = ""
    sysctls: Mapping[str, str] = {}
    capability_add: tuple[str, ...] = ()
    capability_drop: tuple[str, ...] = ()
    ulimits: tuple[Ulimit, ...] = ()
    oom_score_adj: int = 0

    @property
    def references(self) -> tuple[SecretReference | ConfigReference, ...]:
        return (*self.secrets, *self.configs)

    @property
    def stop_grace_ns(self) -> int:
        return STOP_GRACE_NS if self.stop_grace_period is None else self.stop_grace_period


class NamedResource(Value, frozen=True, kw_only=True):
    kind: str = ""
    value: str = ""


class DiscreteResource(Value, frozen=True, kw_only=True):
    kind: str = ""
    value: Count = 0


class GenericResource(Value, frozen=True, kw_only=True):
    named_resource_spec: NamedResource | None = None
    discrete_resource_spec: DiscreteResource | None = None


class Amounts(Value, frozen=True, kw_only=True):
    """Amounts of CPU, memory and other resources, used as either the limits or the reservations of a task.

    `pids` applies to limits, and `generic_resources` to reservations. 0 means that the amount is not set.
    """

    nano_cpus: int = field(default=0, name="NanoCPUs")
    memory_bytes: int = 0
    pids: int = 0
    generic_resources: tuple[GenericResource, ...] = ()


class Requirements(Value, frozen=True, kw_only=True):
    """The resources of each task.

    Attributes:
        swap_bytes: The swap space in addition to the limit of memory; -1 means unlimited.
    """

    limits: Amounts | None = None
    reservations: Amounts | None = None
    swap_bytes: int | None = None
    memory_swappiness: int | None = None


class TaskRestartPolicy(Value, frozen=True, kw_only=True):
    """When a task that has ended is replaced.

    Attributes:
        condition: `none`, `on-failure` or `any`.
        max_attempts: The most restarts within `window`. For this field and for `window`, 0 means unlimited.
    """

    condition: str = ""
    delay: int | None = None
    max_attempts: Count | None = None
    window: int | None = None

    @property
    def delay_ns(self) -> int:
        return RESTART_DELAY_NS if self.delay is None else self.delay


class SpreadOver(Value, frozen=True, kw_only=True):
    spread_descriptor: str = ""


class Preference(Value, frozen=True, kw_only=True):
    spread: SpreadOver = SpreadOver()


class NodePlatform(Value, frozen=True, kw_only=True):
    architecture: str = ""
    os: str = field(default="", name="OS")


class Placement(Value, frozen=True, kw_only=True):
    """The rules for choosing the nodes that run a service's tasks.

    `max_replicas` is the largest number of the service's tasks on one node. 0 means unlimited.
    """

    constraints: tuple[str, ...] = ()
    preferences: tuple[Preference, ...] = ()
    max_replicas: Count = 0
    platforms: tuple[NodePlatform, ...] = ()


class ServiceNetwork(Value, frozen=True, kw_only=True):
    """A network of a service. Once the spec is stored, `target` is the network's id."""

    target: str = ""
    aliases: tuple[str, ...] = ()
    driver_opts: Mapping[str, str] = {}


class PluginPrivilege(Value, frozen=True, kw_only=True, rename="lower"):
    name: str = ""
    description: str = ""
    value: tuple[str, ...] = ()


class PluginSpec(Value, frozen=True, kw_only=True, rename="lower"):
    """The plugin that a service installs on its nodes, if the service's runtime is `plugin`.

    `remote` is the plugin's reference in a registry.
    """

    name: str = ""
    remote: str = ""
    privileges: tuple[PluginPrivilege, ...] = ()
    disabled: bool = False
    env: tuple[str, ...] = ()

    @property
    def local_name(self) -> str:
        """The name under which the plugin is installed. Raises Rejected."""
        return replace(parse(self.name or self.remote), digest="").with_default_tag().familiar


class TaskSpec(Value, frozen=True, kw_only=True):
    """The template from which a service's tasks are created.

    Changing the counter `force_update` replaces all tasks, even if nothing else has changed.
    """

    container_spec: ContainerSpec = ContainerSpec()
    plugin_spec: PluginSpec | None = None
    resources: Requirements | None = None
    restart_policy: TaskRestartPolicy | None = None
    placement: Placement | None = None
    networks: tuple[ServiceNetwork, ...] = ()
    log_driver: DriverConfig | None = None
    force_update: Count = 0
    runtime: str = ""


class Replicated(Value, frozen=True, kw_only=True):
    replicas: Count | None = None


class ReplicatedJob(Value, frozen=True, kw_only=True):
    max_concurrent: Count | None = None
    total_completions: Count | None = None


class ServiceMode(Value, frozen=True, kw_only=True):
    """The mode of a service: replicated, global, replicated job or global job.

    In a stored spec exactly one field is set, and its counts, such as `replicas`, are filled in.
    """

    replicated: Replicated | None = None
    everywhere: Empty | None = field(default=None, name="Global")
    replicated_job: ReplicatedJob | None = None
    global_job: Empty | None = None

    @property
    def is_global(self) -> bool:
        return self.everywhere is not None or self.global_job is not None

    @property
    def is_job(self) -> bool:
        return self.replicated_job is not None or self.global_job is not None

    @property
    def name(self) -> str:
        return ("global" if self.is_global else "replicated") + ("-job" if self.is_job else "")

    @property
    def slots(self) -> int:
        """The number of replicas of a service, or the total completions of a replicated job; 0 for the global modes."""
        if self.replicated_job is not None:
            return self.replicated_job.total_completions or 0
        return (self.replicated or Replicated()).replicas or 0


class UpdatePolicy(Value, frozen=True, kw_only=True):
    """How a service's tasks are replaced during an update or a rollback. This is Docker's `UpdateConfig`.

    Attributes:
        parallelism: How many tasks are replaced at a time; 0 means all at once.
        failure_action: `pause`, `continue` or `rollback`.
        monitor: A new task that ends within this time after its start counts as a failure of the update. In ns.
        order: `stop-first` or `start-first`.
    """

    parallelism: Count = 0
    delay: int = 0
    failure_action: str = ""
    monitor: int = 0
    max_failure_ratio: float = 0.0
    order: str = ""


DEFAULT_UPDATE = UpdatePolicy(parallelism=1, failure_action="pause", monitor=MONITOR_NS, order="stop-first")


class PortConfig(Value, frozen=True, kw_only=True):
    """A port that a swarm service publishes.

    Attributes:
        published_port: The port on the nodes; 0 asks for any free port.
        publish_mode: `ingress` if every node answers, or `host` if only the task's node does.
    """

    name: str = ""
    protocol: str = ""
    target_port: PortNumber = 0
    published_port: PortNumber = 0
    publish_mode: str = ""

    @property
    def is_ingress(self) -> bool:
        return self.publish_mode == "ingress"

    @property
    def place(self) -> str:
        """The published port with its protocol, such as `8080/tcp`."""
        return f"{self.published_port}/{self.protocol}"

    @property
    def target(self) -> str:
        """The task's port with its protocol, such as `80/tcp`."""
        return f"{self.target_port}/{self.protocol}"


class EndpointSpec(Value, frozen=True, kw_only=True):
    """How clients reach a service. `mode` is `vip` for a virtual IP address, or `dnsrr` for DNS round-robin."""

    mode: str = ""
    ports: tuple[PortConfig, ...] = ()


class ServiceSpec(Value, frozen=True, kw_only=True):
    """The settings of a service, as a user has requested them.

    Attributes:
        networks: The service's networks, as clients before API 1.44 may send them. This field is never stored.
    """

    name: str = ""
    labels: Mapping[str, str] = {}
    task_template: TaskSpec = TaskSpec()
    mode: ServiceMode = ServiceMode()
    update_config: UpdatePolicy | None = None
    rollback_config: UpdatePolicy | None = None
    networks: tuple[ServiceNetwork, ...] = ()
    endpoint_spec: EndpointSpec | None = None

    @property
    def container(self) -> ContainerSpec:
        return self.task_template.container_spec

    @property
    def placement(self) -> Placement:
        return self.task_template.placement or Placement()

    @property
    def restart(self) -> TaskRestartPolicy:
        return self.task_template.restart_policy or TaskRestartPolicy(condition="any")

    @property
    def resources(self) -> Requirements:
        return self.task_template.resources or Requirements()

    @property
    def endpoint(self) -> EndpointSpec:
        return self.endpoint_spec or EndpointSpec(mode="vip")

    @property
    def network_ids(self) -> tuple[str, ...]:
        return tuple(network.target for network in self.task_template.networks)

    @property
    def needs_ingress(self) -> bool:
        return any(port.is_ingress for port in self.endpoint.ports)

    @property
    def env(self) -> tuple[str, ...]:
        return (self.task_template.plugin_spec or self.container).env

    @property
    def log_options(self) -> Mapping[str, str]:
        return (self.task_template.log_driver or DriverConfig()).options or {}

    def with_env(self, env: tuple[str, ...]) -> ServiceSpec:
        if (plugin := self.task_template.plugin_spec) is None:
            return self.with_container(replace(self.container, env=env))
        return replace(self, task_template=replace(self.task_template, plugin_spec=replace(plugin, env=env)))

    def with_log_options(self, options: Mapping[str, str]) -> ServiceSpec:
        driver = replace(self.task_template.log_driver or DriverConfig(), options=options)
        return replace(self, task_template=replace(self.task_template, log_driver=driver))

    def with_network_options(self, options: Iterable[Mapping[str, str]]) -> ServiceSpec:
        """Return a copy with new `driver_opts` for the service's networks. `options` has one entry per network."""
        pairs = zip(self.task_template.networks, options, strict=True)
        networks = tuple(replace(network, driver_opts=driver_opts) for network, driver_opts in pairs)
        return replace(self, task_template=replace(self.task_template, networks=networks))

    @property
    def config(self) -> ContainerConfig:
        """The settings that `split_config` may take secrets from, as a container has them."""
        container = self.container
        return ContainerConfig(
            entrypoint=container.command, cmd=container.args, healthcheck=container.healthcheck, labels=container.labels
        )

    def with_config(self, config: ContainerConfig) -> ServiceSpec:
        container = replace(
            self.container,
            command=config.entrypoint or (),
            args=config.cmd or (),
            healthcheck=config.healthcheck,
            labels=config.labels or {},
        )
        return self.with_container(container)

    def with_container(self, container: ContainerSpec) -> ServiceSpec:
        return replace(self, task_template=replace(self.task_template, container_spec=container))


class Revision(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One version of a service's spec as the event log stores it, with its secret values encrypted.

    An update reuses the ciphertext of an unchanged environment and of unchanged options, so that these can be compared
    without decrypting them. That does not apply to `auth`.

    Attributes:
        env: The environment, a JSON list.
        auth: The credentials for the image's registry.
        log_secrets: The secret options of the log driver, a JSON object.
        mount_secrets: The secret driver options of volumes (see volume/secrets.py).
        network_secrets: The secret options of endpoints.
        config_secrets: The arguments of the container and of its health check, and the values of its labels.
        editions: Which content of each secret and config the tasks get, by its id. The first one, 0, is left out.
        file_versions: The versions that those with several editions had when this revision was made.
    """

    spec: ServiceSpec
    env: EncryptedValue | None = None
    auth: EncryptedValue | None = None
    log_secrets: EncryptedValue | None = None
    mount_secrets: EncryptedValue | None = None
    network_secrets: EncryptedValue | None = None
    config_secrets: EncryptedValue | None = None
    editions: Mapping[str, int] = {}
    file_versions: Mapping[str, int] = {}

    @property
    def compared_secrets(self) -> tuple[EncryptedValue | None, ...]:
        """The encrypted values whose change replaces the tasks."""
        return self.env, self.log_secrets, self.mount_secrets, self.network_secrets, self.config_secrets

    def opened(self, decrypt: Callable[[EncryptedValue], bytes]) -> ServiceSpec:
        """Return the service's spec with its environment variables and its secret options decrypted and filled in."""
        spec = self.spec
        if self.env is not None:
            spec = spec.with_env(msgspec.json.decode(decrypt(self.env), type=tuple[str, ...]))
        if self.log_secrets is not None:
            secrets = msgspec.json.decode(decrypt(self.log_secrets), type=dict[str, str])
            spec = spec.with_log_options({**spec.log_options, **secrets})
        if self.mount_secrets is not None:
            mounts = joined_mounts(spec.container.mounts, decrypt(self.mount_secrets))
            spec = spec.with_container(replace(spec.container, mounts=mounts))
        if self.network_secrets is not None:
            options = msgspec.json.decode(decrypt(self.network_secrets), type=list[dict[str, str]])
            spec = spec.with_network_options(options)
        if self.config_secrets is not None:
            values = msgspec.json.decode(decrypt(self.config_secrets), type=ConfigSecrets)
            spec = spec.with_config(joined_config(spec.config, values))
        return spec


NetworkAddresses = Mapping[str, tuple[str, ...]]
"""Addresses by network id: one from each of the network's pools, in their order, without a prefix length."""
