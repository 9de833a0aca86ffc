"""Devices, binds and GPUs beside dockerd, on hosts with made-up devices."""
