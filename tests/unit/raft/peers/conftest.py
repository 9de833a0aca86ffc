import pytest

from engine.raft.peers import secure, server
from tests.deadlines import DEADLINE_S


@pytest.fixture(autouse=True)
def patient_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a handshake from timing out on a busy machine. A test of a time limit sets its own."""
    monkeypatch.setattr(secure, "CONNECT_S", DEADLINE_S)
    monkeypatch.setattr(server, "GREETING_S", DEADLINE_S)
