"""Chooses the driver for `--gpus` and for `--device vendor.com/class=name`, and returns its edits of the spec. Pure.

A GPU comes from its vendor's CDI specification. Without one, the vendor's program provides it, which is told the GPUs
in environment variables.

Source: moby daemon/devices.go, devices_nvidia_linux.go, devices_amd_linux.go, cdi.go.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from engine.aggregates.values.container.config import DeviceRequest
from engine.formats.oci import cdi
from engine.lib.errors import Reason, Rejected, ResourceUnavailableError

NVIDIA_HOOK = "nvidia-container-runtime-hook"
AMD_RUNTIME = "amd-container-runtime"
PROGRAMS = (NVIDIA_HOOK, AMD_RUNTIME)
NVIDIA_CAPABILITIES = frozenset({"compat32", "compute", "display", "graphics", "utility", "video"})
"""The parts of NVIDIA's driver that a container can ask for."""
COUNT_MAX = 256
"""More GPUs than any host has. A greater count fails like this one, without costing memory."""

Devices = Mapping[str, Sequence[cdi.Edits]]


class _Driver(msgspec.Struct, frozen=True):
    """A driver of GPUs.

    Attributes:
        kind: The kind of its CDI devices, or "".
        program: The program that it uses for GPUs that CDI does not know, or "".
        capabilities: The capabilities for which it is chosen if a request names no driver.
    """

    kind: str = ""
    program: str = ""
    capabilities: frozenset[str] = frozenset()


_DRIVERS = {
    "nvidia": _Driver("nvidia.com/gpu", NVIDIA_HOOK, NVIDIA_CAPABILITIES | {"gpu", "nvidia"}),
    "nvidia.cdi": _Driver(kind="nvidia.com/gpu"),
    "nvidia.runtime-hook": _Driver(program=NVIDIA_HOOK),
    "amd": _Driver("amd.com/gpu", AMD_RUNTIME, frozenset({"gpu", "amd"})),
}


def resolve(requests: Iterable[DeviceRequest], devices: Devices, programs: Mapping[str, str]) -> cdi.Edits:
    """Return the edits that provide the requested devices.

    Args:
        requests: `HostConfig.DeviceRequests`.
        devices: The result of `cdi.by_name`.
        programs: The paths of those of PROGRAMS that are installed, by name.

    Raises:
        Rejected: INVALID if a request is malformed.
        ResourceUnavailableError: No driver has such a device, which may change while the host boots.
    """
    return cdi.merge(edits for request in requests for edits in _edits(request, devices, programs))


def _edits(request: DeviceRequest, devices: Devices, programs: Mapping[str, str]) -> Sequence[cdi.Edits]:
    if request.driver == "cdi":
        if request.count or request.options:
            raise Rejected(
                Reason.INVALID, f"unexpected {'count' if request.count else 'options'} in CDI device request"
            )
        return _from_cdi(request.device_ids or (), devices)
    for driver, capabilities in _matching_drivers(request):
        has_specification = any(name.startswith(f"{driver.kind}=") for name in devices)
        if not has_specification and driver.program not in programs:
            continue
        ids = _device_ids(request)
        names = [device_id if "=" in device_id else f"{driver.kind}={device_id}" for device_id in ids]
        if driver.program in programs and not all(name in devices for name in names):
            return [_from_program(driver.program, programs[driver.program], ids, capabilities)]
        return _from_cdi(names, devices)
    raise ResourceUnavailableError(Reason.INVALID, _no_driver(request))


def _matching_drivers(request: DeviceRequest) -> Iterator[tuple[_Driver, tuple[str, ...]]]:
    """Yield the drivers that could serve a request, each with the first list of capabilities that it has."""
    for name, driver in _DRIVERS.items():
        offered = (group for group in request.capabilities or () if driver.capabilities.issuperset(group))
        capabilities = next(offered, ())
        if request.driver == name or (capabilities and not request.driver):
            yield driver, capabilities


def _device_ids(request: DeviceRequest) -> Sequence[str]:
    if request.count and request.device_ids:
        raise Rejected(Reason.INVALID, "cannot set both Count and DeviceIDs on device request")
    if request.count < 0:
        return ["all"]
    return request.device_ids or [str(number) for number in range(min(request.count, COUNT_MAX))]


def _from_cdi(names: Sequence[str], devices: Devices) -> list[cdi.Edits]:
    if missing := [name for name in names if name not in devices]:
        message = f"CDI device injection failed: unresolvable CDI devices {', '.join(missing)}"
        raise ResourceUnavailableError(Reason.INVALID, message)
    return [edits for name in names for edits in devices[name]]


def _from_program(name: str, path: str, ids: Sequence[str], capabilities: Iterable[str]) -> cdi.Edits:
    if name == AMD_RUNTIME:  # It is an OCI runtime, which the user chooses.
        return cdi.Edits(env=(f"AMD_VISIBLE_DEVICES={','.join(ids)}",))
    env = [f"NVIDIA_VISIBLE_DEVICES={','.join(ids)}"]
    if parts := [capability for capability in capabilities if capability in NVIDIA_CAPABILITIES]:
        env.append(f"NVIDIA_DRIVER_CAPABILITIES={','.join(parts)}")
    return cdi.Edits(env=tuple(env), hooks=(cdi.Hook(hook_name="prestart", path=path, args=(name, "prestart")),))


def _no_driver(request: DeviceRequest) -> str:
    """Return Docker's message, and what the first driver that could serve the request is missing."""
    capabilities = " ".join(f"[{' '.join(group)}]" for group in request.capabilities or ())
    message = f'could not select device driver "{request.driver}" with capabilities: [{capabilities}]'
    for driver, _ in _matching_drivers(request):
        missing = (driver.kind and f"CDI specification for {driver.kind}", driver.program)
        return f"{message}: the host has no {' and no '.join(filter(None, missing))}"
    return message
