"""Histories, models and Hypothesis strategies."""
