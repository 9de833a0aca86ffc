"""Picks from the engine's full set of drivers the subset that each feature needs, such as images or builds."""

from engine.builder.drivers import BuildDrivers, StepDrivers
from engine.drivers.interfaces.drivers import Drivers
from engine.reactors.container.networking.sandbox import SandboxDrivers
from engine.reactors.image.drivers import ImageDrivers
from engine.reactors.plugin.drivers import PluginDrivers
from engine.swarm.drivers import NodeDrivers


def image_drivers(drivers: Drivers) -> ImageDrivers:
    return ImageDrivers(
        blobs=drivers.blobs,
        layers=drivers.layers,
        archives=drivers.archives,
        rootfs=drivers.rootfs,
        registry=drivers.registry,
        signatures=drivers.signatures,
        dockerfiles=drivers.dockerfiles,
    )


def plugin_drivers(drivers: Drivers) -> PluginDrivers:
    return PluginDrivers(
        registry=drivers.registry,
        files=drivers.plugin_files,
        runtime=drivers.runtime,
        devices=drivers.devices,
        plugins=drivers.plugins,
    )


def build_drivers(drivers: Drivers) -> BuildDrivers:
    return BuildDrivers(
        trees=drivers.build_trees,
        blobs=drivers.blobs,
        layers=drivers.layers,
        archives=drivers.archives,
        registry=drivers.registry,
        repositories=drivers.repositories,
        egress=drivers.egress,
        host=drivers.host,
        dockerfiles=drivers.dockerfiles,
    )


def step_drivers(drivers: Drivers) -> StepDrivers:
    return StepDrivers(
        runtime=drivers.runtime,
        streams=drivers.streams,
        folders=drivers.folders,
        sandboxes=drivers.sandboxes,
        resolver=drivers.resolver,
        egress=drivers.egress,
    )


def node_drivers(drivers: Drivers) -> NodeDrivers:
    return NodeDrivers(
        peers=drivers.peers,
        networks=drivers.networks,
        sandboxes=drivers.sandboxes,
        plugins=drivers.plugins,
        network_plugins=drivers.network_plugins,
        folders=drivers.folders,
        logs=drivers.logs,
        swarm=drivers.swarm,
    )


def sandbox_drivers(drivers: Drivers) -> SandboxDrivers:
    return SandboxDrivers(
        networks=drivers.networks,
        sandboxes=drivers.sandboxes,
        resolver=drivers.resolver,
        egress=drivers.egress,
        folders=drivers.folders,
        process_table=drivers.process_table,
        swarm=drivers.swarm,
    )
