"""Reactors are background tasks that make the machine match the state that the event log describes.

A reactor reads a state, such as "this container is starting", and computes the necessary actions (effects). It performs
them through drivers, and records the results in the event log.
"""
