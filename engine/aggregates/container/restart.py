"""Restart policies: whether an exit is followed by a start, and after which delay.

Source: moby daemon/internal/restartmanager. The delay starts at 100 ms, doubles up to one minute, and is reset when the
process ran for at least ten seconds.
"""

from engine.aggregates.values.container.config import RestartPolicy

DELAY_MS_MIN = 100
DELAY_MS_MAX = 60_000
RETRY_STEP_MS = 1000
RETRY_DELAY_MS_MAX = 600_000
STEADY_RUN_NS = 10_000_000_000
UNHEALTHY_DELAY_NS_MIN = 10_000_000_000
UNHEALTHY_DELAY_NS_MAX = 300_000_000_000
STEADY_HEALTH_NS = 600_000_000_000
"""A container that becomes unhealthy after a healthy run of this length is restarted without a delay."""


def has_policy(policy: RestartPolicy) -> bool:
    return policy.name not in ("", "no")


def wants_restart(policy: RestartPolicy, exit_code: int, restart_count: int, manually_stopped: bool) -> bool:
    """Whether the policy starts the container again after this exit."""
    if manually_stopped:
        return False
    match policy.name:
        case "always" | "unless-stopped":
            return True
        case "on-failure":
            limit = policy.maximum_retry_count
            return exit_code != 0 and (limit == 0 or restart_count < limit)
        case _:
            return False


def wait_ns(due_at: int, delay_ms: int, now_ns: int) -> int:
    """Return the time (ns) that is left until a scheduled restart at `due_at`.

    The result never exceeds `delay_ms`, the whole restart delay, even if the host's clock was set back.
    """
    return max(0, min(due_at - now_ns, delay_ms * 1_000_000))


def next_delay_ms(previous_delay_ms: int, ran_for_ns: int) -> int:
    """Return how long a restart policy waits before it starts an exited container again, in ms.

    The delay begins at 100 ms and doubles with each restart, up to a minute. A run of ten seconds resets it.
    """
    if previous_delay_ms == 0 or ran_for_ns >= STEADY_RUN_NS:
        return DELAY_MS_MIN
    return min(previous_delay_ms * 2, DELAY_MS_MAX)


def retry_delay_ms(previous_delay_ms: int) -> int:
    """Return how long a restart policy waits before it retries a start that has failed, in ms.

    The delay doubles up to a minute, as it does for a container that crashes. It then grows by a second for each
    attempt, up to ten minutes. The reason is that attempts are unlimited, and each adds events to the log.
    """
    if previous_delay_ms < DELAY_MS_MAX:
        return next_delay_ms(previous_delay_ms, ran_for_ns=0)
    return min(previous_delay_ms + RETRY_STEP_MS, RETRY_DELAY_MS_MAX)


def unhealthy_delay_ns(earlier_restarts: int) -> int:
    """Return how long the engine waits before it restarts an unhealthy container, in ns.

    The first restart is immediate. The second one in a row waits 10 s, and the delay then doubles up to 5 minutes.
    """
    if earlier_restarts == 0:
        return 0
    return min(UNHEALTHY_DELAY_NS_MIN << min(earlier_restarts - 1, 16), UNHEALTHY_DELAY_NS_MAX)
