"""Browser tests of models on the dashboard: offers, request routing and the prompt form."""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from meshnode import Config
from meshnode.node.blocking.client import BlockingMesh
from tests.acceptance.browser.dashboard import visit
from tests.e2e.conftest import PATIENCE_S, wait_until
from tests.meshnode.models.stub import RecordedRequest, Stub, Write, streamed
from tests.support.commands import COMMANDS, ROOT

if TYPE_CHECKING:
    from playwright.sync_api import Page

MARKUP = "<img src=x onerror=alert(1)>"

pytestmark = pytest.mark.xdist_group("models page")


class PausingModelServer:
    """A model server that streams the first word and holds the rest until released."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.go_on = asyncio.Event()
        self.stub = Stub(self.answer)
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.stub.__aenter__(), self.loop).result()

    async def answer(self, request: RecordedRequest, write: Write) -> None:
        words = streamed("Because ", MARKUP, " scatters.")
        count = 0

        async def held(text: bytes) -> None:
            nonlocal count
            count += 1
            if count == 3:  # the head, the first word, …
                await self.go_on.wait()
            await write(text)

        await words(request, held)

    def let(self, on: bool) -> None:
        self.loop.call_soon_threadsafe(self.go_on.set if on else self.go_on.clear)

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self.stub.die(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


@pytest.fixture(scope="module")
def server() -> Iterator[PausingModelServer]:
    server = PausingModelServer()
    yield server
    server.close()


@pytest.fixture(scope="module")
def asking(browser: object, server: PausingModelServer) -> Iterator[BlockingMesh]:
    """A node without local models. Depends on `browser` so that a skipped test starts no nodes."""
    models = {"small": {"base": server.stub.base, "parallel": 4}}
    with (
        BlockingMesh(Config(name="with-model", port=0, models=models, gossip_profile="local")) as offering,
        BlockingMesh(Config(name="asks", port=0, seeds=[offering._node.ready["gossip"]])) as asking,
    ):
        wait_until(lambda: asking._node.models.offers(), "an offer")
        yield asking


def test_a_model_is_tried_from_the_page(
    tmp_path,
    asking: BlockingMesh,
    server: PausingModelServer,
    page: Page,
    complaints: list[str],
) -> None:
    from playwright.sync_api import expect

    node = asking._node
    key = node.model_key
    assert key
    page.set_viewport_size({"width": 375, "height": 800})
    visit(page, f"http://{node.ready['http']}/", node.token)
    row = page.locator("#model-rows tr")
    expect(row).to_contain_text("with-model")
    expect(row).to_contain_text("0/4")
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    assert key not in page.content()

    graph = page.context.browser.new_page(reduced_motion="reduce")
    visit(graph, f"http://{node.ready['http']}/mesh", node.token)
    page.fill("#ask-question", "Why is the sky blue?")
    page.fill("#ask-key", key)
    page.focus("#ask-question")
    page.keyboard.press("Enter")
    # The first word appears while the second is pending, and the graph shows the request's route.
    expect(page.locator("#ask-answer")).to_have_text("Because ")
    expect(row).to_contain_text("1/4")
    expect(graph.locator("#mesh .link.models title")).to_contain_text("asks, models: calls in flight 1")
    (tmp_path / "token").write_text(node.token)
    environment = {**os.environ, "COLUMNS": "120", "MESHNODE_TOKEN_FILE": str(tmp_path / "token")}
    top = COMMANDS.run("top", "--once", "--node", node.ready["http"], env=environment, cwd=ROOT, timeout_s=PATIENCE_S)
    assert re.search(r"small +with-model +ok +1/4 ", top.stdout), top.stdout + top.stderr
    server.let(True)
    expect(page.locator("#ask-answer")).to_have_text(f"Because {MARKUP} scatters.")
    expect(page.locator("#ask-about")).to_contain_text("with-model/small · first token")
    expect(page.locator("#ask-about")).to_contain_text("2 tokens")
    expect(graph.locator("#mesh .link.models")).to_have_count(0)
    graph.close()
    expect(page.locator("#cost-rows tr")).to_contain_text("small")
    expect(page.locator("#cost-rows tr td").nth(2)).to_have_text("1")
    assert server.stub.asked[-1].json["messages"] == [{"role": "user", "content": "Why is the sky blue?"}]
    assert page.evaluate("Object.values(localStorage).concat(Object.values(sessionStorage)).join()") == ""

    # Stop cancels the upstream request.
    server.let(False)
    page.get_by_role("button", name="Ask", exact=True).click()
    expect(page.locator("#ask-answer")).to_have_text("Because ")
    page.get_by_role("button", name="Stop").click()
    expect(page.locator("#ask-about")).to_have_text("stopped")
    wait_until(server.stub.asked[-1].gone.is_set, "the upstream connection to close")
    assert complaints == []

    page.fill("#ask-key", "wrong")
    page.get_by_role("button", name="Ask", exact=True).click()
    expect(page.locator("#ask-error")).to_have_text("Invalid model key for this node.")
