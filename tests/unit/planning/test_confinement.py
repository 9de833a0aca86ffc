"""The labels that confine the tasks of a service."""

import pytest

from engine.aggregates.swarm.task import TaskState
from engine.lib.errors import Rejected
from engine.planning.swarm.assignment.containers import container_request
from engine.planning.swarm.references import resolved_spec
from tests.support.models.cluster_model import ModelSwarm, spec_of

BOTH = {"ishmael.egress": "none", "ishmael.userns": "auto"}
PRIVATE_SECRET = {"SecretID": "s", "SecretName": "key", "File": {"Name": "key", "Mode": 0o400}}


def confined(labels: dict[str, str] = BOTH, **fields: object) -> dict[str, object]:
    return {"ContainerSpec": {"Image": "a", "Labels": labels, **fields}}


def test_the_labels_become_security_options() -> None:
    request = container_request(TaskState(id="t"), spec_of(**confined()), {}, {})
    assert request.host.security_opt == ("egress=none", "userns=auto")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({**confined(), "Networks": [{"Target": "net"}]}, "network net has the driver overlay"),
        ({**confined(), "Networks": [{"Target": "host"}]}, "with network mode host"),
        ({**confined(), "EndpointSpec": {"Ports": [{"TargetPort": 80}]}}, "only in host mode"),
        (confined(CapabilityAdd=["CAP_SYS_ADMIN"]), "with the capability CAP_SYS_ADMIN"),
        (confined(Secrets=[PRIVATE_SECRET]), "secret key needs a mode that lets others read it"),
        (confined({"ishmael.egress": "example.com"}), "invalid --security-opt egress"),
        (confined({"ishmael.egress": ""}), "invalid --security-opt egress"),
        (confined({"ishmael.userns": "host"}), "can only be auto"),
        ({"Labels": BOTH}, "must be a label of the containers"),
    ],
)
def test_a_protection_that_cannot_be_given_refuses_the_service(fields: dict, message: str) -> None:
    model = ModelSwarm()
    model.add_network("net", "10.1.0.0/24")
    resolved_spec(model.views, spec_of(**confined()))
    with pytest.raises(Rejected, match=message):
        resolved_spec(model.views, spec_of(**fields))
