"""The client of an external CA (`--external-ca protocol=cfssl,url=...`).

The server shows a certificate of the root for which it signs, and the manager shows its own. The server's name is not
checked, and need not be: a request has no secret, and a reply counts only if the root has signed it.
Source: cloudflare/cfssl doc/api/endpoint_sign.txt, swarmkit ca/external.go.
"""

from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

import h11
import msgspec
import trio

from engine.aggregates.values.swarm.cluster import NodeID, Role, SwarmID
from engine.drivers.interfaces.peers import Credentials, PeerGone, PeerNetwork
from engine.lib.errors import DriverError
from engine.lib.gocompat import json_matching
from engine.planning.swarm.membership import ca_address, join_address
from engine.raft.peers import certificates
from engine.raft.peers.certificates import ROLE_NAMES, InvalidCertificateError, Root

ANSWER_S = 5.0
REPLY_BYTES_MAX = 1 << 20
IS_A_CA = {"id": "2.5.29.19", "critical": True, "value": "30030101ff"}
"""The extension basicConstraints with cA, in DER."""


class _ReplyItem(msgspec.Struct, frozen=True):
    certificate: str = ""
    message: str = ""


class _Reply(msgspec.Struct, frozen=True):
    result: _ReplyItem | None = None
    errors: Sequence[_ReplyItem] | None = None


class ExternalSigner:
    """Has certificates signed by a CFSSL server. Its methods raise DriverError.

    Args:
        urls: The servers, which are tried in order.
        root: The certificate for which they sign, PEM.
        credentials: This manager's own credentials.
    """

    def __init__(self, network: PeerNetwork, urls: Sequence[str], root: str, credentials: Credentials) -> None:
        self._network = network
        self._urls = urls
        self._root = root
        self._credentials = credentials._replace(roots=(root,))

    async def sign(self, request: bytes, node_id: NodeID, peer: int, cluster_id: SwarmID) -> bytes:
        """Return a node's certificate (PEM). The server decides its lifetime. Also raises InvalidCertificateError."""
        certificates.check_request(request)
        role = Role.MANAGER if peer else Role.WORKER
        subject = {"CN": node_id, "names": [{"OU": ROLE_NAMES[role], "O": cluster_id}], "SerialNumber": str(peer)}
        certificate = await self._request_signature(request, {"subject": subject, "hosts": [ROLE_NAMES[role], node_id]})
        signed = certificates.identity_of(certificate)
        if (signed.node_id, signed.role, signed.cluster_id, signed.peer) != (node_id, role, cluster_id, peer):
            raise InvalidCertificateError("the external CA has changed the subject's CN, OU, O or serial number")
        return certificate

    async def cross_sign(self, new: Root) -> str:
        """Return the next root as an intermediate certificate (PEM)."""
        request = certificates.request_of(new.key, like=new.trust.certificate)
        return (await self._request_signature(request, {"extensions": [IS_A_CA]})).decode()

    async def _request_signature(self, request: bytes, fields: Mapping[str, object]) -> bytes:
        body = msgspec.json.encode({"certificate_request": request.decode(), **fields})
        failures = []
        for url in self._urls:
            failure = "it does not answer"
            try:
                with trio.move_on_after(ANSWER_S):
                    reply = json_matching.decode(await self._post(url, body), _Reply)
                    if reply.result is not None:
                        return certificates.checked_reply(reply.result.certificate, request, self._root)
                    failure = f"it refuses: {reply.errors[0].message[:200] if reply.errors else 'without a reason'}"
            except (
                PeerGone,
                trio.BrokenResourceError,
                h11.ProtocolError,
                msgspec.MsgspecError,
                ValueError,
                RecursionError,
            ) as error:
                failure = str(error)[:300]
            # Nodes that join read this, and the rest of the URL may have a password or a token.
            failures.append(f"{join_address(*ca_address(url)[:2])}: {failure}")
        raise DriverError("sign a certificate", f"no external CA has signed the certificate ({'; '.join(failures)})")

    async def _post(self, url: str, body: bytes) -> bytes:
        host, port, target = ca_address(url)
        headers = {"Host": urlsplit(url).netloc, "Content-Type": "application/json", "Content-Length": str(len(body))}
        http = h11.Connection(h11.CLIENT)
        reply = bytearray()
        received = 0
        head = http.send(h11.Request(method="POST", target=target, headers=list(headers.items())))
        async with (await self._network.connect(host, port, self._credentials)).stream as stream:
            await stream.send_all(head + body)
            while not isinstance(event := http.next_event(), h11.EndOfMessage):
                if isinstance(event, h11.Data):
                    reply += event.data
                elif event is h11.NEED_DATA:
                    data = bytes(await stream.receive_some())
                    http.receive_data(data)
                    received += len(data)
                    if received > REPLY_BYTES_MAX:
                        raise PeerGone("its reply is too long")
        return bytes(reply)
