"""The look-up of the host's devices."""

from pathlib import Path

import pytest

from engine.aggregates.values.container.config import DeviceRequest
from engine.drivers.linux.host.devices import LinuxHostDevices
from engine.formats.oci import device_requests
from engine.lib.errors import DriverError, Rejected
from engine.planning.container.start_failures import is_transient


async def test_a_start_is_tried_again_while_a_folder_has_no_devices_yet(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match="not a device node") as failure:
        await LinuxHostDevices().find(str(tmp_path), "/dev/dri", "rwm")
    assert is_transient(failure.value)


def test_a_start_is_tried_again_while_the_gpus_have_no_specification_yet() -> None:
    with pytest.raises(Rejected, match="could not select device driver") as failure:
        device_requests.resolve([DeviceRequest(count=-1, capabilities=(("gpu",),))], {}, {})
    assert is_transient(failure.value)
