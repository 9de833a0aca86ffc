"""`make bench`: the same work on Ishmael, dockerd and podman. See benchmarks/README.md."""
