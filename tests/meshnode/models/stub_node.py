"""A node with worker processes whose model is a stub server."""

from __future__ import annotations

from meshnode.core.config.node import Config
from meshnode.node import Node
from meshnode.programs.app import load_app
from tests.meshnode.models.stub import Stub


def node(stub: Stub, *, http: bool = False) -> Node:
    models = {"small": {"base": stub.base, "price_input": 1000, "price_output": 1000}}
    config = Config(port=0, http=http, models=models, workers=1, worker_threads=4, gossip_profile="local")
    return Node(config, app=load_app("tests.meshnode.models.programs:app"))
