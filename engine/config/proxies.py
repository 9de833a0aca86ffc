"""The proxies of the engine's HTTP clients: environment variables, overridden by the configuration.

Source: moby daemon/command/daemon.go (setProxies, overrideProxyEnv), daemon/info.go (getConfigOrEnv).
"""

import logging
from collections.abc import MutableMapping

from engine.config.daemon import DaemonConfig
from engine.lib.printable import without_password

logger = logging.getLogger(__name__)


def export(config: DaemonConfig, environment: MutableMapping[str, str]) -> None:
    """Write the effective proxies to the environment.

    Both the upper-case and the lower-case variable are set, because libraries differ in which one they prefer. Of two
    existing ones, the upper-case variable takes precedence.
    """
    for name, configured in (
        ("HTTP_PROXY", config.http_proxy),
        ("HTTPS_PROXY", config.https_proxy),
        ("NO_PROXY", config.no_proxy),
    ):
        inherited = environment.get(name) or environment.get(name.lower()) or ""
        if configured and inherited and configured != inherited:
            logger.warning(
                "overriding existing proxy variable with value from configuration: %s, %s instead of %s",
                name, without_password(configured), without_password(inherited),
            )  # fmt: skip
        if configured or inherited:
            environment[name] = environment[name.lower()] = configured or inherited
