"""The engine's use cases, such as creating a container, independent of HTTP.

The API's routes, the reactors and the builder call them.
"""
