"""The simulated drivers implement the ports completely, so a change of a port fails here and not in a simulation."""

import inspect
from annotationlib import Format
from random import Random
from typing import Any, get_type_hints

import pytest
import trio

from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.interfaces.network_plugins import NetworkPlugins
from engine.drivers.interfaces.nri import NriPlugins
from engine.drivers.interfaces.swarm import SwarmDrivers
from tests.simulation.drivers.all_drivers import simulated_drivers
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Machine

NOT_ASKED_FOR = {
    "archives": "no simulated client loads or saves images",
    "files": "no simulated client copies files",
    "logs": "no simulated client reads logs",
    "process_table": "no simulated client asks for processes",
    "blobs": "images come from nowhere: only reading and discarding",
    "layers": "images have no layers: only looking and discarding",
    "rootfs": "nobody commits a container",
    "meter": "nobody watches statistics",
    "plugin_files": "no simulated client installs plugins",
    "registry": "nobody reaches it",
    "repositories": "no simulated client builds from git",
    "signatures": "no simulated engine has an image policy",
}


def parameters(function: Any) -> list[str]:
    return list(inspect.signature(function, annotation_format=Format.STRING).parameters)


@pytest.mark.parametrize("name", sorted({*Drivers.__struct_fields__} - {"begin", "let_go", *NOT_ASKED_FOR}))
async def test_a_simulated_driver_has_all_methods_of_its_interface(name: str) -> None:
    async with trio.open_nursery() as nursery:
        machine = Machine(Random(1), nursery, lambda: 1)
        driver: Any = getattr(simulated_drivers(machine, Gate(), Faults(Random(1))), name)
    late = {interface.__name__: interface for interface in (SwarmDrivers, NetworkPlugins, NriPlugins)}
    port = get_type_hints(Drivers, localns=late, format=Format.FORWARDREF)[name]
    for verb, definition in inspect.getmembers(port, inspect.isfunction):
        if verb.startswith("_"):
            continue
        implementation = getattr(type(driver), verb)
        assert parameters(implementation) == parameters(definition), verb
