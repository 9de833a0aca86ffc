"""Devices and GPUs."""
