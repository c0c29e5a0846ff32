"""Bindings between a node and its controllers."""

from types import SimpleNamespace

from meshnode.node.controllers.node_bindings import tune_workers
from meshnode.node.controllers.worker_count import BUSY, THREADS, WAITING


def test_workers_are_tuned_after_a_late_app_push():
    sources, parameters = [], []
    engine = SimpleNamespace(attach=lambda parameter, controller: parameters.append(parameter.name))
    controllers = SimpleNamespace(engine=engine, gather=sources.append, demand=None)
    pool = {"status": "degraded"}  # as reported by a node that awaits its app
    work = SimpleNamespace(may_resize=False, workers=1, statistics=lambda: pool)
    tune_workers(controllers, work, 8)
    (read_facts,) = sources
    assert (read_facts(), parameters) == ({}, [])
    work.may_resize = True
    pool |= {"busy": 3, "waiting": 1, "slots": 8, "done": 5}
    assert read_facts() == read_facts() == {THREADS: 8.0, BUSY: 3.0, WAITING: 1.0}
    assert parameters == ["workers"]
