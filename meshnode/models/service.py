"""A node's models: those it offers itself, and those of all others, as one place to ask.

    async with Node(config) as node:
        answer = await node.models.chat("small", "Why is the sky blue?")
        async for text in node.models.stream("small", "And at dusk?"): ...

Whoever has a body of a vendor's interface at hand asks with it: `await node.models.ask(Call("small", "chat", body))`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import structlog

from consensus.machines.ledger import NANO, NONE, Rules
from meshnode.core.config.models import Given, ModelSettings, limits_of, settings_of
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.core.tracing import Spans
from meshnode.errors import ConfigError, MeshError, MeshTimeout, UnknownMethod, Unreachable
from meshnode.mesh import Caller, Mesh
from meshnode.models import discovery, python_api
from meshnode.models.advertisements import Offer, Told, WhatIsOffered, no_such_model, packed, unpacked
from meshnode.models.dispatch import Ways
from meshnode.models.endpoints import Endpoint
from meshnode.models.limits.accounts import configured_rules
from meshnode.models.limits.budget_calendar import WhatTime
from meshnode.models.limits.middleware import warn_without_price, with_limits
from meshnode.models.limits.remove_limit import IsConfigured
from meshnode.models.limits.service import Limits, Waiting
from meshnode.models.limits.spend_checkpoint import Remains
from meshnode.models.limits.spend_records import Spending, Spent
from meshnode.models.model_groups import Chooser
from meshnode.models.remote_endpoints import AskModel, HasHeard, Part, Peers, told
from meshnode.models.request_types import Answer, Call, Origin, Usage
from meshnode.models.retry_waiters import Refusing
from meshnode.programs.tasks.abandoned import unwanted
from meshnode.usage import Use

if TYPE_CHECKING:
    from meshnode.models.middleware.single_flight import Cache
    from meshnode.models.python_api import Messages, Said

log = structlog.get_logger("meshnode.models")

TELL_S = 0.5  # between two tellings of what changed, in a small mesh
REFRESH_S = 15.0
LEARN_S = 5.0  # for one member to tell what all offer
DISCOVER_S = 15.0
MAX_LEFT = 1000
OF_THE_MESH = "mesh/"  # before the names of its models, as DSPy's programs ask them


class Models:
    """`node.models`. node_id: this node's. shout: gossips a payload to all nodes. cache: what the mesh has paid for.

    spans: where calls are traced; None: nowhere.
    """

    def __init__(
        self,
        mesh: Mesh,
        node_id: str,
        config: Given,
        *,
        shout: Callable[[bytes], None],
        cache: Cache | None = None,
        spans: Spans | None = None,
    ) -> None:
        self._mesh = mesh
        self._node_id = node_id
        self._config = config
        self._shout = shout
        self._spans = spans
        self._cache = cache
        self._endpoints: dict[str, Endpoint | Chooser] = {}
        self._limited: dict[str, Rules] = {}  # users and programs, as it is configured here
        self._gone: dict[str, Offer] = {}  # offered before; the others may still believe it
        self._retiring: set[asyncio.Task[None]] = set()
        self._peers = Peers(mesh, lambda: self._names)
        self._names: dict[str, str] = {}  # of living members, by node id
        self._left: set[str] = set()  # node ids of those who were, until they come back or there are too many
        self._leaving = False
        self.in_flight = 0  # requests made through this node, until their responses are fully read
        self.admits: Callable[[Origin], bool] = lambda _: True  # whether the gateway accepts a request
        self._changed = asyncio.Event()
        self._learned = asyncio.Event()  # what the others offered when this node came
        self._answering: Counter[str] = Counter()  # calls now, by the id of each node that has asked
        self.spending = Spending(config.data_dir)
        self.limits = Limits(mesh, node_id, Remains(self.spending.book, self.spending.write))
        mesh.serve(Spent, lambda asked, _: self.spending.sums(asked.by, asked.since, asked.only))
        mesh.serve(Waiting, lambda _, __: self.limits.waiting())
        mesh.serve(Refusing, lambda _, __: self._ways.waits.count() if "_ways" in vars(self) else {})
        mesh.serve(IsConfigured, lambda asked, _: self._configures(asked.account))
        mesh.serve(WhatTime, lambda _, __: time.time())
        mesh.serve(AskModel, self._answer_peer)
        mesh.serve(HasHeard, lambda _, __: True)
        mesh.serve(WhatIsOffered, self._tell_all)

    # Asking.

    @cached_property
    def _ways(self) -> Ways:
        return Ways(self._endpoints.get, self._peers.of, lambda: self._names, self._cache, self._spans)

    async def ask(self, call: Call) -> Answer:
        """Answer a call from wherever in the mesh there is an endpoint of its model.

        Raises UnknownMethod (no such model), Unreachable, Overloaded, MeshTimeout, InvalidInput, RemoteError.
        """
        self.in_flight += 1
        try:
            answer = await self._ask(call)
        except BaseException:
            self._finished()
            raise
        answer.when_read(self._finished)
        return answer

    def _finished(self, *_: object) -> None:
        self.in_flight -= 1

    async def _ask(self, call: Call) -> Answer:
        if not self._is_known(call.model):
            with contextlib.suppress(TimeoutError):  # a node that has just joined has yet to hear what there is
                async with asyncio.timeout(LEARN_S):
                    await self._learned.wait()
            if not self._is_known(call.model):
                raise self._unknown(call.model)
        ask, mark = partial(self._ways.ask, call), call.origin.mark
        answering = unwanted.ask(mark, ask) if mark else ask()
        if call.timeout_s is None:
            return await answering
        try:
            async with asyncio.timeout(call.timeout_s):  # however long it waits where, and how often it is tried
                return await answering
        except TimeoutError as error:
            if isinstance(error, MeshTimeout):
                raise
            raise MeshTimeout(f"the model {call.model!r} gave no answer within {call.timeout_s:g} s") from None

    def _is_known(self, model: str) -> bool:
        return model in self._endpoints or bool(self._peers.of(model))

    async def chat(self, model: str, messages: Messages, **fields: Any) -> Said:
        """Ask a model, with one question or all messages so far; `fields` are those of OpenAI's interface.

        timeout_s, reuse: see `Call`. Raises as `ask` does, BudgetUsedUp, and for a server's refusal InvalidInput,
        Overloaded or RemoteError with what it said.
        """
        return await python_api.chat(self.ask, model, messages, **fields)

    def stream(self, model: str, messages: Messages, **fields: Any) -> AsyncIterator[str]:
        """The same, as the text comes. Closed or dropped early, the model stops."""
        return python_api.stream(self.ask, model, messages, **fields)

    async def embed(self, model: str, texts: str | Sequence[str], **fields: Any) -> list[list[float]]:
        """A vector for each text; raises as `chat` does."""
        return await python_api.embed(self.ask, model, texts, **fields)

    def offers(self) -> list[tuple[str, Offer]]:
        """What the mesh offers, this node included: the node's id and its offer, by model."""
        mine = [(self._node_id, endpoint.offer()) for endpoint in self._endpoints.values()]
        return sorted([*mine, *self._peers.offers()], key=lambda one: (one[1].model, one[0]))

    def asked_by(self) -> dict[str, int]:
        """Calls that this node answers for others now, by the id of each node that asks."""
        return {node_id: calls for node_id, calls in self._answering.items() if calls}

    def waits(self, model: str) -> dict[str, float]:
        """Why calls of this node wait for a model, and for how many seconds."""
        return self._ways.waits.reasons(model) if "_ways" in vars(self) else {}

    def _ask_each(self, call: Call) -> Awaitable[Answer]:
        return self._ways.ask_each(call, self._unknown)

    def _price_of(self, model: str, usage: Usage) -> float:
        """Dollars for these tokens; 0 where nobody knows the price."""
        return self._known_price_of(model, usage) or 0.0

    def _known_price_of(self, model: str, usage: Usage) -> float | None:
        """The same as who offers the model tells it; None: nobody does."""
        offers = (place.offer() for place in self._ways.places_of(model))
        priced = next((offer for offer in offers if offer.usd_in >= 0), None)
        return (usage.prompt * priced.usd_in + usage.completion * priced.usd_out) / 1e6 if priced is not None else None

    def price(self, uses: Iterable[Use]) -> None:
        """Note what it cost that DSPy's programs asked models of the mesh: they know the tokens, and no prices."""
        for use in uses:
            if use.model.startswith(OF_THE_MESH) and not use.priced:
                tokens = Usage(use.prompt_tokens, use.completion_tokens)
                usd = self._known_price_of(use.model.removeprefix(OF_THE_MESH), tokens)
                if usd is not None:
                    use.priced, use.money = use.answered, round(usd * NANO)

    # What this node offers.

    @property
    def own(self) -> Mapping[str, Endpoint | Chooser]:
        """By the models' names."""
        return self._endpoints

    async def reload(self, *, try_again: bool = True) -> dict[str, list[str]]:
        """Offer from now on what the configuration's files say now; the names that were added, changed and removed.

        try_again: ask also those servers at once that refused or failed; if there are such, they are told as "retried".
        Calls under way come to their end at the endpoints that have them. Raises ConfigError: nothing has changed then.
        """
        wanted = settings_of(self._config)
        if self._config.discover_models:
            wanted = {**await discovery.discover(discovery.USUAL.values()), **wanted}
        before = dict(self._endpoints)
        limited = limits_of(self._config)
        made = self._made(wanted)  # all, before anything is replaced
        for account in limited.keys() | self._limited.keys():
            rules = limited.get(account, NONE)
            if rules != self._limited.get(account) or self.limits.lacks(account, rules):
                self.limits.configure(account, rules, account in self._limited)
        self._limited = limited
        removed = before.keys() - wanted.keys()
        for name in (*removed, *(before.keys() & made.keys())):
            self._gone[name] = before[name].offer()
            del self._endpoints[name]
            task = asyncio.get_running_loop().create_task(before[name].retire())
            self._retiring.add(task)
            task.add_done_callback(self._retiring.discard)
        self._endpoints.update(made)
        for name in made:
            self._gone.pop(name, None)
        retried = [name for name, one in self._endpoints.items() if try_again and name not in made and one.try_again()]
        self._wake({*made, *retried})
        self._changed.set()
        return {
            "added": sorted(made.keys() - before.keys()),
            "changed": sorted(made.keys() & before.keys()),
            "removed": sorted(removed),
            **({"retried": sorted(retried)} if retried else {}),
        }

    def _wake(self, models: Collection[str]) -> None:
        """These take calls again: who waits for them is to ask now."""
        if models and "_ways" in vars(self):  # else nobody has asked yet
            self._ways.waits.wake(models)

    def _made(self, wanted: dict[str, ModelSettings]) -> dict[str, Endpoint | Chooser]:
        """New endpoints for all that is not offered in just this way already."""
        if not wanted:
            return {}
        made: dict[str, Endpoint | Chooser] = {}
        for name, settings in wanted.items():
            endpoint: Endpoint | Chooser
            if settings.any_of:
                changed = self._changed.set
                endpoint = Chooser(name, settings, self._node_id, changed, self._ask_each, self._price_of)
            else:
                guard = partial(with_limits, name=name, settings=settings, limits=self.limits, spending=self.spending)
                endpoint = Endpoint(name, settings, self._node_id, self._changed.set, guard)
            known = self._endpoints.get(name)
            is_new = known is None or not known.is_as(endpoint)
            if is_new:
                made[name] = endpoint
                warn_without_price(name, settings)
            account, rules = f"model {name}", configured_rules(settings)
            if is_new or self.limits.lacks(account, rules):
                self.limits.configure(account, rules, known is not None)
        return made

    def _configures(self, account: str) -> bool:
        """Whether this node's configuration limits it."""
        scope, _, name = account.partition(" ")
        endpoint = self._endpoints.get(name) if scope == "model" else None
        return account in self._limited or (endpoint is not None and configured_rules(endpoint.settings) != NONE)

    async def keep_found(self) -> None:
        """Look now and then for model servers that have come or gone, until cancelled."""
        while True:
            await asyncio.sleep(DISCOVER_S)
            try:
                await self.reload(try_again=False)
            except ConfigError as error:
                log.warning("models not read again", error=str(error))

    async def aclose(self) -> None:
        """Hang up on all model servers."""
        retiring = list(self._retiring)
        for task in retiring:
            task.cancel()
        await asyncio.gather(*retiring, return_exceptions=True)
        for endpoint in self._endpoints.values():
            await endpoint.aclose()
        await self.limits.aclose()
        self.spending.close()

    # Telling and hearing.

    def hear(self, node_id: str, payload: bytes) -> None:
        """A node shouted what it offers. Some hear it when that node is gone already."""
        if node_id == self._node_id or node_id in self._left:
            return
        try:
            self._wake(self._peers.hear(node_id, unpacked(payload)))
        except UNDECODABLE:
            log.debug("a node's offers can't be read", peer=node_id)

    async def keep_heard(self) -> None:
        """Learn from one member what all others offer, and forget those who go, until cancelled."""
        changes = self._mesh.watch()
        self._names = {member.node_id: member.name for member in self._mesh.members()}
        try:
            await self._learn()
        finally:
            self._learned.set()
        async for change in changes:
            member = change.member
            if member.state in ("dead", "left"):
                self._peers.forget(member.node_id)
                self._names.pop(member.node_id, None)
                if not self._answering[member.node_id]:
                    del self._answering[member.node_id]
                if len(self._left) > MAX_LEFT:
                    self._left.clear()
                self._left.add(member.node_id)
                continue
            self._names[member.node_id] = member.name
            self._left.discard(member.node_id)
            if change.before != member.state and member.state == "alive":
                self._changed.set()  # it knows nothing of us, or has forgotten it

    async def keep_told(self) -> None:
        """Tell all others what this node offers, when it changes and now and then, until cancelled."""
        while True:
            self._changed.clear()
            if self._endpoints or self._limited:
                self.limits.declare()
            self._tell()
            # All nodes' news together take the same share of each one's traffic at any size of the mesh.
            await asyncio.sleep(TELL_S * max(1, len(self._names) // 10))
            try:
                async with asyncio.timeout(REFRESH_S if self._endpoints or self._gone else None):
                    await self._changed.wait()
            except TimeoutError:
                pass

    def withdraw(self, admits: Callable[[Origin], bool]) -> None:
        """Stop offering models to peers, and restrict the gateway to the requests that `admits` accepts."""
        self._leaving = True
        self.admits = admits
        self._tell()

    async def drain(self, timeout_s: float) -> None:
        """Wait until this node's endpoints are idle, then return its quota and budget leases."""
        try:
            async with asyncio.timeout(timeout_s):
                for endpoint in self._endpoints.values():
                    await endpoint.figures.idle()
                await self.limits.give_back()
        except TimeoutError:
            log.warning("calls to models were cut off", calls=self._answering.total())

    def _tell(self) -> None:
        try:
            for payload in packed(self._news()):
                self._shout(payload)
        except MeshError as error:
            log.debug("offers not told", error=str(error))  # gossip is full; they are told again soon

    def _news(self) -> list[Offer]:
        own = [endpoint.offer() for endpoint in self._endpoints.values()]
        gone = list(self._gone.values())
        return [_gone(offer) for offer in (*own, *gone)] if self._leaving else [*own, *map(_gone, gone)]

    async def _learn(self) -> None:
        for member in self._mesh.members():
            if member.node_id == self._node_id or member.state != "alive":
                continue
            try:
                known = await self._mesh.request(member.node_id, WhatIsOffered(), timeout_s=LEARN_S)
            except MeshError:
                continue  # an older node, or one that goes: another knows as much
            for one in known:
                if one.node_id != self._node_id:
                    self._peers.hear(one.node_id, one.offers)
            return

    def _tell_all(self, _: WhatIsOffered, __: Caller) -> list[Told]:
        mine = [endpoint.offer() for endpoint in self._endpoints.values()]
        return [*self._peers.told(), Told(self._node_id, mine)]

    # Answering peers.

    def _answer_peer(self, message: AskModel, caller: Caller) -> Any:
        endpoint = self._endpoints.get(message.call.model)
        if endpoint is None or self._leaving:
            raise Unreachable(f"this node no longer offers the model {message.call.model!r}")
        answer = self._streamed if message.call.stream else self._whole
        return answer(endpoint, message.call, caller.peer)

    async def _whole(self, endpoint: Endpoint | Chooser, call: Call, peer: str) -> Part:
        with self._answers(peer):
            answer = await endpoint.answer(call)
            body = await answer.read()
            return Part(body, answer.status, answer.headers, answer.usage, True, endpoint.figures.in_flight)

    async def _streamed(self, endpoint: Endpoint | Chooser, call: Call, peer: str) -> AsyncIterator[Part]:
        with self._answers(peer):
            parts = told(await endpoint.answer(call), lambda: endpoint.figures.in_flight)
            try:
                async for part in parts:
                    yield part
            finally:
                await parts.aclose()

    @contextmanager
    def _answers(self, peer: str) -> Iterator[None]:
        self._answering[peer] += 1
        try:
            yield
        finally:
            self._answering[peer] -= 1

    def _unknown(self, model: str) -> UnknownMethod:
        return no_such_model(model, {offer.model for _, offer in self.offers()})


def _gone(offer: Offer) -> Offer:
    return Offer(offer.model, offer.version + 1, "gone")
