"""Containers with `--privileged` and `userns=auto`, on a real engine."""
