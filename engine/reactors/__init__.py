"""Reactors make the machine match the log.

Each computes from a state which effects are due, performs them through drivers, and records the results with report
commands.
"""
