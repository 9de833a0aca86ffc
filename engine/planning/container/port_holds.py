"""Decides which published ports of a stopping container are held, and for how long. Pure.

While a port is held, new connections to it wait for a restart or a replacement, instead of being refused.
"""

from collections.abc import Mapping

from engine.aggregates.container.commands import ReportPortsHeld
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.restart import DELAY_MS_MIN, next_delay_ms, wants_restart
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.aggregates.values.network.port_holds import HOLD_LABEL, HoldReason, labelled_hold_s
from engine.aggregates.values.network.ports import port_requests
from engine.config.daemon import DaemonConfig
from engine.lib.errors import Rejected


def check_hold_label(labels: Mapping[str, str] | None, config: DaemonConfig) -> tuple[str, ...]:
    """Check the label `ishmael.hold-ports` of a new container. Raises Rejected(INVALID) for an invalid value.

    Return a warning if the label asks for a hold, but the engine is rootless or runs without iptables.
    """
    if labelled_hold_s(labels, config.hold_ports_timeout_s) and not config.can_hold_ports:
        return (f"The label {HOLD_LABEL} has no effect, because the engine is rootless or runs without iptables.",)
    return ()


def hold_before_signal(state: ContainerState, config: DaemonConfig, now_ns: int) -> ReportPortsHeld | None:
    """Return the command to hold a container's published ports before it gets a stop or kill signal, or None.

    New connections to a held port wait instead of being refused. The hold must begin before the signal, because most
    servers close their listening sockets as soon as they get it.
    """
    return _hold(state, config, HoldReason.STOPPING, since_ns=now_ns, now_ns=now_ns)


def hold_at_exit(
    state: ContainerState, config: DaemonConfig, now_ns: int, *, exit_code: int, exited_at: int
) -> ReportPortsHeld | None:
    """Return the command to hold a container's published ports after its exit; None if no hold is needed.

    New connections to a held port wait instead of being refused. Only TCP ports whose numbers the user chose are held,
    and only if the daemon's configuration or the container's label enables holds.

    A hold is needed if the container was stopped on request, because a replacement may take the ports over, or if its
    restart policy restarts it and it is not in a crash loop. The duration counts from the exit, so recording the exit
    late, or in several attempts, does not prolong the hold.

    Args:
        state: The container before its exit is recorded.
        config: The daemon's configuration, for the defaults.
        now_ns: The current time.
        exit_code: The exit code of the container's process.
        exited_at: The time of the exit, in ns.
    """
    if state.stop is not None or state.kill_signal or state.stays_stopped or state.status is Status.REMOVING:
        return _hold(state, config, HoldReason.STOPPED, since_ns=exited_at, now_ns=now_ns)
    restarts = wants_restart(state.host.restart_policy, exit_code, state.restart_count, manually_stopped=False)
    # A container that keeps crashing would renew its hold forever.
    is_crash_loop = next_delay_ms(state.restart_delay_ms, exited_at - state.started_at) > DELAY_MS_MIN
    if restarts and not is_crash_loop:
        return _hold(state, config, HoldReason.RESTARTING, since_ns=exited_at, now_ns=now_ns)
    return None


def _hold(
    state: ContainerState, config: DaemonConfig, reason: HoldReason, *, since_ns: int, now_ns: int
) -> ReportPortsHeld | None:
    if not state.ports or not config.can_hold_ports:
        return None
    try:
        labelled_s = labelled_hold_s(state.config.labels, config.hold_ports_timeout_s)
    except Rejected:  # An earlier version, or Docker, has created the container without checking the label.
        labelled_s = None
    default_s = config.hold_ports_timeout_s if config.hold_ports else 0
    duration_ns = int((default_s if labelled_s is None else labelled_s) * 1e9)
    since_ns = min(since_ns, now_ns)  # The clock may have been set back.
    if since_ns + duration_ns <= now_ns or not (ports := _fixed_tcp_ports(state)):
        return None
    return ReportPortsHeld(
        container_id=state.container_id,
        run=state.run,
        at=since_ns,
        until=since_ns + duration_ns,
        ports=ports,
        reason=reason,
        by_label=labelled_s is not None,
    )


def _fixed_tcp_ports(state: ContainerState) -> tuple[PublishedPort, ...]:
    """Return the published TCP ports whose numbers the user chose. A replacement would get other ephemeral ports."""
    requests = port_requests((), state.host.port_bindings or {})
    chosen: dict[int, set[range]] = {}
    for request in requests:
        if request.first_port and request.protocol == "tcp":
            chosen.setdefault(request.container_port, set()).add(range(request.first_port, request.last_port + 1))
    return tuple(
        port
        for port in state.ports
        if port.protocol == "tcp" and any(port.host_port in numbers for numbers in chosen.get(port.container_port, ()))
    )
