"""The engine's use cases, such as creating a container, independent of HTTP.

Their main callers are the API's routes.
"""
