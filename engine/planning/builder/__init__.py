"""Requests for builds, and the policy of the build cache."""
