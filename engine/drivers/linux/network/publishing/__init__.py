"""Published ports: the sockets that reserve them, and the userland proxy."""
