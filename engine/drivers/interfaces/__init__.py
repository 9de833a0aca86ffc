"""The ports: Protocols with a few methods, through which the engine uses the system and remote hosts.

Each port has one contract suite in tests/contracts, which runs against the simulated and the Linux driver. Every method
is idempotent for the same ids: repeating it changes nothing, and undoing what does not exist is not an error. Drivers
raise `DriverError` when the system refuses, and nothing else.
"""
