"""Runs each client against each upstream protocol, and checks the compatibility table in the docs.

usage: make clients [ARGS="--write | DRIVER…"]
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from itertools import product
from pathlib import Path
from typing import Any

from meshnode.models.translation import fields
from tests.clients import upstreams
from tests.clients.harness import API_KEY, UPSTREAMS, gateway
from tests.clients.scenarios import EXPECTED, PNG, Check
from tests.clients.sdk_schemas import request_fields

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PAGE = ROOT / "docs/translation.md"
NPM_FOLDER = ROOT / ".make/clients/js"
APIS = ("chat", "responses", "messages")
#: Title, package and API formats by driver, slowest first.
CLIENTS = {
    "inspect_client": ("Inspect", "inspect-ai", APIS),
    "pydantic_client": ("Pydantic AI", "pydantic-ai-slim", APIS),
    "langchain_client": ("LangChain", "langchain-core", APIS),
    "agents_client": ("OpenAI Agents SDK", "openai-agents", APIS[:2]),
    "vercel_client": ("Vercel AI SDK", "ai", APIS),
    "lm_eval_client": ("lm-eval", "lm-eval", ("chat", "completions")),
}
#: These clients do not send a tool's image over chat completions, to any server.
NO_TOOL_IMAGES_IN_CHAT = ("agents_client", "vercel_client")
TABLE_HEAD = (
    "| client | client's API | chat-only server | OpenAI | Responses-only model | Anthropic | Gemini |\n"
    "|---|---|---|---|---|---|---|\n"
)


def respond(model: str, path: str, body: dict[str, Any]) -> tuple[int, Any]:
    api, _, protocol = model.partition("-to-")
    protocol = "chat" if path.endswith("completions") else protocol.removesuffix("-only")
    status, content = upstreams.respond(protocol, path, body, translated=api not in (protocol, "completions"))
    return status, upstreams.cut(content) if "<cut>" in json.dumps(body) else content


def checks_of(driver: str, url: str) -> list[Check]:
    checks = []
    for api, protocol in product(CLIENTS[driver][2], UPSTREAMS):
        tasks = [*product(("tools", "images", "tool-images", "structured"), (False, True)), ("cut", True)]
        if api == "completions":
            tasks = [("text", False), ("loglikelihood", False)] if api in UPSTREAMS[protocol][2] else []
        elif driver == "lm_eval_client":
            tasks = [("text", False)]
        elif api == "chat" and driver in NO_TOOL_IMAGES_IN_CHAT:
            tasks = [task for task in tasks if task[0] != "tool-images"]
        checks += [Check(url, api, f"{api}-to-{protocol}", *task) for task in tasks]
    return checks


def run_driver(driver: str, url: str) -> dict[Check, bool]:
    """Return whether each check passed, and print the failures."""
    checks, command = checks_of(driver, url), [sys.executable, "-m", f"tests.clients.drivers.{driver}"]
    if driver == "vercel_client":  # Node.js looks for packages beside the script
        command = ["node", shutil.copy(HERE / "drivers/vercel_client.mjs", NPM_FOLDER), PNG]
    environment = {name: os.environ[name] for name in ("PATH", "HOME")}
    environment |= dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY"), API_KEY)
    environment |= dict.fromkeys(("OPENAI_AGENTS_DISABLE_TRACING", "HF_HUB_OFFLINE", "DO_NOT_TRACK"), "1")
    stdin = json.dumps([check._asdict() for check in checks])
    done = subprocess.run(command, input=stdin, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=600)
    outputs = [json.loads(line)["output"] for line in done.stdout.splitlines() if line.startswith('{"output"')]
    if done.returncode or len(outputs) != len(checks):
        print(f"FAILED {driver} exited with {done.returncode}:\n{done.stderr[-2000:]}")
        return dict.fromkeys(checks, False)
    results = {}
    for check, output in zip(checks, outputs, strict=True):
        results[check] = "the model server" in output if check.scenario == "cut" else output == EXPECTED[check.scenario]
        if not results[check]:
            print(f"FAILED {driver} {check.model} {check.scenario} stream={check.stream}: {output[-400:]!r}")
    print(f"{driver}: {sum(results.values())} of {len(results)} passed", flush=True)
    return results


def table(results: dict[str, dict[Check, bool]]) -> str:
    npm_versions = json.loads((HERE / "package.json").read_text())["dependencies"]
    rows = []
    for driver, (title, package, apis) in CLIENTS.items():
        for api in apis:
            cells = [f"{title} {npm_versions.get(package) or version(package)}", api]
            for protocol in UPSTREAMS:
                passed = [ok for check, ok in results[driver].items() if check.model == f"{api}-to-{protocol}"]
                cells.append(f"{sum(passed)}/{len(passed)}" if passed else "unsupported")
            rows.append(f"| {' | '.join(cells)} |")
    return TABLE_HEAD + "\n".join(rows)


def unclassified_fields() -> list[str]:
    """Return the fields in the vendors' SDKs that a translation neither translates, ignores nor rejects."""
    return [
        f"{name}: {field}"
        for name, policy in vars(fields).items()
        if isinstance(policy, fields.FieldPolicy)
        for field in sorted(request_fields(name.split("_")[0].lower()) - {*policy.consumed, *policy.copied})
    ]


def main() -> str | None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="update the table in the docs")
    parser.add_argument("drivers", nargs="*", help=", ".join(CLIENTS))
    options = parser.parse_args()
    if missing := unclassified_fields():
        return f"add these to translation/fields.py: {missing}"
    drivers = options.drivers or list(CLIENTS)
    models = {f"{api}-to-{protocol}": protocol for api in (*APIS, "completions") for protocol in UPSTREAMS}
    with gateway(models, respond) as (url, _), ThreadPoolExecutor(2) as pool:
        results = dict(zip(drivers, pool.map(lambda driver: run_driver(driver, url), drivers), strict=True))
    if not all(all(passed.values()) for passed in results.values()):
        return "some clients failed"
    if options.drivers:
        return None
    page = PAGE.read_text()
    start = page.index(TABLE_HEAD)
    updated = page[:start] + table(results) + page[page.index("\n\n", start) :]
    if options.write:
        PAGE.write_text(updated)
    elif updated != page:
        return f"the table in {PAGE.name} is out of date; run: make clients ARGS=--write"
    return None


if __name__ == "__main__":
    sys.exit(main())
