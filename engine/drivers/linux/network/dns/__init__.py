"""The embedded DNS server of containers, which is a process of its own."""
