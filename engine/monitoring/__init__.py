"""What other systems learn about the engine: metrics, traces, webhooks. Each is imported only if it is configured."""
