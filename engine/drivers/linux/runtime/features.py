"""The features of the native runtime, as an OCI runtime prints them. Source: runtime-spec features.md."""

import msgspec

from engine.drivers.linux.runtime.mount_options import FLAGS, PROPAGATION, RECURSIVE_ATTRIBUTES
from engine.drivers.linux.runtime.plan import NAMESPACES


def native_features() -> str:
    """Return the JSON document. A missing key means "unknown" to its readers."""
    document = {
        "ociVersionMin": "1.0.0",
        "ociVersionMax": "1.2.0",
        "mountOptions": sorted({*FLAGS, *PROPAGATION, *RECURSIVE_ATTRIBUTES, "bind", "rbind"}),
        "linux": {
            "namespaces": sorted(NAMESPACES),
            "cgroup": {"v1": True, "v2": True, "systemd": True, "systemdUser": True},
            "seccomp": {"enabled": True},
            "apparmor": {"enabled": True},
            "selinux": {"enabled": True},
        },
    }
    return msgspec.json.encode(document).decode()
