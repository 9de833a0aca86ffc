"""Networks on a real engine."""
