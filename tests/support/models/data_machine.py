"""Random histories of commands on data, for the comparison with dockerd."""

from collections.abc import Sequence
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import rule

from tests.twin.comparison import RequestMachine
from tests.twin.differences import OBJECTS
from tests.twin.machine import step
from tests.twin.requests import CONTAINERS, one_of
from tests.twin.twins import Twins

FLAG = st.booleans()
AGE = st.integers(0, 2)
"""Chooses a volume or a container among those that responses have named; 0 is the newest."""
MOUNTS = st.lists(
    st.tuples(one_of("Volumes", "Binds", "Mounts", "VolumesFrom"), st.none() | AGE), min_size=1, max_size=2
)
"""The fields that ask for mounts, each with the source that it names, if any."""


class DataMachine(RequestMachine):
    """Each container writes a line into every volume that it has. Topics are `<step>.status` and `data.objects`."""

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self._containers = list(CONTAINERS[:1])

    def _volume(self, age: int) -> str:
        names = ["va", *self.aliases.of(self.twins.docker)]
        return names[-1 - age % len(names)]

    def _container(self, age: int) -> str:
        return self._containers[-1 - age % len(self._containers)]

    def _change(self, topic: str, method: str, path: str, body: object = None, /, **query: object) -> None:
        responses = self.exchange(method, path, body, **query)
        self.twins.compare(f"{topic}.status", *(response["status"] for response in responses))
        self.twins.eventually_same(f"data.{OBJECTS}", self._inventory)

    @step(name=one_of("", "va"), options=one_of(None, None, {"type": "tmpfs", "device": "tmpfs"}))
    def create_volume(self, name: str, options: dict[str, str] | None) -> None:
        self._change("create_volume", "POST", "/volumes/create", {"Name": name, "DriverOpts": options})

    @step(mounts=MOUNTS, is_removed=FLAG)
    def create(self, mounts: Sequence[tuple[str, int | None]], is_removed: bool) -> None:
        name = f"x{len(self.twins.history)}"
        host: dict[str, Any] = {"NetworkMode": "none", "AutoRemove": is_removed}
        host |= {"Binds": [], "Mounts": [], "VolumesFrom": []}
        script = f"for folder in /data*; do echo {name} >> $folder/file; done"
        body = {"Image": "busybox", "Cmd": ["sh", "-c", script], "Volumes": {}, "HostConfig": host}
        for number, (field, age) in enumerate(mounts):
            source, target = "" if age is None else self._volume(age), f"/data{number}"
            if field == "Volumes":
                body["Volumes"][target] = {}
            elif field == "Binds":
                host[field].append(f"{source}:{target}".lstrip(":"))
            elif field == "Mounts":
                host[field].append({"Type": "volume", "Source": source, "Target": target})
            else:
                host[field].append(self._container(age or 0))
        self._change("create", "POST", "/containers/create", body, name=name)
        self._containers.append(name)
        if self._repeats_an_inherited_mount(host):
            self.twins.history[-1] += "  # repeats an inherited mount"

    def _repeats_an_inherited_mount(self, host: dict[str, Any]) -> bool:
        """Return whether a container names an anonymous volume for the path at which it also inherits that volume."""
        named = {*host["Binds"], *(f"{mount['Source']}:{mount['Target']}" for mount in host["Mounts"])}
        named = {mount for mount in named if not mount.startswith("va:")}
        docker = self.twins.docker
        sources = [self.response(docker, "GET", f"/containers/{name}/json") for name in host["VolumesFrom"]]
        inherited = [response["body"]["Mounts"] for response in sources if response["status"] == 200]
        return any(f"{mount.get('Name')}:{path}" in named for mounts in inherited for path, mount in mounts.items())

    @step(age=AGE)
    def start(self, age: int) -> None:
        self._change("start", "POST", f"/containers/{self._container(age)}/start")

    @rule(mounts=MOUNTS, is_removed=FLAG)
    def run(self, mounts: Sequence[tuple[str, int | None]], is_removed: bool) -> None:
        self.create(mounts, is_removed)
        self.start(0)

    @step(age=AGE, volumes=FLAG)
    def remove(self, age: int, volumes: bool) -> None:
        self._change("remove", "DELETE", f"/containers/{self._container(age)}", v=volumes)

    @step(age=AGE)
    def remove_volume(self, age: int) -> None:
        self._change("remove_volume", "DELETE", f"/volumes/{self._volume(age)}")

    @step(kind=one_of("containers", "volumes"), version=one_of("1.41", None))
    def prune(self, kind: str, version: str | None) -> None:
        """Before API 1.42, a prune also removes named volumes."""
        self.prefix = f"/v{version or self.twins.api_version}"
        self._change(f"prune_{kind}", "POST", f"/{kind}/prune")
        self.prefix = f"/v{self.twins.api_version}"
