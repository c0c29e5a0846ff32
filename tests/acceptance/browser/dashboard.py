"""Finds Chromium, and opens and reads the dashboard of a real node."""

from __future__ import annotations

import os
import shutil
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import pytest

from tests.e2e.conftest import RunningNode
from tests.support.node_tokens import authorization

if TYPE_CHECKING:
    from playwright.sync_api import Page

PATIENCE_MS = 150_000


def chromium() -> str:
    """The browser's path. CI must have one; elsewhere the tests are skipped and say why."""
    pytest.importorskip("playwright.sync_api", reason="playwright is not installed: pip install -e '.[dev]'")
    # The headless shell has the same engine, but does not build a browser window for each page.
    path = shutil.which("chromium-headless-shell") or shutil.which("chromium") or shutil.which("google-chrome")
    if path is None:
        reason = "no chromium here: apt-get install chromium-headless-shell"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)
    return path


def visit(page: Page, url: str, token: str | None = None) -> None:
    """Sign in as the link of `meshnode dashboard` does, and open a page. token: that of a node in this process."""
    address = urlsplit(url).netloc
    headers = {"Authorization": f"Bearer {token}"} if token else authorization(address)
    assert page.request.post(f"http://{address}/sign-in", headers=headers).ok
    page.goto(url)


def open_dashboard(page: Page, node: RunningNode, path: str = "/mesh") -> None:
    visit(page, f"http://{node.http}{path}")
    page.wait_for_selector("#link[data-state=live]", timeout=PATIENCE_MS)


def value_of(page: Page, variable: str) -> Any:
    return page.locator("#variables tr", has_text=variable).locator(".value")
