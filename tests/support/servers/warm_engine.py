"""What the fork server of engines imports. It does once what each engine would repeat with the same result.

Engines of tests with the mark `real_processes` do all of this themselves, and are not watched by `loop_io`.
"""

import importlib

import msgspec

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.eventlog.fingerprint import fingerprint_of
from tests.support.servers import loop_io

MODULES = (
    "engine.cli.main",
    "engine.daemon.bootstrap",
    # An engine imports these at their first use.
    "engine.api.restricted.guard",
    "engine.builder.facade",
    "engine.drivers.linux.dockerfiles.driver",
    "engine.drivers.linux.network.overlay.overlays",
    "engine.drivers.linux.volume.csi",
    "engine.swarm.node.membership",
)

for module in MODULES:
    importlib.import_module(module)

for decider in EVERY_DECIDER:
    fingerprint_of(decider)
    for struct in (type(decider.initial("key")), *decider.events):
        msgspec.msgpack.Decoder(struct)  # msgspec evaluates the annotations of a class once.

loop_io.install()
