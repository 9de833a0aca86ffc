"""Which CDI devices a step gets for its `--device` flags and its client's `--allow` flags."""

import pytest

from engine.builder.solver.devices import allowed_devices
from engine.builder.solver.entitlements import entitlements_of
from engine.config.builder import BuilderConfig, read
from engine.formats.llb.operations import Device
from engine.lib.errors import Rejected

HOST: dict[str, dict[str, object]] = {
    "a.com/gpu=1": {},
    "a.com/gpu=0": {},
    "b.com/fpga=x": {"org.mobyproject.buildkit.device.class": "fast"},
}


def names(requested: str, *allowed: str) -> list[str]:
    granted = entitlements_of(allowed, BuilderConfig())
    return [device.name for device in allowed_devices([Device(name=requested)], granted, HOST, pytest.fail)]


def test_a_name_may_be_a_kind_a_wildcard_a_class_or_an_alias() -> None:
    assert names("a.com/gpu", "device") == ["a.com/gpu=0"]
    assert names("a.com/gpu=*", "device=a.com/gpu=*") == ["a.com/gpu=0", "a.com/gpu=1"]
    assert names("fast", "device=b.com/fpga=x") == ["b.com/fpga=x"]
    assert names("mine", "device=a.com/gpu=1,alias=mine") == ["a.com/gpu=1"]


@pytest.mark.parametrize(
    ("requested", "allowed"), [("a.com/gpu=*", "device=a.com/gpu"), ("fast", "device=a.com/gpu=*")]
)
def test_each_matching_device_must_be_allowed(requested: str, allowed: str) -> None:
    with pytest.raises(Rejected, match="requested by the build but not allowed"):
        names(requested, allowed)


def test_the_administrator_can_forbid_the_entitlement_and_a_malformed_one_is_refused() -> None:
    with pytest.raises(Rejected, match="granting entitlement device is not allowed"):
        entitlements_of(["device=a.com/gpu=0"], read({"entitlements": {"device": False}}))
    for malformed in ("device=a,colour=red", "device=,alias=a", 'device="a'):
        with pytest.raises(Rejected, match="invalid device config"):
            entitlements_of([malformed], BuilderConfig())
