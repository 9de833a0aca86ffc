"""The host itself: its cgroups, devices, security modules and user namespaces."""
