"""A real mesh for tests, in processes or containers.

cluster          `Cluster`
hosts            its nodes as processes; `container_hosts` has them as containers
plugin           the pytest fixture
processes        starts and signals processes, also for `meshnode cluster`; `containers` does so for Docker
"""

from meshnode.testing.cluster import Cluster

__all__ = ["Cluster"]
