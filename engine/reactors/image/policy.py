"""Enforces the image policy, which says which images are allowed and who must have signed them.

If the policy requires a signature, a pull verifies it and records it with the image. When a container is created or a
build uses the image, the recorded signatures are checked against the current policy. Only a pull adds new signatures,
so `docker tag` or `docker load` cannot make an image look signed. See docs/guides/signed-images.md.
"""

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, suppress

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState
from engine.aggregates.plugin import PluginState
from engine.aggregates.system.refusal import PULL_IMAGE, Refusal, ReportRefusal
from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.image.signature import Signature
from engine.config.image_policy import ImagePolicy, Rule, Signed
from engine.drivers.interfaces.registry import Credentials, Registry
from engine.drivers.interfaces.signatures import SignatureVerifier, Statement
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.printable import printable
from engine.reactors.image.signatures import SignatureSource

VERIFICATION_S = 60.0
_REASONS_MAX = 3
_ID_PREFIX = regexp.compile(r"(?:sha256:)?[0-9a-f]+")
_UNAMBIGUOUS_ID = regexp.compile(r"sha256:[0-9a-f]+|[0-9a-f]{12,}")
"""`cafe` may be meant as a name, and an image whose id begins with it is easy to make."""


class PolicyError(Rejected):
    """The image policy forbids a pull or a use."""

    def __init__(self, reason: str) -> None:
        super().__init__(Reason.FORBIDDEN, f"image policy: {printable(reason)}")


