"""Verifies cosign's signatures. `verifier` runs in the engine, and the other modules in the sandbox's workers."""
