"""What all listeners and all TLS connections of the engine share."""
