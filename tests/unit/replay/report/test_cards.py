"""The state on a container's card agrees with its explanation."""

from replay.report.cards import CardBuilder
from tests.support.models.incidents import Incident, MemoryLog


def shown(incident: Incident) -> tuple[str, str]:
    builder = CardBuilder("")
    log = MemoryLog(incident.memory.log)
    builder.update(log, [incident.memory.state("container", incident.ids["web"])], log.head)
    (card,) = builder.cards
    return card.status, card.detail


def test_a_card_says_out_of_memory_only_if_that_ended_the_container() -> None:
    incident = Incident()
    incident.run(memory=64 << 20)
    incident.short_of_memory()
    incident.wait(600)
    incident.exit(3, oom=True)
    assert shown(incident) == ("failed", "exit code 3")
    incident.start()
    incident.short_of_memory()
    incident.exit(137, signal=9, oom=True)
    assert shown(incident) == ("failed", "out of memory")


def test_a_card_says_completed_only_if_the_container_ended_by_itself() -> None:
    incident = Incident()
    incident.run()
    incident.stop("reactor:shutdown", shutdown=True)
    incident.exit(0)
    assert shown(incident) == ("stopped", "")
    incident.start()
    incident.exit(0)
    assert shown(incident) == ("completed", "")
