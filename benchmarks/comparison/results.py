"""The raw results of one run, as they are stored."""

from pathlib import Path

import msgspec

ISHMAEL = "Ishmael"
GROWTH = "growth"


class Machine(msgspec.Struct):
    """Where the run took place. `load` is the load average before it began."""

    processor: str
    cores: int
    memory_gib: int
    system: str
    kernel: str
    cgroup_version: int
    filesystem: str
    load: float


class EngineResults(msgspec.Struct):
    """What one engine did.

    Attributes:
        versions: Those of its components.
        samples: The values of all rounds, by metric.
        growth: The same for each number of running containers.
        failures: Error messages, by the measure that they ended.
    """

    versions: dict[str, str] = {}
    samples: dict[str, list[float]] = {}
    growth: dict[int, dict[str, list[float]]] = {}
    failures: dict[str, str] = {}


class Results(msgspec.Struct):
    """One run. `rounds`, `containers` and `growth_seconds` are its options of those names.

    Attributes:
        clients: The versions of the docker CLI and of Compose.
        cli_start_ms: The CPU time of that CLI's own start; 0 if it was not measured.
    """

    date: str
    commit: str
    machine: Machine
    rounds: float
    containers: int
    growth_seconds: float
    engines: dict[str, EngineResults]
    clients: dict[str, str] = {}
    cli_start_ms: int = 0

    @staticmethod
    def read(path: Path) -> Results:
        return msgspec.json.decode(path.read_bytes(), type=Results)

    def write(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(self), indent=1) + b"\n")
