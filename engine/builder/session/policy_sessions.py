"""Policies that the client evaluates, such as buildx's `Dockerfile.rego`.

The engine shows each source to the client before it fetches it. The client decides, or first asks what the source
resolves to. Every failure denies the source. Source: moby/buildkit sourcepolicy/policysession, llbsolver/policy.go.
"""

from collections.abc import Awaitable, Callable

from engine.builder.build import Build
from engine.builder.results import Pin
from engine.builder.session.sessions import Session, Sessions, decode_response
from engine.formats.llb import source_policy
from engine.formats.llb.operations import Platform, Source
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import StreamClosedError
from engine.lib.rpc.messages import encode, timestamp, to_message, to_value
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.rpc.proto import llb_pb2

CHECK_POLICY = "/moby.buildkit.v1.sourcepolicy.policysession.PolicyVerifier/CheckPolicy"
CALLS_MAX = 10
"""The most calls for one source, with its conversions."""
_DENY_MESSAGES_MAX = 16
_DENY_MESSAGE_LENGTH_MAX = 512

Describe = Callable[[Source, pb.SourceMetaRequest], Awaitable[pb.SourceMetaResponse]]
"""Resolves a source for the client, without asking the policy."""


async def allowed_source(
    sessions: Sessions, build: Build, source: Source, platform: Platform | None, describe: Describe
) -> Source:
    """Apply the build's rules and its client's policy to a source, and return the source to use.

    Raises:
        Rejected: The source is denied, or the client has broken the protocol.
        DriverError: The client or the source cannot be reached.
    """
    source = source_policy.checked(source, build.settings.policy)
    if not build.settings.policy_session:
        return source
    session = await sessions.get(build.settings.policy_session)
    metadata = pb.SourceMetaResponse(source=to_message(source, llb_pb2.Source))
    for _ in range(CALLS_MAX):
        response = await _ask(session, metadata, platform)
        if response.HasField("request"):
            if to_value(response.request.source, Source) != source:
                raise Rejected(Reason.INVALID, f'policy requested a source other than "{source.identifier}"')
            metadata = await describe(source, response.request)
        elif not response.HasField("decision"):
            raise Rejected(Reason.INVALID, "no decision in policy response")
        elif response.decision.action == source_policy.ALLOW:
            return source
        elif response.decision.action == source_policy.CONVERT and response.decision.HasField("update"):
            source = source_policy.checked(to_value(response.decision.update, Source), build.settings.policy)
            metadata = pb.SourceMetaResponse(source=to_message(source, llb_pb2.Source))
        else:
            raise _denied(source, response.decision)
    raise Rejected(Reason.INVALID, "too many policy requests")


def check_meta_request(request: pb.SourceMetaRequest) -> None:
    """Raise Rejected(NOT_IMPLEMENTED) for a question about a source that the engine cannot answer."""
    unsupported = {
        "the attestations and signatures of images": request.image.attestation_chain,
        "checksums for the signatures of downloads": request.http.HasField("checksum_request"),
    }
    for subject, is_requested in unsupported.items():
        if is_requested:
            raise Rejected(Reason.NOT_IMPLEMENTED, f"{subject} are not supported")


def remote_meta(source: Source, pin: Pin, request: pb.SourceMetaRequest) -> pb.SourceMetaResponse:
    """Describe a repository or a download that was fetched."""
    response = pb.SourceMetaResponse(source=to_message(source, llb_pb2.Source))
    if (commit := pin.commit) is None:
        modified = timestamp(pin.changed_at)
        response.http.CopyFrom(pb.HttpMeta(checksum=pin.digest, filename=pin.filename, modified=modified))
        return response
    response.git.CopyFrom(pb.GitMeta(checksum=commit.id, ref=commit.reference))
    if commit.tag_id:
        response.git.MergeFrom(pb.GitMeta(checksum=commit.tag_id, commit_checksum=commit.id))
    if request.git.return_object:
        response.git.MergeFrom(pb.GitMeta(commit=commit.text.encode(), tag=commit.tag_text.encode()))
    return response


async def _ask(session: Session, metadata: pb.SourceMetaResponse, platform: Platform | None) -> pb.CheckPolicyResponse:
    request = pb.CheckPolicyRequest(
        platform=to_message(platform, llb_pb2.Platform) if platform else None, source=metadata
    )
    try:
        return decode_response(await session.caller.call(CHECK_POLICY, encode(request)), pb.CheckPolicyResponse)
    except grpc.Status as status:
        raise DriverError("policy", f"failed to evaluate the policy: {status.message}") from status
    except StreamClosedError as error:
        raise DriverError("policy", f"the client has disconnected: {error}", kind=ErrorKind.UNAVAILABLE) from error


def _denied(source: Source, decision: pb.PolicyDecision) -> Rejected:
    """buildx recognises the beginning of the message."""
    reasons = tuple(reason.message[:_DENY_MESSAGE_LENGTH_MAX] for reason in decision.deny_messages[:_DENY_MESSAGES_MAX])
    listing = "".join(f"\n - {reason}" for reason in reasons)
    message = f'source "{source.identifier}" not allowed by policy: action DENY{listing}'
    return source_policy.PolicyDeniedError(message, reasons)
