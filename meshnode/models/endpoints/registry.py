"""The registry of other nodes' advertised models."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping

from meshnode.mesh import Mesh
from meshnode.models.endpoints.lost_models import LastHost, LostModels
from meshnode.models.endpoints.remote import RemoteEndpoint
from meshnode.models.routing.advertisements import NodeOffers, Offer, terms_of

MAX_ENDPOINTS = 250_000  # cap on tracked endpoints, against bogus advertisements


class RemoteEndpoints:
    """Other nodes' offers. Newer versions replace older ones. names: returns live members' names by node id.

    A node calls few of a large mesh's models, so a model's `RemoteEndpoint`s are created when it is first looked up.
    """

    def __init__(self, mesh: Mesh, names: Callable[[], Mapping[str, str]]) -> None:
        self._mesh = mesh
        self._names = names
        self.on_use: Callable[[RemoteEndpoint], None] = lambda _: None  # see `RemoteEndpoint`
        self._by_node: dict[str, dict[str, Offer]] = {}
        self._by_model: dict[str, dict[str, RemoteEndpoint]] = {}  # of the models that were looked up
        self._nodes_offering: Counter[str] = Counter()  # by model
        self._count = 0
        self.lost = LostModels(names)
        self.on_change: Callable[[], None] = lambda: None  # an endpoint was added or removed

    def __len__(self) -> int:
        return self._count

    def merge(self, node_id: str, offers: Iterable[Offer]) -> set[str]:
        """Merge a node's offers, and return the models that became available there."""
        available: set[str] = set()
        for offer in offers:
            known = self._by_node.get(node_id, {}).get(offer.model)
            if known is None or offer.version > known.version:
                self._accept(node_id, offer, known, available)
        return available

    def replace(self, node_id: str, offers: Iterable[Offer]) -> set[str]:
        """Like `merge`, for all of a node's offers. Held offers that contradict them go, whatever their version."""
        available: set[str] = set()
        before = dict(self._by_node.get(node_id, {}))
        for offer in offers:
            known = before.pop(offer.model, None)
            if known is None or offer.version > known.version or terms_of(offer) != terms_of(known):
                self._accept(node_id, offer, known, available)
        for model in before:
            self._remove(model, node_id)
        return available

    def _accept(self, node_id: str, offer: Offer, known: Offer | None, available: set[str]) -> None:
        model = offer.model
        if offer.state == "gone":
            self._remove(model, node_id, is_outage=offer.is_leaving, is_draining=True)
            return
        if known is None:
            if self._count >= MAX_ENDPOINTS:
                return
            self._count += 1
            self._nodes_offering[model] += 1
            self.lost.hosts.pop(model, None)
            self.on_change()
        if offer.state == "ok" and (known is None or known.state != "ok"):
            available.add(model)
        self._by_node.setdefault(node_id, {})[model] = offer
        if (endpoints := self._by_model.get(model)) is not None:
            if node_id in endpoints:
                endpoints[node_id].update(offer)
            else:
                endpoints[node_id] = self._endpoint(node_id, offer)

    def _endpoint(self, node_id: str, offer: Offer) -> RemoteEndpoint:
        return RemoteEndpoint(self._mesh, node_id, offer, self._names, self.on_use)

    def forget(self, node_id: str, *, may_return: bool = False) -> None:
        """Remove all endpoints of a node. may_return: remember the models that only it offered as lost."""
        for model in list(self._by_node.get(node_id, ())):
            self._remove(model, node_id, is_outage=may_return)

    def absence(self, model: str) -> str:
        """Describe the outage that has left a model without endpoints; empty if there is none."""
        for host in self.lost.serving(model).values():
            return f"{host.name}, the only node that offers the model {model!r}, is down; restart it, or add another"
        return ""

    def hosts(self) -> dict[str, str]:
        """Return the name of one host of each model."""
        names = self._names()
        return {model: names[node] for node, offers in self._by_node.items() if node in names for model in offers}

    def _remove(self, model: str, node_id: str, *, is_outage: bool = False, is_draining: bool = False) -> None:
        offers = self._by_node.get(node_id, {})
        if offers.pop(model, None) is None:
            return
        if not offers:
            del self._by_node[node_id]
        self._count -= 1
        self._by_model.get(model, {}).pop(node_id, None)
        self._nodes_offering[model] -= 1
        if not self._nodes_offering[model]:
            del self._nodes_offering[model]
            self._by_model.pop(model, None)
            if is_outage and (name := self._names().get(node_id)):
                self.lost.add(model, LastHost(name, time.time(), is_draining))
        self.on_change()

    def of(self, model: str) -> Mapping[str, RemoteEndpoint]:
        """Return a model's endpoints by node id."""
        if (endpoints := self._by_model.get(model)) is None and model in self._nodes_offering:
            offering = ((node_id, offers[model]) for node_id, offers in self._by_node.items() if model in offers)
            endpoints = self._by_model[model] = {node_id: self._endpoint(node_id, one) for node_id, one in offering}
        return endpoints or {}

    def of_node(self, node_id: str) -> Collection[Offer]:
        """Return a node's offers as advertised."""
        return self._by_node.get(node_id, {}).values()

    def snapshot(self, nodes: Iterable[str] | None = None) -> list[NodeOffers]:
        """Return the offers of these nodes, or of all, as advertised."""
        known = self._by_node.keys() if nodes is None else self._by_node.keys() & nodes
        return [NodeOffers(node_id, list(self.of_node(node_id))) for node_id in sorted(known)]

    def offers(self) -> list[tuple[str, Offer]]:
        """Return (node id, offer) pairs, corrected by local observations."""
        return [
            (node_id, self._by_model[model][node_id].offer() if model in self._by_model else offer)
            for node_id, offers in self._by_node.items()
            for model, offer in offers.items()
        ]
