"""The soak test: one engine under a mixed load for an hour (benchmarks/README.md)."""
