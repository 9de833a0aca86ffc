"""The drivers awslogs, gcplogs and splunk: the plan with which a writer reaches their shipper."""

import os
import sys
import zlib
from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.servers import LogServer
from engine.aggregates.values.logging.subject import tag
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.builds import supervisor_build
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.servers import queue, server
from engine.drivers.linux.sandbox.launcher import import_path
from engine.lib.gocompat import regexp

WINDOW_BYTES = 1 << 20
"""In mode blocking, the output waits while the shipper has this much that is not acknowledged."""
_VARIABLES = r"(?i)(AWS|GOOGLE|GCE|CLOUDSDK|SPLUNK|SSL_CERT|REQUESTS)_\w+|\w+_proxy|HOME|PATH"
_DEFAULT_CREDENTIALS = ("~/.aws", "~/.config/gcloud/application_default_credentials.json")
_BOOT = (
    "import sys; sys.set_lazy_imports_filter(lambda *_: False);"
    "import os; os.fork() and os._exit(0); os.setsid(); sys.path[:0] = sys.argv[1].split(':');"
    "from engine.drivers.linux.logging.shipper.server import main; main(sys.argv[-1], sys.argv[2:-1])"
)


def plan(log: LogSpec) -> dict[str, Any]:
    """Return the writer's plan. The runtime adds the server's `folder`."""
    tag(log.subject)  # A start that does not wait for the shipper must fail for an invalid tag too.
    env = {name: value for name, value in sorted(os.environ.items()) if regexp.fullmatch(_VARIABLES, name)}
    files = _files(env, log.subject.config)
    command = [sys.executable, "-I", "-S", "-c", _BOOT, import_path(), *files]
    # A shipper keeps its code and environment, and sees only the files that existed at its start. Others need another.
    identity = (supervisor_build(), command, env, list(map(os.path.exists, files)))
    name = f"logs-{zlib.crc32(repr(identity).encode()):08x}"
    shipper = {"command": command, "env": env, "hello": msgspec.json.encode((log.driver, log.subject))}
    policy = queue(log.subject.config, patience=3, acks=True)
    return {
        "driver": "shipped",
        "server": server(LogServer(network="shipper", host=name))
        | shipper
        | {"name": f"{log.driver} of {log.subject.name}"},
        "queue": policy if policy["lossy"] else {**policy, "limit": WINDOW_BYTES},
        "awaited": not (policy["lossy"] and log.driver == log_options.AWSLOGS.name),
    }


def _files(env: Mapping[str, str], options: Mapping[str, str]) -> list[str]:
    """Return the paths of the credentials and certificate authorities that the shipper may read."""
    named = [value for name, value in env.items() if name not in ("HOME", "PATH") and value.startswith("/")]
    authority = os.path.join("/", options.get("splunk-capath", ""))
    if not os.path.isdir(authority):  # A client must not show the shipper a whole directory.
        named.append(authority)
    return [*named, *map(os.path.expanduser, _DEFAULT_CREDENTIALS)]


SHIPPED = tuple(
    LinuxLogDriver(record, plan) for record in (log_options.AWSLOGS, log_options.GCPLOGS, log_options.SPLUNK)
)
