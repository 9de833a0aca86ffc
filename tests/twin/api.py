"""A state machine that sends requests of the API, and compares responses, documents and events."""

import shutil
import time
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from tests.support.engine import Daemon
from tests.support.images import busybox_layer, image_of, layer_of
from tests.twin import hosts, requests
from tests.twin.comparison import RequestMachine
from tests.twin.machine import recorded, step
from tests.twin.observations import attached_run, response, shape, unordered
from tests.twin.requests import CONTAINER, NETWORK, REMOTE, VOLUME, one_of
from tests.twin.twins import Twins

FLAG = st.booleans()
ARCHIVE = layer_of({"copied": None, "copied/file": b"content"})


class ApiMachine(RequestMachine):
    """Containers, networks, volumes and images with a few names, so that requests often meet each other's objects.

    It needs `running_registries`.
    """

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self.may_restart = False
        self.has_resized = False
        self._last_exec: dict[Daemon, str] = {}
        self._earlier_execs: list[tuple[str, dict[str, Any]]] = []
        twins.both(hosts.reset)
        twins.forget_removals()  # A container would count as an update of its namesake in the last history.
        twins.both(lambda daemon: shutil.rmtree(daemon.root / "registry/data", ignore_errors=True))

    # -- the beginning -------------------------------------------------------------------------------------------------

    @initialize(
        version=one_of(None, None, None, None, *requests.OLD_VERSIONS),
        bodies=st.lists(requests.CONTAINER_BODY, min_size=2, max_size=2),
        may_restart=one_of(False, False, False, True),
        routes=one_of(*hosts.ROUTES),
        has_ipv6=one_of(True, True, True, True, False),
        times=one_of(1, 2),
    )
    def begin(
        self,
        *,
        version: str | None,
        bodies: list[dict[str, Any]],
        may_restart: bool,
        routes: str,
        has_ipv6: bool,
        times: int,
    ) -> None:
        """Set up the host, and create some objects, so that few requests end with 404."""
        self.may_restart = may_restart
        self.set_routes(routes)
        if not has_ipv6:
            self.disable_ipv6()
        if version is not None:
            self.use_version(version)
        self.create_network("na", {})
        for name, body in zip(requests.CONTAINERS, bodies, strict=False):
            self.create(name, body)
        self.start(requests.CONTAINERS[0])
        self.times = times

    @step(table=one_of(*hosts.ROUTES))
    def set_routes(self, table: str) -> None:
        self.twins.both(lambda daemon: hosts.set_routes(daemon, table))

    @recorded
    def disable_ipv6(self) -> None:
        self.twins.both(lambda daemon: hosts.set_ipv6(daemon, is_enabled=False))

    @step(version=one_of(*requests.OLD_VERSIONS))
    def use_version(self, version: str) -> None:
        self.prefix = f"/v{min(version, self.twins.api_version)}"

    @precondition(lambda self: self.may_restart)
    @step()
    def restart_daemon(self) -> None:
        self.may_restart = False  # It takes seconds.
        self.twins.both(lambda daemon: daemon.restart())
        self.exchange("GET", "/_ping")
        self.compare_states()

    # -- containers ----------------------------------------------------------------------------------------------------

    @step(name=CONTAINER, body=requests.CONTAINER_BODY)
    def create(self, name: str, body: dict[str, Any]) -> None:
        defaults = {"Image": "busybox", "Cmd": requests.IDLES, "StopTimeout": 0}
        self.change("create", "POST", "/containers/create", defaults | body, name=name)

    @precondition(lambda self: self.aliases.of(self.twins.docker))
    @rule(name=CONTAINER, body=requests.CONTAINER_BODY)
    def create_with_last_anonymous_volume(self, name: str, body: dict[str, Any]) -> None:
        bind = f"{self.aliases.of(self.twins.docker)[-1]}:/found"
        self.remove(name, force=True, volumes=False)
        self.create(name, body | {"HostConfig": body["HostConfig"] | {"Binds": [bind]}})

    @rule(name=CONTAINER, body=requests.CONTAINER_BODY)
    def replace(self, name: str, body: dict[str, Any]) -> None:
        self.remove(name, force=True, volumes=False)
        self.create(name, body)
        self.start(name)

    @rule(mount=one_of(*requests.MOUNTS), request=one_of(*requests.ON_CONTAINER))
    def send_before_first_start(self, mount: str, request: str) -> None:
        self.remove("xc", force=True, volumes=True)
        self.create("xc", {"HostConfig": requests.MOUNTS[mount]})
        self.send_to("xc", request)

    def send_to(self, name: str, request: str) -> None:
        """Send one of `requests.ON_CONTAINER`."""
        method, arguments = requests.ON_CONTAINER[request]
        getattr(self, method)(name=name, **arguments)

    @step(name=CONTAINER)
    def start(self, name: str) -> None:
        self.change("start", "POST", f"/containers/{name}/start")

    @step(name=CONTAINER)
    def stop(self, name: str) -> None:
        self.change("stop", "POST", f"/containers/{name}/stop", t=self._stop_timeout_s(name))

    @step(name=CONTAINER)
    def restart(self, name: str) -> None:
        self.change("restart", "POST", f"/containers/{name}/restart", t=self._stop_timeout_s(name))

    def _stop_timeout_s(self, name: str) -> int:
        """Return a timeout with which the stop signal and SIGKILL do not race."""
        container = response(self.twins.docker, "GET", f"/containers/{name}/json")["body"]
        reacts = "Config" in container and (
            container["HostConfig"].get("Init") or container["Config"]["Cmd"] == requests.TRAPS
        )
        return 60 if reacts else 0

    @step(name=CONTAINER, signal=one_of(None, "KILL", "TERM", "SIGHUP", "28", "NOSUCH"))
    def kill(self, name: str, signal: str | None) -> None:
        self.change("kill", "POST", f"/containers/{name}/kill", signal=signal)

    @step(name=CONTAINER)
    def pause(self, name: str) -> None:
        self.change("pause", "POST", f"/containers/{name}/pause")

    @step(name=CONTAINER)
    def unpause(self, name: str) -> None:
        self.change("unpause", "POST", f"/containers/{name}/unpause")

    @step(name=CONTAINER, new_name=one_of(*requests.CONTAINERS, "", "a b"))
    def rename(self, name: str, new_name: str) -> None:
        self.change("rename", "POST", f"/containers/{name}/rename", name=new_name)

    @step(name=CONTAINER, body=requests.UPDATE_BODY)
    def update(self, name: str, body: dict[str, Any]) -> None:
        self.change("update", "POST", f"/containers/{name}/update", body)

    @step(name=CONTAINER, force=FLAG, volumes=FLAG)
    def remove(self, name: str, force: bool, volumes: bool) -> None:
        self.change("remove", "DELETE", f"/containers/{name}", force=force, v=volumes)

    @step(name=CONTAINER)
    def wait(self, name: str) -> None:
        container = response(self.twins.docker, "GET", f"/containers/{name}/json")["body"]
        if not container.get("State", {}).get("Running"):
            self.send("wait", "POST", f"/containers/{name}/wait")

    @step(name=CONTAINER, query=requests.LOGS_QUERY)
    def logs(self, name: str, query: dict[str, Any]) -> None:
        url = self.url(f"/containers/{name}/logs", query)
        if response(self.twins.docker, "GET", url)["status"] == 200:  # The last lines may be on their way.
            self.twins.eventually_same("logs", lambda daemon: self.response(daemon, "GET", url))
        else:
            self.send("logs", "GET", f"/containers/{name}/logs", **query)

    @rule(name=CONTAINER, body=requests.EXEC_BODY, detach=one_of(False, False, True))
    def exec(self, name: str, body: dict[str, Any], detach: bool = False) -> None:
        self.create_exec(name, body)
        if self._last_exec:
            self.start_exec({"Tty": body.get("Tty", False), "Detach": detach})

    @recorded
    def create_exec(self, name: str, body: dict[str, Any]) -> None:
        def create(daemon: Daemon) -> dict[str, Any]:
            attached = {"AttachStdout": True, "AttachStderr": True} | body
            created = self.response(daemon, "POST", f"{self.prefix}/containers/{name}/exec", attached)
            if created["status"] == 201:
                self._last_exec[daemon] = created["body"]["Id"]
            return created

        since = time.time()
        self._last_exec.clear()
        self.compare("exec_create", *self.twins.both(create))
        # The events of a repeated exec are a listed difference. Its responses are still compared.
        if body.get("Tty") or (name, body) not in self._earlier_execs:
            self.exec_ids.update(self._last_exec.values())
        if self._last_exec:
            self._earlier_execs.append((name, body))
        self.compare_events("exec", since)

    @recorded
    def start_exec(self, body: dict[str, Any]) -> None:
        """Start the exec that was created last, and wait for its end."""

        def run(daemon: Daemon) -> dict[str, Any]:
            url = f"{self.prefix}/exec/{self._last_exec[daemon]}"
            started = self.response(daemon, "POST", f"{url}/start", body)
            daemon.wait_for(lambda: not daemon.json(f"{url}/json")["Running"])
            return {"start": started, "inspect": self.response(daemon, "GET", f"{url}/json")}

        since = time.time()
        docker, ishmael = self.twins.both(run)
        for request in docker:
            self.compare(f"exec_{request}", docker[request], ishmael[request])
        self.compare_events("exec", since)

    @step(name=CONTAINER, stdout=FLAG, stderr=FLAG)
    def attach(self, name: str, stdout: bool, stderr: bool) -> None:
        """Read the earlier output."""
        self.logs(name, {"stdout": True, "stderr": True})  # It waits for the last lines.
        self.change("attach", "POST", f"/containers/{name}/attach", logs=True, stdout=stdout, stderr=stderr)

    @step(streams=requests.STREAMS, is_removed=FLAG)
    def run_attached(self, streams: tuple[str, ...], is_removed: bool) -> None:
        """Do what `docker run` does, with a command that copies its input."""
        has_input = "stdin" in streams
        body = {"Cmd": requests.COPIES, "OpenStdin": has_input, "StdinOnce": has_input}
        self.remove("xc", force=True, volumes=False)
        self.create("xc", body | {"HostConfig": {"AutoRemove": is_removed}})
        url = self.url("/containers/xc/attach", dict.fromkeys(("stream", *streams), True))
        since = time.time()
        self.twins.same("run_attached", lambda daemon: attached_run(daemon, url, "xc", b"input\n" * has_input))
        self.compare_states()
        self.compare_events("run_attached", since)
        if has_input:  # Started again, it would wait for input, and never come to rest.
            self.remove("xc", force=False, volumes=False)

    @step(name=CONTAINER, arguments=one_of(None, "aux", "-o pid,user,args", "-o args", "--nosuch"))
    def top(self, name: str, arguments: str | None) -> None:
        def users_and_commands(table: dict[str, Any]) -> object:
            columns = [index for index, title in enumerate(table["Titles"]) if title in requests.STABLE_COLUMNS]
            return table | {"Processes": sorted([row[index] for index in columns] for row in table["Processes"])}

        since = time.time()
        self.read("top", f"/containers/{name}/top", users_and_commands, ps_args=arguments)
        self.compare_events("top", since)

    @step(name=CONTAINER)
    def stats(self, name: str) -> None:
        self.read("stats", f"/containers/{name}/stats", shape, stream=False, **{"one-shot": True})

    @step(name=CONTAINER, width=one_of(80, "x"))
    def resize(self, name: str, width: object) -> None:
        topic = "resize_again" if self.has_resized else "resize"
        self.has_resized = True
        self.change(topic, "POST", f"/containers/{name}/resize", w=width, h=24)

    # -- files ---------------------------------------------------------------------------------------------------------

    @step(name=CONTAINER, path=one_of("/tmp", "/v", "/anon", "/etc/passwd", "/missing", "tmp/../root"), as_user=FLAG)
    def copy_in(self, name: str, path: str, as_user: bool) -> None:
        self.change("copy_in", "PUT", f"/containers/{name}/archive", ARCHIVE, path=path, copyUIDGID=as_user)

    @step(
        name=CONTAINER,
        method=one_of("GET", "HEAD"),
        path=one_of("/tmp", "/tmp/.", "/v/", "/anon", "/etc/passwd", "/etc/passwd/", "/bin/sh", "/missing", ""),
    )
    def copy_out(self, name: str, method: str, path: str) -> None:
        self.change("copy_out", method, f"/containers/{name}/archive", path=path)

    @step(name=CONTAINER)
    def export(self, name: str) -> None:
        since = time.time()
        self.read("export", f"/containers/{name}/export", lambda entries: entries["etc/passwd"])
        self.compare_events("export", since)

    @step(name=CONTAINER)
    def changes(self, name: str) -> None:
        def by_path(changes: list[dict[str, Any]] | None) -> Any:
            return changes and {change["Path"]: change["Kind"] for change in changes}

        path = f"/containers/{name}/changes"
        container = response(self.twins.docker, "GET", f"/containers/{name}/json")["body"]
        if "failed to set up container networking" not in container.get("State", {}).get("Error", ""):
            self.read("changes", path, by_path)
            return
        targets = {mount["Destination"] for mount in container["Mounts"]} | {
            *(container["HostConfig"].get("Tmpfs") or ())
        }
        if container["HostConfig"].get("Init"):
            targets |= {"/sbin", "/sbin/docker-init"}

        def with_mount_points_apart(daemon: Daemon) -> object:
            changes = by_path(self.response(daemon, "GET", self.prefix + path)["body"]) or {}
            others = {path: kind for path, kind in changes.items() if path not in targets}
            return {"mount_points": sorted(targets & {*changes}), "others": others}

        self.twins.same("changes_without_network", with_mount_points_apart)

    # -- images --------------------------------------------------------------------------------------------------------

    @step(name=CONTAINER, image=one_of(*requests.IMAGES, None), changes=requests.COMMIT_CHANGES)
    def commit(self, name: str, image: str | None, changes: str | None) -> None:
        """Commit a container, and compare whether that has added a layer."""
        responses = self.change("commit", "POST", "/commit", container=name, repo=image, changes=changes, comment="why")
        if all(response["status"] < 400 for response in responses):
            daemons = (self.twins.docker, self.twins.ishmael)
            ids = {daemon: response["body"]["Id"] for daemon, response in zip(daemons, responses, strict=True)}

            def observe(daemon: Daemon) -> dict[str, Any]:
                images = (daemon.json(f"/containers/{name}/json")["Image"], ids[daemon])
                before, after = (
                    len(daemon.json(f"/images/{image_id}/json")["RootFS"]["Layers"]) for image_id in images
                )
                return {"added layers": after - before, "has changes": bool(daemon.json(f"/containers/{name}/changes"))}

            self.twins.compare("commit", *self.twins.both(observe))

    @step(source=one_of("busybox", *requests.IMAGES), name=one_of(*requests.IMAGES, "UPPER"))
    def tag(self, source: str, name: str) -> None:
        self.change("tag", "POST", f"/images/{source}/tag", repo=name)

    @step(source=one_of("busybox", *requests.IMAGES), tag=one_of("latest", "other"), is_kept=FLAG)
    def push(self, source: str, tag: str, is_kept: bool) -> None:
        self.change("tag", "POST", f"/images/{source}/tag", repo=REMOTE, tag=tag)
        self.change("push", "POST", f"/images/{REMOTE}/push", tag=tag)
        if not is_kept:
            self.remove_image(f"{REMOTE}:{tag}", force=False)

    @step(tag=one_of("latest", "other"))
    def pull(self, tag: str) -> None:
        self.change("pull", "POST", "/images/create", fromImage=REMOTE, tag=tag)

    @step(image=one_of(*requests.IMAGES), left_out=st.integers(0, 2))
    def load(self, image: str, left_out: int) -> None:
        """Load busybox with one more layer. Like docker-squash, the archive may leave out the lowest layers."""
        archive = image_of(busybox_layer(), ARCHIVE).docker_archive(f"{image}:latest", left_out=left_out)
        responses = self.exchange("POST", "/images/load", archive, quiet=True)
        self.twins.compare("load.loaded", *("Loaded image" in str(response["body"]) for response in responses))
        self.twins.compare("load.separators", *(response.get("separators") for response in responses))
        self.compare_states()

    @step(image=one_of(*requests.IMAGES, REMOTE), force=FLAG)
    def remove_image(self, image: str, force: bool) -> None:
        self.change("remove_image", "DELETE", f"/images/{image}", force=force)

    @step(image=one_of("busybox", *requests.IMAGES), document=one_of("json", "history"))
    def inspect_image(self, image: str, document: str) -> None:
        self.send(f"image_{document}", "GET", f"/images/{image}/{document}")

    # -- networks and volumes ------------------------------------------------------------------------------------------

    @step(name=NETWORK, body=requests.NETWORK_BODY)
    def create_network(self, name: str, body: dict[str, Any]) -> None:
        defaults = {"Name": name, "IPAM": {"Config": [{"Subnet": requests.NETWORKS[name]}]}}
        self.change("create_network", "POST", "/networks/create", defaults | body)

    @step()
    def use_automatic_subnet(self) -> None:
        """Create a network and remove it, as Compose does. The two daemons may choose different subnets."""
        if self.send("create_network", "POST", "/networks/create", {"Name": "automatic"}):
            self.change("remove_network", "DELETE", "/networks/automatic")

    @step(name=one_of(*requests.NETWORKS, "bridge"))
    def remove_network(self, name: str) -> None:
        self.change("remove_network", "DELETE", f"/networks/{name}")

    @step(network=requests.ANY_NETWORK, name=CONTAINER, endpoint=requests.ENDPOINT)
    def connect(self, network: str, name: str, endpoint: dict[str, Any]) -> None:
        self.change("connect", "POST", f"/networks/{network}/connect", {"Container": name, "EndpointConfig": endpoint})

    @step(network=requests.ANY_NETWORK, name=CONTAINER, force=FLAG)
    def disconnect(self, network: str, name: str, force: bool) -> None:
        self.change("disconnect", "POST", f"/networks/{network}/disconnect", {"Container": name, "Force": force})

    @step(name=VOLUME, body=requests.VOLUME_BODY)
    def create_volume(self, name: str, body: dict[str, Any]) -> None:
        self.change("create_volume", "POST", "/volumes/create", {"Name": name} | body)

    @step(name=VOLUME, force=FLAG)
    def remove_volume(self, name: str, force: bool) -> None:
        self.change("remove_volume", "DELETE", f"/volumes/{name}", force=force)

    # -- lists ---------------------------------------------------------------------------------------------------------

    @step(request=requests.PRUNE)
    def prune(self, request: tuple[str, dict[str, list[str]]]) -> None:
        kind, filters = request
        if kind == "networks":  # Those of stopped containers are compared apart, so that they excuse no others.
            used = self._networks_of_containers()
            responses = self.exchange("POST", "/networks/prune", filters=_filters(filters))
            if all(response["status"] == 200 for response in responses):
                pruned = [set(response["body"]["NetworksDeleted"] or ()) for response in responses]
                self.twins.compare("prune_networks.unused", *(sorted(names - used) for names in pruned))
                self.twins.compare("prune_networks.of stopped containers", *(sorted(names & used) for names in pruned))
            self.compare("prune_networks", *responses)
            self.compare_states()
        else:
            self.change(f"prune_{kind}", "POST", f"/{kind}/prune", filters=_filters(filters))

    def _networks_of_containers(self) -> set[str]:
        rows = self.twins.docker.json("/containers/json?all=1")
        return {name for row in rows for name in row["NetworkSettings"]["Networks"]}

    @step(request=requests.LIST)
    def select(self, request: tuple[str, dict[str, list[str]]]) -> None:
        """Compare which objects a filter selects. `compare_states` compares their documents."""
        kind, filters = request
        path = f"/{kind}/json" if kind in ("containers", "images") else f"/{kind}"
        url = self.url(path, {"all": kind == "containers" or None, "filters": _filters(filters)})
        used = self._networks_of_containers() if kind == "networks" and "dangling" in filters else set()

        def observe(daemon: Daemon) -> dict[str, Any]:
            result = self.response(daemon, "GET", url)
            if result["status"] == 200:
                rows = result["body"]["Volumes"] if kind == "volumes" else result["body"]
                names = [row.get("Name") or row.get("Names") or row.get("RepoTags") for row in rows or ()]
                if used:
                    result["of containers"] = sorted(used.intersection(names))
                    names = [name for name in names if name not in used]
                result["body"] = names if kind == "containers" else unordered(names, daemon)
            return result

        self.twins.same(f"list_{kind}", observe)


def _filters(filters: dict[str, list[str]]) -> dict[str, dict[str, bool]]:
    return {name: dict.fromkeys(values, True) for name, values in filters.items()}
