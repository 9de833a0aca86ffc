"""Netlink messages are pyroute2's: the engine has no encoder of its own."""

import ast

from tests.architecture.imports import ROOT

TRANSPORT = "engine/drivers/linux/network/netlink/transport.py"
HEADERS = ("IHHII", "HH")
"""The headers of a netlink message and of an attribute, in the format of `struct`."""


def test_one_module_opens_netlink_sockets_and_packs_nothing() -> None:
    sockets, packed = [], []
    for file in (ROOT / "engine").rglob("*.py"):
        source = file.read_text()
        if not any(word in source for word in ("AF_NETLINK", *HEADERS)):
            continue
        name, tree = str(file.relative_to(ROOT)), ast.parse(source)
        if any(isinstance(node, ast.Attribute) and node.attr == "AF_NETLINK" for node in ast.walk(tree)):
            sockets.append(name)
        texts = [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)]
        if any(isinstance(text, str) and text.lstrip("@=<") in HEADERS for text in texts):
            packed.append(name)
    assert sockets == [TRANSPORT]
    assert packed == []
    assert "import struct" not in (ROOT / TRANSPORT).read_text()
