"""Sends and receives single packets."""

import socket

import trio
import trio.lowlevel

from tests.deadlines import PATIENCE
from tests.support.network.netns import World

ALL_PROTOCOLS = 3


async def exchange_udp(world: World, netns_fd: int, server: str, packet: bytes) -> bytes:
    opened = await world.inside(netns_fd, lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    opened.setblocking(False)
    with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(20 * PATIENCE):
        await client.connect((server, 53))
        await client.send(packet)
        return await client.recv(65535)
