from tests.cluster.conftest import processes

__all__ = ["processes"]
