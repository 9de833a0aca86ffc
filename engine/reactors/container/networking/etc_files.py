"""A container's /etc/hosts, /etc/hostname and /etc/resolv.conf, which are written on the host and bind-mounted."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import msgspec

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container import etc_files as render
from engine.aggregates.values.container.sysctls import has_ipv6
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.network.endpoints import Endpoint
from engine.drivers.interfaces.storage import ContainerFolders
from engine.eventlog.store import StateStore
from engine.planning.container.resolv_conf import DIGEST_FILE, Rewrite, digest_line, plan_rewrite
from engine.reactors.container.networking.dns_names import DnsNames
from engine.reactors.container.networking.legacy_links import LegacyLinks
from engine.reactors.settings import LiveSettings


class EtcPaths(msgspec.Struct, frozen=True, kw_only=True):
    """The host paths of the files that are mounted as a container's /etc/hosts, /etc/hostname and /etc/resolv.conf."""

    hosts: str
    hostname: str
    resolv_conf: str


class EtcFiles:
    """Generates and updates the /etc/hosts, /etc/hostname and /etc/resolv.conf of containers."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        folders: ContainerFolders,
        names: DnsNames,
        legacy_links: LegacyLinks,
    ) -> None:
        self._folders = folders
        self._containers = store.views.containers
        self._networks = store.views.networks
        self._host_profile = settings.host
        self._config = settings.config
        self._names = names
        self._legacy_links = legacy_links

    def folder(self, state: ContainerState) -> str:
        """Return the container's own directory on the host, in which the engine stores its log and its checkpoints."""
        return self._folders.path(state.container_id)

    async def write(
        self, state: ContainerState, endpoints: Sequence[Endpoint], servers: render.NameServers | None
    ) -> EtcPaths:
        """Write /etc/hosts, /etc/hostname and /etc/resolv.conf for a starting container, and return their host paths.

        With `--network container:NAME`, the paths of that other container's files are returned instead.
        """
        mode = state.host.network_mode
        if mode.startswith("container:"):
            # The folder also contains the log of the container's own output.
            await self._folders.write(state.container_id, {})
            shared = self._folders.etc_path(self._containers.network_owner(state))
            return EtcPaths(hosts=f"{shared}/hosts", hostname=f"{shared}/hostname", resolv_conf=f"{shared}/resolv.conf")
        files = {
            "hostname": render.hostname(state.config.hostname),
            "hosts": self._hosts(state, endpoints),
            "resolv.conf": self._resolv_conf(state, endpoints, servers),
        }
        files[DIGEST_FILE] = digest_line(files["resolv.conf"])
        folder = await self._folders.write(state.container_id, files)
        return EtcPaths(hosts=f"{folder}/hosts", hostname=f"{folder}/hostname", resolv_conf=f"{folder}/resolv.conf")

    async def update(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> None:
        """Update a running container's /etc/hosts and /etc/resolv.conf after a network connect or disconnect.

        `state` has the old endpoints, and `endpoints` the new ones. Lines that the container added to /etc/hosts are
        kept, and a resolv.conf that is recognized as edited is left alone. Idempotent.

        Raises:
            DriverError: A file cannot be edited.
            Rejected: The container's configuration cannot be rendered.
        """
        container_id = state.container_id
        servers = await self._names.name_servers(state, endpoints)
        async with self.rewriting_resolv_conf(state, endpoints, servers):
            pass
        old = self._hosts(state, state.endpoints)
        new = self._hosts(state, endpoints)
        await self._folders.edit(container_id, "hosts", lambda text: render.patched(text, old, new))

    @asynccontextmanager
    async def rewriting_resolv_conf(
        self, state: ContainerState, endpoints: Sequence[Endpoint], servers: render.NameServers | None
    ) -> AsyncIterator[Rewrite | None]:
        """Bring a running container's resolv.conf up to date unless it was edited, and yield the change, if any.

        If the block does not complete, the next call yields the change again.

        Raises:
            DriverError: A file cannot be read or edited.
        """
        folders = self._folders
        container_id = state.container_id
        wanted = self._resolv_conf(state, endpoints, servers)
        digests = await folders.read(container_id, DIGEST_FILE)
        current = await folders.read(container_id, "resolv.conf")
        rewrite = plan_rewrite(current, digests, wanted)
        if rewrite is None:
            yield None
            return

        async def swap(name: str, old: str, new: str) -> None:
            # The container, or its next start, may have written the file in the meantime.
            await folders.edit(container_id, name, lambda text: new if text == old else text)

        if not rewrite.is_edited:
            await swap(DIGEST_FILE, digests, rewrite.interim_digests)
            await swap("resolv.conf", current, wanted)
        yield rewrite
        await swap(DIGEST_FILE, rewrite.interim_digests, digest_line(wanted))

    def _hosts(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> str:
        """On the host's network, the host's file is used, unless the user adds names, which may have to override it."""
        if state.host.network_mode == "host" and not state.host.extra_hosts:
            return self._host_profile.read_file("/etc/hosts")
        # Other containers cannot reach an address on a swarm's gateway network. Source: moby `getEtcHostsAddrs`.
        gateway_network = self._networks.named(GATEWAY_NETWORK)
        reachable = [
            endpoint
            for endpoint in endpoints
            if not gateway_network or endpoint.network_id != gateway_network.network_id
        ]
        addresses = [address for endpoint in reachable or endpoints for address in endpoint.addresses]
        gateways = [endpoint.ipv4_gateway for endpoint in endpoints if endpoint.ipv4_gateway]
        bridge = self._networks.named("bridge")
        if bridge is not None and bridge.settings.pools:
            gateways = [pool.gateway for pool in bridge.settings.pools]
        else:
            gateways = gateways[:1]
        return render.hosts(
            hostname=state.config.hostname,
            domainname=state.config.domainname,
            addresses=addresses,
            extra_hosts=tuple(state.host.extra_hosts or ()),
            host_gateway=self._config.host_gateway_ips or gateways,
            linked=self._legacy_links.hosts_records(state, endpoints),
            ipv6=has_ipv6(state.host.sysctls),
        )

    def _resolv_conf(
        self, state: ContainerState, endpoints: Sequence[Endpoint], servers: render.NameServers | None
    ) -> str:
        on_host = state.host.network_mode == "host"
        is_served = self._names.is_served(state, endpoints)
        conf = self._names.host_resolv_conf(state, endpoints)
        conf = render.override(
            conf if servers is None else msgspec.structs.replace(conf, nameservers=servers.addresses),
            dns=tuple(filter(None, state.host.dns or ())) or self._config.dns,
            search=tuple(state.host.dns_search or ()) or self._config.dns_search,
            options=tuple(state.host.dns_options or ()) or self._config.dns_opts,
        )
        if on_host:
            return render.for_host(conf)
        if is_served:
            return render.for_embedded_resolver(conf, self._names.address(state))
        return render.for_default_bridge(conf, ipv6=any(endpoint.ipv6_address for endpoint in endpoints))
