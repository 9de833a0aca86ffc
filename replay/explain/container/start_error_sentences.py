"""Translates Docker's error messages for a failed container start into plain sentences. Pure.

Common errors have their own wording. Others are shown as they are, but without prefixes such as `OCI runtime create
failed: `.
"""

from collections.abc import Callable

from engine.aggregates.values.network.endpoints import NO_BRIDGE
from engine.lib.gocompat import regexp
from replay.output.event_sentences import describe_exit_code

PortHolder = Callable[[str, int], str]
"""Returns the name of the container that had a port on an address of the host, or ""."""

_PREAMBLE = regexp.compile(
    r"^(?:(?:failed to create task for container|failed to create shim task|OCI runtime create failed|"
    r"(?:OCI runtime )?exec failed|runc create failed|unable to start container process|error during container init|"
    r"failed to set up container networking|"
    r"driver failed programming external connectivity on endpoint [^:]*): )+"
)
_PORT_TAKEN = regexp.compile(r"Bind for \[?(?P<address>[0-9a-f.:]+)\]?:(?P<port>\d+) failed: port is already allocated")
_COMMAND = regexp.compile(r'exec: "(?P<command>[^"]*)"')
_TEMPLATES: tuple[tuple[regexp.Pattern, str], ...] = tuple(
    (regexp.compile(f"(?i){pattern}"), template)
    for pattern, template in (
        (
            r"failed to bind host port for \S+?:(\d+):\S+: address already in use",
            "port {1} of the host is in use by a program outside the engine",
        ),
        (r"bind source path does not exist: (.+)", "{1}, which it mounts, is not on the host"),
        (r"unable to find user ([^:]+): no matching entries.*", "its image has no user {1}"),
        (r"unable to find group ([^:]+): no matching entries.*", "its image has no group {1}"),
        (r"Address already in use", "another container has the address that it asks for"),
        (
            NO_BRIDGE.format("[0-9a-f]{64}"),
            r"the bridge of its network is missing on the host (`ishmaeld doctor --repair` creates it again)",
        ),
        (r"network (\S+) not found", "its network {1} does not exist any more"),
        (
            r"cannot join network namespace of a non running container: container (\S+) is \w+",
            "it uses the network of container {1}, which is not running",
        ),
        (
            r"cannot link to a non running container: /?(\S+) AS .*",
            "it is linked to container {1}, which is not running",
        ),
        (r"error gathering device information while adding custom device \"([^\"]+)\".*", "the host has no device {1}"),
        (r"failed to initialize logging driver: (.*)", "its log could not be opened: {1}"),
        (r"failed to mount local volume: mount (.*?), flags.*: (.*)", "its volume could not be mounted ({1}): {2}"),
        (r"chdir to cwd \(\"([^\"]+)\"\).*?failed: ([^:]+).*", "its working directory {1} cannot be used: {2}"),
    )
)


def start_reason(error: str, code: int, port_holder: PortHolder, port_program: str = "") -> str:
    """Return why a start failed, as the text that follows "could not be started: ".

    Args:
        error: The recorded error.
        code: The recorded exit code.
        port_holder: Given a host address and port, returns the name of the container that was using them, or "".
        port_program: Describes the program outside the engine that was using the port, or is "".
    """
    error = without_preamble(error)
    port_conflict = _PORT_TAKEN.search(error)
    command = _COMMAND.search(error)
    if port_conflict is not None:
        holder = port_holder(port_conflict["address"], int(port_conflict["port"]))
        user = f"container {holder}" if holder else "another container"
        return f"port {port_conflict['port']} of the host is in use by {user}"
    if command is not None and code == 127:
        return f"its command {command['command']!r} was not found in the container"
    if command is not None and code == 126:
        return f"its command {command['command']!r} cannot be executed"
    for pattern, template in _TEMPLATES:
        match = pattern.search(error)
        if match is not None:
            return template.format("", *match.groups()) + (f", {port_program}" if port_program else "")
    return error or f"exit code {describe_exit_code(code)}"


def without_preamble(error: str) -> str:
    """Remove prefixes such as `OCI runtime create failed: ` from an error message, and its final full stop."""
    return _PREAMBLE.sub("", error).strip().rstrip(".")
