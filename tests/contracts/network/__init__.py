"""The contracts of the network drivers."""
