"""Starts, stops, pauses and removes containers as the event log requests, and records their exits as events."""
