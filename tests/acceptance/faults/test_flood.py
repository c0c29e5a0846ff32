"""Users' traffic cannot starve Raft."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from meshnode.testing import Cluster


def test_a_flood_on_all_four_channels_causes_no_election():
    with Cluster(3, app="flood_app:app", folder=Path(__file__).parent, workers=0, gossip_profile="lan") as cluster:
        mesh = cluster.connect()
        mesh.variables.register("writes", int, 0)
        term = cluster.get(cluster.leader(), "/status")["term"]
        with ThreadPoolExecutor() as pool:
            floods = [pool.submit(mesh.call, name, "flood", 6, channel="coordination") for name in cluster.names]
            writes = 0
            while not any(flood.done() for flood in floods):
                writes += 1
                mesh.variables.set("writes", writes)
        traffic = {kind for flood in floods for kind in flood.result()}
        assert [cluster.get(name, "/status")["term"] for name in cluster.names] == [term] * 3
        assert traffic == {"inference", "coordination", "rejected", "telemetry", "live"}
        assert writes > 1
