"""The fixture `namespace` keeps the commands of a test away from the machine's network."""

import os
from functools import partial

import pytest
import trio

from tests.support.network.netns import own_network_namespace

pytestmark = pytest.mark.root
NAMESPACE = "/proc/thread-self/ns/net"


def namespace_of_a_command() -> str:
    done = trio.run(partial(trio.run_process, ["readlink", NAMESPACE], capture_stdout=True))
    return done.stdout.decode().strip()


def test_commands_run_in_the_namespace_of_the_test() -> None:
    home = namespace_of_a_command()
    with own_network_namespace():
        assert namespace_of_a_command() == os.readlink(NAMESPACE) != home
    assert namespace_of_a_command() == os.readlink(NAMESPACE) == home
