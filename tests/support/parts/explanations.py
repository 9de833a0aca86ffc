"""Explains the failures in a log."""

from replay.explain.failures.host import failures
from tests.support.models.incidents import NETWORKS, Incident, MemoryLog

NAMES = {network_id: name for name, network_id in NETWORKS.items()}


def told(incident: Incident, first: int = 1) -> list[str]:
    log = MemoryLog(incident.memory.log)
    return [failure.text for failure in failures(log, incident.memory.log[first - 1 :], lambda key: NAMES[key])]
