"""Posts a message about a detached run to its webhook.

A webhook's URL is its credential. It is therefore stored apart from the run's settings, and never shown or logged.
"""

from __future__ import annotations

import asyncio
import html
import time
from typing import Any
from urllib.parse import urlsplit

from meshnode.core.backoff import backoff_delay
from meshnode.core.logs import get_logger
from meshnode.core.text.counts import counted
from meshnode.core.text.json_text import to_json
from meshnode.core.text.money import dollars_spent, plus_unconfirmed
from meshnode.detached.status import RunStatus
from meshnode.errors import ConfigError, InvalidInput, MeshError
from meshnode.evaluation.options import NO_METRIC
from meshnode.models.http_client.pool import HttpConnectionPool
from meshnode.storage.copies import Part

log = get_logger("meshnode.detached")

WEBHOOK_PART = -1000
MAX_URL_CHARACTERS = 2048
POST_TIMEOUT_S = 15.0
RETRY_S, MAX_RETRY_S = 1.0, 60.0
GIVE_UP_S = 24 * 3600.0
MAX_REJECTIONS = 5  # responses which say that the request itself is wrong
MAX_CAUSES = 3

_HEADLINES = {"done": "is done", "failed": "failed", "cancelled": "was cancelled", "paused": "is paused"}


def webhook_part(url: Any) -> Part:
    """Validate a webhook's URL and return its stored form. Raises InvalidInput."""
    try:
        if isinstance(url, str) and len(url) <= MAX_URL_CHARACTERS and all("!" <= one <= "~" for one in url):
            HttpConnectionPool(url, {})
            return Part(WEBHOOK_PART, url.encode())
    except ConfigError:
        pass
    raise InvalidInput("notify: give the webhook's URL as https://HOST/PATH, in ASCII and without a user name")


def message_of(status: RunStatus) -> dict[str, Any]:
    """Build the message. Chat services show "text" and ignore the other fields."""
    event = status.status if status.status in _HEADLINES else "waiting"
    minutes = (time.time() - (status.waiting_since or time.time())) / 60
    headline = _HEADLINES.get(event, f"has been waiting for {minutes:.0f} minutes")
    title = f"{status.name} ({status.run})" if status.name else status.run
    figures = [status.format_done()] if status.total else []
    if status.score is not None and status.done and status.metric != NO_METRIC:
        figures.append(f"score {status.score:.2f}")
    if status.failed:
        figures.append(f"{counted(status.failed, 'row')} failed")
    if status.spent_usd is not None:
        unconfirmed = plus_unconfirmed(status.unconfirmed_usd)
        figures.append(f"spent {dollars_spent(status.spent_usd, status.spend_lacks)}{unconfirmed}")
    lines = [
        f"meshnode run {title} of {status.program} {headline}" + (f": {status.reason}" if status.reason else ""),
        ", ".join(figures),
        status.pause.advice if status.pause and status.reason else "",
        *(f"{rows:,} x {cause}" for cause, rows in list(status.failures.items())[:MAX_CAUSES]),
    ]
    fields = ("run", "name", "kind", "program", "status", "reason", "done", "total", "score", "failed", "failures")
    return {
        # Slack reads <…> as links and mentions, and with mrkdwn also *…* and _…_.
        "text": html.escape("\n".join(filter(None, lines)), quote=False),
        "mrkdwn": False,
        "event": event,
        **{name: getattr(status, name) for name in (*fields, "spent_usd", "unconfirmed_usd")},
    }


async def deliver(url: str, message: dict[str, Any]) -> None:
    """Post a message, retrying until it is accepted, was rejected repeatedly, or `GIVE_UP_S` have passed."""
    body, began_s, delay_s, rejections = to_json(message), time.monotonic(), RETRY_S, 0
    while True:
        try:
            status = await _post(url, body)
        except (MeshError, TimeoutError) as error:
            problem = type(error).__name__  # its message may contain the URL
        else:
            if status < 300:
                return
            problem = f"HTTP {status}"
            if status < 500 and status not in (408, 429):
                rejections += 1
        gives_up = rejections >= MAX_REJECTIONS or time.monotonic() - began_s > GIVE_UP_S
        if gives_up or delay_s == RETRY_S:
            what = "giving up" if gives_up else "will retry"
            log.warning(f"cannot notify {urlsplit(url).hostname}; {what}", run=message["run"], error=problem)
        if gives_up:
            return
        await asyncio.sleep(delay_s)
        delay_s = backoff_delay(delay_s, MAX_RETRY_S)


async def _post(url: str, body: bytes) -> int:
    parts = urlsplit(url)
    pool = HttpConnectionPool(parts._replace(path="", fragment="").geturl(), {})
    try:
        async with asyncio.timeout(POST_TIMEOUT_S):
            return (await pool.post(parts.path.removeprefix("/"), body)).status
    finally:
        await pool.aclose()