class PolicyEnforcer:
    """Checks pulls and uses of images and plugins. Without a policy, everything passes.

    Methods raise PolicyError, also if they cannot find out whether an image is allowed.

    Attributes:
        policy: The policy in force; a reload replaces it.
    """

    def __init__(
        self, store: StateStore, registry: Registry, signatures: SignatureVerifier, policy: ImagePolicy | None
    ) -> None:
        self._store = store
        self._registry = registry
        self._signatures = signatures
        self.policy = policy

    # -- pulls ---------------------------------------------------------------------------------------------------------

    async def check_pull(self, reference: Reference, cause: Cause) -> None:
        """Raise PolicyError if the image policy rejects all images of this repository. No registry is contacted."""
        if self.policy is not None and (rule := self.policy.rule_for(reference)).requirement == "reject":
            raise await self._recorded(_rejection(rule), reference, cause)

    async def verify(
        self, reference: Reference, digests: Iterable[Digest], credentials: Credentials | None, cause: Cause
    ) -> Signature | None:
        """Return the signature that allows a pull, or None if it needs none.

        Args:
            reference: What is pulled.
            digests: The digests of the index and the manifest, computed from the bytes that the pull goes on to use.
            credentials: The credentials for the registry.
            cause: The cause of the event that records a refusal.
        """
        await self.check_pull(reference, cause)
        policy = self.policy
        if policy is None or (rule := policy.rule_for(reference)).requirement == "accept":
            return None
        source = SignatureSource(self._registry, reference, credentials)
        try:
            with trio.fail_after(VERIFICATION_S):
                result = await self._find_signature(source, digests, rule, policy.trusted_root)
        except trio.TooSlowError:
            result = f"cannot be verified: its signatures took more than {VERIFICATION_S:.0f} seconds"
        except DriverError as error:
            result = f"cannot be verified: {error.message}"
        if isinstance(result, str):
            raise await self._recorded(PolicyError(f"{reference.familiar} {result}"), reference, cause)
        return result

    async def _find_signature(
        self, source: SignatureSource, digests: Iterable[Digest], rule: Rule, trusted_root: str
    ) -> Signature | str:
        """Return the first signature that satisfies the rule, or why there is none."""
        required = rule.requirement
        assert isinstance(required, Signed), "other rules need no signature"
        key_ids = await self._key_ids(required)
        reasons: dict[str, None] = {}
        for digest in dict.fromkeys(digests):
            async with aclosing(self._statements(source, digest, required, trusted_root)) as statements:
                async for statement in statements:
                    if isinstance(statement, str):
                        reasons[statement] = None
                    elif not required.trusts(statement.signer, key_ids):
                        reasons[f"is from {statement.signer}, who is not trusted"] = None
                    elif statement.digest != digest:
                        reasons[f"is for another image, {statement.digest}"] = None
                    elif not rule.allows_signed_name(statement.signed_name):
                        reasons[f"is for another repository, {statement.signed_name}"] = None
                    else:
                        return Signature(
                            repository=rule.repository,
                            digest=digest,
                            format=statement.format,
                            signer=statement.signer,
                            signed_name=statement.signed_name,
                            verified_at=self._store.clock.now_ns(),
                        )
        listed = "; ".join(f"one {reason}" for reason in list(reasons)[:_REASONS_MAX])
        return f"has no valid signature: {listed}" if reasons else "has no signature"

    async def _statements(
        self, source: SignatureSource, digest: Digest, required: Signed, trusted_root: str
    ) -> AsyncGenerator[Statement | str]:
        """Yield the verifier's results. Keys come first, because they need no optional library."""
        verifier = self._signatures
        can_verify_keyless = required.has_identities
        async with aclosing(source.batches(digest)) as batches:
            async for batch in batches:
                for result in await verifier.verify_with_keys(batch, required.key_paths) if required.key_paths else ():
                    yield result
                if can_verify_keyless:
                    try:
                        results = await verifier.verify_keyless(batch, trusted_root)
                    except DriverError as error:
                        can_verify_keyless = False
                        results = [f"cannot be verified: {error.message}"]
                    for result in results:
                        yield result

    async def _recorded(self, error: PolicyError, reference: Reference, cause: Cause) -> PolicyError:
        refusal = Refusal(action=PULL_IMAGE, message=error.message, subject=reference.familiar, denied=True)
        with suppress(DriverError):  # A full disk does not change the verdict.
            report = ReportRefusal(refusal_id=self._store.entropy.hex_id(), refusal=refusal)
            await self._store.log.execute(report, cause=cause)
        return error

    # -- uses ----------------------------------------------------------------------------------------------------------

    async def check_use(self, name: str, image: ImageState) -> None:
        """Raise PolicyError unless the image policy allows a local image. `name` is the requested name or id."""
        policy = self.policy
        if policy is None:
            return
        is_name = not _ID_PREFIX.fullmatch(name) or self._has_tag(image, name)
        if is_name or not _UNAMBIGUOUS_ID.fullmatch(name):
            reference = parse(name).with_default_tag()
            await self._check(policy.rule_for(reference), reference.familiar, image.signatures)
        if not is_name:
            await self._check_by_id(policy, image)

    async def allows_use(self, name: str, image: ImageState) -> bool:
        """Return whether the image policy allows a local image under this name.

        If it does not, pulling the image again may help, because a pull verifies and records signatures.
        """
        try:
            await self.check_use(name, image)
        except PolicyError:
            return False
        return True

    async def check_plugin(self, plugin: PluginState) -> None:
        """Check a plugin against the policy's rule for the repository from which it was pulled.

        The plugin's local name (`--alias`) is checked too if the plugin was not pulled, or if the name contains a slash
        and a rule other than the default covers it.
        """
        if self.policy is None:
            return
        release = plugin.release
        signatures = () if release.signature is None else (release.signature,)
        alias_rule = self.policy.rule_for(parse(plugin.name))
        if release.reference:
            origin = parse(release.reference)
            await self._check(self.policy.rule_for(origin), origin.familiar, signatures)
        if not release.reference or (alias_rule.scope and "/" in plugin.name):
            await self._check(alias_rule, plugin.name, signatures)

    def check_cache(self, reference: Reference) -> None:
        """Raise PolicyError unless the image policy allows importing a build cache from this repository.

        Cached layers replace the results of build steps, and their signatures are never verified. So the policy must
        accept the repository without signatures.
        """
        if self.policy is not None and self.policy.rule_for(reference).requirement != "accept":
            raise PolicyError(f"a build cache cannot be imported from {reference.familiar_name}")

    async def _check_by_id(self, policy: ImagePolicy, image: ImageState) -> None:
        """Pass if one of the image's names does, including those that it was pulled by."""
        errors = []
        tags = self._store.views.images.names_of(image.image_id).tags
        for name in (*tags, *sorted(image.sources), *(s.repository for s in image.signatures)):
            reference = parse(name)
            try:
                await self._check(policy.rule_for(reference), reference.familiar, image.signatures)
            except PolicyError as error:
                errors.append(error)
            else:
                return
        if errors:
            raise errors[0]
        if policy.default != "accept":
            raise PolicyError(f"{image.image_id} has no name, and such images are not accepted")

    async def _check(self, rule: Rule, name: str, signatures: Sequence[Signature]) -> None:
        required = rule.requirement
        if required == "accept":
            return
        if not isinstance(required, Signed):
            raise _rejection(rule)
        try:
            key_ids = await self._key_ids(required)
        except DriverError as error:
            raise PolicyError(f"{name} cannot be verified: {error.message}") from error
        if not any(
            signature.repository == rule.repository
            and required.trusts(signature.signer, key_ids)
            and rule.allows_signed_name(signature.signed_name)
            for signature in signatures
        ):
            raise PolicyError(f"the local {name} has no verified signature by a trusted signer; pull it to verify one")

    async def _key_ids(self, required: Signed) -> set[str]:
        return {await self._signatures.key_id(path) for path in required.key_paths}

    def _has_tag(self, image: ImageState, name: str) -> bool:
        tags = self._store.views.images.names_leading_to(image.image_id).tags
        try:
            return str(parse(name).with_default_tag()) in tags
        except Rejected:
            return False


def _rejection(rule: Rule) -> PolicyError:
    return PolicyError(f"images of {rule.repository} are rejected")
