"""What other systems learn about the engine: metrics, traces and webhooks."""
