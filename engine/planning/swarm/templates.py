"""Fills in templates such as `{{.Node.Hostname}}` for one task. Source: swarmkit template/."""

from collections.abc import Mapping
from functools import partial
from typing import override

from msgspec.structs import replace

from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.container.config import Mount
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.aggregates.values.swarm.service import ContainerSpec, ServiceSpec
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.template_functions import joined
from engine.lib.gocompat.templates import Allowance, Call, Template, TemplateError

EXPANDED_LENGTH_MAX = 8 << 20
"""How many characters the templates of one task may yield in all."""
NAME_LENGTH_MAX, NAME_STEPS_MAX = 512, 100
"""The limits of a hostname or the source of a cluster mount, which managers fill in for every task."""


class _Fields(dict[str, object]):
    """A struct of Go: unlike in a map, an unknown name is an error."""

    @override
    def __contains__(self, name: object) -> bool:
        return True

    def __missing__(self, name: str) -> object:
        raise KeyError(f"can't evaluate field {name} in type struct")


class TaskTemplates:
    """Expands the templates in a spec for one task. All methods raise Rejected."""

    def __init__(self, spec: ServiceSpec, task: TaskState, node: NodeDescription) -> None:
        self._spec = spec
        platform = _Fields(Architecture=node.architecture, OS=node.os)
        self._fields = {
            "Service": _Fields(ID=task.service_id, Name=spec.name, Labels=spec.labels),
            "Node": _Fields(ID=task.node_id, Hostname=node.hostname, Platform=platform),
            "Task": _Fields(ID=task.id, Name=task.name_in(spec.name), Slot=task.slot),
        }
        self._allowance = Allowance(EXPANDED_LENGTH_MAX)

    def container(self) -> ContainerSpec:
        """Return the container's spec with its hostname, environment and mounts filled in."""
        container = self._spec.container
        pairs = (entry.partition("=") for entry in container.env)
        env = tuple(name + equals + self._expand(value, f"env {name}") for name, equals, value in pairs)
        return replace(container, env=env, hostname=self.hostname(), mounts=tuple(map(self._mount, container.mounts)))

    def cluster_mounts(self) -> tuple[Mount, ...]:
        """Return the mounts of cluster volumes, with their sources filled in."""
        mounts = (mount for mount in self._spec.container.mounts if mount.type == "cluster")
        return tuple(replace(mount, source=self.volume_name(mount)) for mount in mounts)

    def volume_name(self, mount: Mount) -> str:
        return self._name(mount.source, "mount source")

    def hostname(self) -> str:
        return self._name(self._spec.container.hostname, "hostname")

    def content(self, name: str, data: bytes, values: Mapping[str, bytes]) -> bytes:
        """Expand the template in the content (`data`) of a secret or config.

        The template can insert the task's other secrets and configs. `values` has their contents, by id.
        """
        container = self.container()
        env = dict(entry.partition("=")[::2] for entry in container.env)

        def read(kind: str, target: str) -> str:
            for reference in container.references:
                if kind == reference.KIND and reference.file is not None and reference.file.name == target:
                    return values[reference.id].decode(errors="surrogateescape")
            raise ValueError(f"{kind} target {target} not found")

        text = self._expand(
            data.decode(errors="surrogateescape"),
            name,
            secret=partial(read, "secret"),
            config=partial(read, "config"),
            env=lambda key: env.get(key, ""),
        )
        return text.encode(errors="surrogateescape")

    def _mount(self, mount: Mount) -> Mount:
        options = mount.volume_options
        if options is not None:
            driver = options.driver_config
            driver = driver and replace(driver, options=self._values(driver.options))
            options = replace(options, labels=self._values(options.labels), driver_config=driver)
        source = self._expand(mount.source, "mount source")
        target = self._expand(mount.target, "mount target")
        return replace(mount, source=source, target=target, volume_options=options)

    def _values(self, options: Mapping[str, str] | None) -> Mapping[str, str] | None:
        return options and {key: self._expand(value, f"volume option {key}") for key, value in options.items()}

    def _name(self, text: str, label: str) -> str:
        if "{{" in text and len(text) > NAME_LENGTH_MAX:
            raise Rejected(Reason.INVALID, f"expanding {label} failed: the template is too long")
        return self._expand(text, label, Allowance(8 * NAME_LENGTH_MAX, NAME_STEPS_MAX))

    def _expand(self, text: str, label: str, allowance: Allowance | None = None, /, **functions: Call) -> str:
        if "{{" not in text:
            return text
        functions |= {
            "join": lambda separator, *parts: joined(parts, separator),
            "index": lambda mapping, key: mapping.get(key, ""),
        }
        try:
            template = Template("expansion", text, functions, type_name="*template.Context")
            return template.execute(self._fields, allowance or self._allowance)
        except (TemplateError, RecursionError) as error:
            raise Rejected(Reason.INVALID, f"expanding {label} failed: {error}") from error
