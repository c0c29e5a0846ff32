"""Fixtures for a real browser, users' machines and a mock vendor."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from benchmarks.jobs import model
from tests.acceptance.browser.dashboard import PATIENCE_MS, chromium
from tests.acceptance.user_machines import Machine, kill_nodes
from tests.support.commands import ROOT

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    path = chromium()
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=["--no-sandbox", "--disable-gpu"])
        yield browser
        browser.close()


@pytest.fixture
def complaints() -> list[str]:
    """Browser console errors; normally empty."""
    return []


@pytest.fixture
def page(browser: Browser, complaints: list[str]) -> Iterator[Page]:
    # Without a GPU, animations use a whole core, and only one test needs them.
    page = browser.new_page(viewport={"width": 1280, "height": 900}, reduced_motion="reduce")
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.on("console", lambda message: complaints.append(message.text) if message.type == "error" else None)
    yield page
    page.close()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    created = [Machine(tmp_path / name) for name in ("server", "box", "laptop")]
    yield created
    for machine in created:
        kill_nodes(machine.home)


@pytest.fixture
def vendor():
    command = [sys.executable, "-m", model.__name__, "0.1"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield server.stdout.readline().strip()
        finally:
            server.kill()
