"""Calls a program over HTTP without pause, as a service would."""

import threading
from collections import Counter

import httpx

from tests.support import node_tokens
from tests.support.waiting import wait_until


class Caller:
    """Two threads that call a node. answers: their counts as (release, *answer). failures: all others."""

    def __init__(self, address, program):
        self._address = address
        self.answers = Counter()
        self.failures = []
        self._program = program
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._call) for _ in range(2)]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def wait_for(self, *answer):
        """Wait for ten more calls with this release and answer."""
        count = self.answers[answer] + 10
        wait_until(lambda: self.failures or self.answers[answer] >= count, f"calls that return {answer}")
        assert self.failures == []

    def _call(self):
        with httpx.Client(timeout=120, trust_env=False) as client:
            while not self._stop.is_set():
                try:
                    url = f"http://{self._address}/programs/{self._program}"
                    body = client.post(url, json={}, headers=node_tokens.authorization(self._address)).json()
                except httpx.HTTPError as error:
                    body = repr(error)
                if "prediction" not in body:
                    self.failures.append(body)
                    return
                self.answers[body.get("release", 0), *body["prediction"]["answer"]] += 1
