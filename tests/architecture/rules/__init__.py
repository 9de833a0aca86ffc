"""Rules about which parts of the engine may do what."""
