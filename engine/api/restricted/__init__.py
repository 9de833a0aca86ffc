"""The sockets with few rights that `sockets` in daemon.json defines. Everything here lists what is allowed."""
