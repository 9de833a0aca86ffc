"""The host itself: its facts, devices, security modules and user namespaces."""
