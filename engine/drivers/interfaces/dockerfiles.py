"""The interface that evaluates Dockerfiles. A few lines of one can ask for any amount of memory and CPU time."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from engine.aggregates.values.container.config import ContainerConfig

if TYPE_CHECKING:  # An engine that never builds does not load the graph's modules.
    from engine.formats.dockerfile.interface import Answerer, ExternalFrontend, Outcome, Request


class Dockerfiles(Protocol):
    """Runs the Dockerfile frontend within limits on memory and CPU time. Cancelling a call ends its work."""

    async def convert(self, request: Request, answer: Answerer) -> Outcome | ExternalFrontend:
        """Convert a Dockerfile to graphs and configurations.

        Args:
            request: The options of the build.
            answer: Answers the frontend's questions. If it raises Rejected, the frontend gets that error.

        Raises:
            Rejected: The Dockerfile or an option is invalid, the frontend hit a limit, or an answer has failed.
            DriverError: The frontend could not be started, crashed, or gave too large a result.
        """
        ...

    async def apply_changes(self, config: ContainerConfig, changes: Sequence[str]) -> ContainerConfig:
        """Return a configuration after the instructions of `docker commit --change`.

        Raises:
            Rejected: An instruction is malformed or too costly, or would change more than the configuration.
            DriverError: The frontend could not be started, crashed, or gave too large a result.
        """
        ...
