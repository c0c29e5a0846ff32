"""What of a node its controllers turn."""

from types import SimpleNamespace

from meshnode.node.controllers.node_bindings import turn_workers
from meshnode.node.controllers.worker_count import BUSY, THREADS, WAITING


def test_workers_are_turned_also_where_the_app_was_sent_later():
    sources, knobs = [], []
    engine = SimpleNamespace(attach=lambda knob, controller: knobs.append(knob.name))
    controllers = SimpleNamespace(engine=engine, gather=sources.append, demand=None)
    pool = {"status": "degraded"}  # as a node tells that waits for its app
    work = SimpleNamespace(may_resize=False, workers=1, statistics=lambda: pool)
    turn_workers(controllers, work, 8)
    (look,) = sources
    assert (look(), knobs) == ({}, [])
    work.may_resize = True
    pool |= {"busy": 3, "waiting": 1, "slots": 8, "done": 5}
    assert look() == look() == {THREADS: 8.0, BUSY: 3.0, WAITING: 1.0}
    assert knobs == ["workers"]
