"""The SELinux labels that a container gets for its options."""

import pytest

from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.selinux import SecurityLabels, labels_of, unused_level
from engine.lib.errors import Rejected

USUAL = SecurityLabels(process="u:r:t:s0", mount="u:o:f:s0")


@pytest.mark.parametrize(
    ("host", "process", "mount"),
    [
        (HostConfig(), "u:r:t:s0:c1,c2", "u:o:f:s0:c1,c2"),
        (HostConfig(privileged=True), "", "u:o:f:s0:c1,c2"),
        (HostConfig(pid_mode="host"), "", "u:o:f:s0:c1,c2"),
        (HostConfig(security_opt=("label:disable",)), "", "u:o:f:s0:c1,c2"),
        (HostConfig(security_opt=("label=type:x", "label=level:s0:c7")), "u:r:x:s0:c7", "u:o:f:s0:c7"),
        (HostConfig(security_opt=("label=user:v", "label=filetype:g")), "v:r:t:s0:c1,c2", "v:o:g:s0:c1,c2"),
    ],
)
def test_options_change_the_labels(host: HostConfig, process: str, mount: str) -> None:
    """The policy's labels, with a level of the container's own."""
    assert labels_of(host, USUAL, "s0:c1,c2", ()) == SecurityLabels(process=process, mount=mount)


@pytest.mark.parametrize("option", ["type", "colour:red", "type:a:b", 'level:s0",upperdir=/etc', "level:s0\n"])
def test_a_bad_option_is_refused(option: str) -> None:
    with pytest.raises(Rejected, match="bad label option"):
        labels_of(HostConfig(security_opt=(f"label={option}",)), USUAL, "s0", ())


def test_only_containers_that_share_processes_share_a_level() -> None:
    assert unused_level("0" * 64, {"s0:c0,c1"}) == "s0:c0,c2"
    assert labels_of(HostConfig(), USUAL, "s0:c1,c2", [USUAL]) == USUAL
    with pytest.raises(Rejected, match="aren't the same"):
        labels_of(HostConfig(), USUAL, "s0:c1,c2", [USUAL, None])
