from tests.support.parts.views import views

__all__ = ["views"]
