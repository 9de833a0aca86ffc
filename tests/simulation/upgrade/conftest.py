from tests.simulation.upgrade.shop import tell

__all__ = ["tell"]
