from tests.unit.planning.test_disk import views

__all__ = ["views"]
