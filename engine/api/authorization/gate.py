"""The gate before every route: the rules of daemon.json, then the plugins in their order.

Owns: that order, the names of a client, and the record of each denial.
"""

import functools
import grp
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from quart import Response

from engine.aggregates.container.mount_rules import requests_idmap
from engine.aggregates.system.refusal import DENIED, Refusal
from engine.api.actions import CREATE, HOST_USERNS, PING, further_action
from engine.api.authorization import plugins
from engine.api.create_request import CreateBody
from engine.api.http.app import Route
from engine.api.http.hijack import HIJACKED
from engine.api.http.json_bodies import decode_body
from engine.api.http.peer import Peer, user_name
from engine.api.http.request import EngineRequest
from engine.api.params import cause_of
from engine.api.risks import RISKS, warnings_of
from engine.config.authorization import Client, Rule, denial, names_containers, unmatched_patterns
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.interfaces.host import ClientIdentifier
from engine.drivers.interfaces.plugins import AUTHORIZATION
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.refusals import Refusals

logger = logging.getLogger("ishmael.authorization")


def check_rules(rules: Sequence[Rule]) -> None:
    """Check that every rule names an action of this API. Raises ConfigError."""
    if unmatched := unmatched_patterns(rules, list(RISKS)):
        raise ConfigError(f"invalid authorization-rules: no action matches {', '.join(unmatched)}")


class Gate:
    """A middleware for one configuration. A reload makes a new one."""

    def __init__(
        self,
        config: DaemonConfig,
        driver: plugins.AuthorizationPlugins,
        refusals: Refusals,
        identifier: ClientIdentifier | None,
    ) -> None:
        self._driver = driver
        self._identifier = identifier
        self._rules = config.authorization_rules
        self._has_container_rules = names_containers(self._rules)
        self._plugins = tuple(dict.fromkeys(config.authorization_plugins))
        self._refusals = refusals
        self._has_default_userns = config.default_userns_mode == "auto"

    async def validate(self) -> None:
        """Warn of risky rules.

        Raises:
            ConfigError: A rule names no action or cannot be enforced, or a plugin does not answer.
        """
        check_rules(self._rules or ())
        if self._has_container_rules:
            obstacle = self._identifier.obstacle if self._identifier else "it has no driver"
            if obstacle:
                raise ConfigError(f"invalid authorization-rules: the engine cannot identify containers: {obstacle}")
        for warning in warnings_of(self._rules or ()):
            logger.warning("%s", warning)
        for name in self._plugins:
            try:
                await self._driver.find(name, AUTHORIZATION, patient=True)
            except DriverError as error:
                raise ConfigError(f"error validating authorization plugin: {error.message}") from error
        user_name.cache_clear()
        _group_name.cache_clear()

    async def __call__(self, request: EngineRequest, route: Route) -> Response:
        """Call the route if the request is allowed.

        Raises:
            Rejected: A rule or a plugin denies it.
            DriverError: A plugin failed, so nothing is allowed either.
        """
        async with self._recording(request):
            await self._check_rules(request)
        request.authorizer = functools.partial(self._authorize, request)
        if not self._plugins:
            return await route()
        async with self._recording(request):
            plugin_request = await plugins.describe_request(request)
            await plugins.authorize(self._driver, self._plugins, plugins.REQUEST, plugin_request)
        response = await route()
        if response is not HIJACKED:
            async with self._recording(request):
                await plugins.authorize(
                    self._driver, self._plugins, plugins.RESPONSE, await plugins.with_response(plugin_request, response)
                )
        return response

    async def _check_rules(self, request: EngineRequest) -> None:
        """Apply the rules, except to the ping with which every client begins."""
        if request.action != PING and (client := self._ruled_client(request.peer)) is not None:
            self._require(client, request.action)
            if further := await self._further_action(request):
                self._require(client, further)

    async def _authorize(self, request: EngineRequest, action: str) -> None:
        async with self._recording(request):
            if (client := self._ruled_client(request.peer)) is not None:
                self._require(client, action)

    def _ruled_client(self, peer: Peer) -> Client | None:
        """Return the client's names; None without rules, and for root, who can edit them anyway.

        If any rule names containers, the root of a container is not exempt.
        """
        if self._rules is None:
            return None
        if self._has_container_rules and peer.identify():
            return Client(container=peer.container_name)
        return None if peer.uid == 0 else _client(peer)

    def _require(self, client: Client, action: str) -> None:
        if reason := denial(self._rules or (), client, action):
            raise Rejected(Reason.FORBIDDEN, f"{DENIED}{reason}")

    async def _further_action(self, request: EngineRequest) -> str:
        if request.action != CREATE or not self._has_default_userns:
            return further_action(request.action, request.args)
        # With the route's own decoder, so that no spelling of a key means one thing here and another there
        host = (await decode_body(request, CreateBody, eof="EOF", peek=True)).host_config
        return HOST_USERNS if host.userns_mode == "host" or requests_idmap(host) else ""

    @asynccontextmanager
    async def _recording(self, request: EngineRequest) -> AsyncIterator[None]:
        try:
            yield
        except (Rejected, DriverError) as error:
            subject = str(next(iter((request.view_args or {}).values()), request.args.get("name", "")))
            refusal = Refusal(action=request.action, subject=subject, message=error.message, denied=True)
            await self._refusals.record(refusal, cause_of(request))
            raise


def _client(peer: Peer) -> Client:
    if peer.address:
        return Client(certificates=(peer.common_name,) if peer.certificate else ())
    groups = [name for gid in peer.groups() for name in (str(gid), _group_name(gid))]
    return Client(users=tuple(filter(None, (str(peer.uid), user_name(peer.uid)))), groups=tuple(filter(None, groups)))


@functools.lru_cache(maxsize=1024)
def _group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return ""
