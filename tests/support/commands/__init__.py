"""Commands and requests for a real engine."""
