"""The embedded model as a vendor that bills the requests of `script.py`, and can leave some of them in flight."""

import asyncio
import re
import threading
from collections import Counter

import uvicorn
from starlette.requests import Request

from meshnode.models.embedded.api import application
from meshnode.models.embedded.rate_limits import Settings
from tests.deploy.lab import ADDRESS, REQUESTS
from tests.support.waiting import wait_until

KEY, URL = "made-up-key", f"http://{ADDRESS}:8000/v1"


class Vendor:
    """bill: how often each prompt has arrived. held: prompts whose responses wait until they are removed from it."""

    def __init__(self):
        self.bill, self.held, self._interrupted = Counter(), set(), set()
        self._model = application(Settings(key=KEY))
        config = uvicorn.Config(self._serve, ADDRESS, 8000, interface="asgi3", ws="none", log_level="warning")
        self._server = uvicorn.Server(config)
        self._thread = threading.Thread(target=self._server.run)

    def __enter__(self):
        self._thread.start()
        wait_until(lambda: self._server.started, "the vendor")
        return self

    def __exit__(self, *_):
        self.held.clear()
        self._server.should_exit = True
        self._thread.join()

    def hold_midway(self, seeds):
        self.held |= {f"job {seed} request {REQUESTS // 2}" for seed in seeds}
        self._interrupted |= self.held

    def wait_until_holding(self):
        wait_until(lambda: self.held <= self.bill.keys(), "the requests that stay in flight", 600)

    def check_bill(self, seeds):
        """Assert that every request was paid, and that only those in flight were paid again, once at most."""
        expected = Counter(f"job {seed} request {number}" for seed in seeds for number in range(REQUESTS))
        print(f"paid {self.bill.total()} requests for {expected.total()}; {len(self._interrupted)} were in flight")
        assert expected <= self.bill <= expected + Counter(self._interrupted)

    async def _serve(self, scope, receive, send):
        if scope["type"] != "http":
            return
        body = await Request(scope, receive).body()
        if found := re.search(r"job \d+ request \d+", body.decode()):
            self.bill[found[0]] += 1
            while found[0] in self.held:  # noqa: ASYNC110 - another thread changes it
                await asyncio.sleep(0.1)
        unread = [{"type": "http.request", "body": body}]

        async def receive_again():
            return unread.pop() if unread else await receive()

        await self._model(scope, receive_again, send)
