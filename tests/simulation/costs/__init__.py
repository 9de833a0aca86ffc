"""What requests, and their absence, cost the engine."""
