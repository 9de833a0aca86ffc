"""An engine on a host with made-up devices. Besides the native runtime it has runc, under the name `oci`."""

from collections.abc import Iterator

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.servers.device_host import CDI_FOLDER, PROGRAMS, DeviceHost, device_host


@pytest.fixture(scope="module")
def module_host() -> Iterator[DeviceHost]:
    with pytest.MonkeyPatch.context() as environment, device_host() as host:
        environment.setenv("PATH", PROGRAMS, prepend=":")
        yield host


@pytest.fixture(scope="module")
def module_engine(module_host: DeviceHost) -> Iterator[Engine]:
    runtimes = ("--add-runtime=oci=runc", "--add-runtime=nvidia=nvidia-container-runtime")
    with running_engine(f"--cdi-spec-dir={CDI_FOLDER}", *runtimes, enter_host=module_host.enter) as engine:
        yield engine


@pytest.fixture
def host(module_host: DeviceHost) -> DeviceHost:
    module_host.reset()
    return module_host
