"""What the tests on a host with systemd share."""

from pathlib import Path

import pytest

from tests.sampling import only_in_trial
from tests.support.engine import ROOT
from tests.support.guides import DOCS, missing_line, read_steps
from tests.support.servers.systemd_host import SystemdHost

MARKS = [pytest.mark.root, only_in_trial("host")]
ENGINE = "docker version --format '{{.Server.Platform.Name}}'"


def package(version: int | str) -> Path:
    """Return one of the packages that the trial has built: 1, 2, or that with the real version."""
    return next(ROOT.glob(f"dist/host/ishmael_{version}_*.deb"))


def follow(host: SystemdHost, page: str, *sections: str, user: str = "root") -> None:
    """Run sections of a guide, with their blocks that are marked as not run. The host has its packages already."""
    steps = [step for step in read_steps(DOCS / page) if step.section in sections]
    assert {step.section for step in steps} == set(sections)
    for step in steps:
        if step.file:
            host.out(f"cat >{step.file} <<'FILE'\n{step.text}FILE", user)
        elif "apt install" not in step.text:
            assert not missing_line(step.expected, host.out(step.text, user))


def recorder(name: str, signal: str, stop_s: int = 1) -> str:
    """Return a container's script that adds its start, its end and any SIGTERM to the file /record/events."""
    return (
        f"trap 'echo {name} got TERM >>/record/events; exit 1' TERM; "
        f"trap 'sleep {stop_s}; echo {name} ends >>/record/events; exit 0' {signal}; "
        f"echo {name} starts >>/record/events; touch /dev/shm/ready; while :; do sleep 0.2; done"
    )


def take_events(host: SystemdHost, count: int, folder: str = "/srv/record") -> list[str]:
    """Wait for a number of lines from `recorder`, and return and forget all that there are."""
    host.wait_until(f"[ $(wc -l <{folder}/events) -ge {count} ]")
    return host.out(f"cat {folder}/events; truncate -s 0 {folder}/events").splitlines()
