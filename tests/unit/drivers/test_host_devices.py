"""The look-up of the host's devices."""

from __future__ import annotations

from pathlib import Path

import pytest

from engine.drivers.linux.host.devices import LinuxHostDevices
from engine.lib.errors import DriverError
from engine.planning.container.start_failures import is_transient


async def test_a_start_is_tried_again_while_a_folder_has_no_devices_yet(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match="not a device node") as failure:
        await LinuxHostDevices().find(str(tmp_path), "/dev/dri", "rwm")
    assert is_transient(failure.value)
