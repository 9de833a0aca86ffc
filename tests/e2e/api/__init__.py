"""The Engine API as a whole, and the clients that use it."""
