"""The paths of dockerd's data root through which monitoring tools look for a container.

cAdvisor ignores a container unless it can read `image/DRIVER/layerdb/mounts/ID/mount-id`, and then looks for the
read-write layer in `DRIVER/<that text>/diff`. Both lead into `rootfs/ID`, so they disappear with the container. The
engine itself reads none of this.
"""

import contextlib
import os

from engine.aggregates.values.ids import ContainerID
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout


def add_mount_id(layout: DataRootLayout, driver: str, container_id: ContainerID) -> None:
    """Idempotent. Errors are ignored, so that a full disk does not fail a start for this."""
    directory = layout.container(container_id)
    layerdb = f"{layout.data_root}/image/{driver}/layerdb"
    with contextlib.suppress(OSError):
        if not os.path.islink(f"{layerdb}/mounts"):
            os.makedirs(layerdb, DIRECTORY_MODE, exist_ok=True)
            os.symlink(os.path.relpath(layout.rootfs, layerdb), f"{layerdb}/mounts")
        if not os.path.islink(f"{directory}/diff"):
            with open(f"{directory}/mount-id", "w") as file:
                file.write(f"../rootfs/{container_id}")
            os.symlink("upper", f"{directory}/diff")
