"""Runs `meshnode eval` on a running node or in this process, streaming the rows."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

from meshnode.cli.common.output import print_status
from meshnode.cli.connection.http_client import NodeTarget, post_lines
from meshnode.core.text.money import dollars
from meshnode.errors import MeshError
from meshnode.recovery import Reason

if TYPE_CHECKING:
    from meshnode.core.config.node import Config
    from meshnode.evaluation.results import Progress

CHUNK_BYTES = 64 * 1024

Show = Callable[[dict[str, Any]], None]
Examples = Iterable[Mapping[str, Any]]


def run_evaluation(
    program: str,
    examples: Examples,
    options: dict[str, Any],
    on_row: Show,
    *,
    node: NodeTarget,
    config: Config | None,
    keep: bool | None,
) -> dict[str, Any]:
    """Evaluate on a temporary node if there is a `config`, or else on a running one. Return the summary."""
    if config is not None:
        return _evaluate_in_process(program, examples, options, config, keep, on_row)
    return _evaluate_on_node(program, examples, options, node, keep, on_row)


def _evaluate_on_node(
    program: str, examples: Examples, options: dict[str, Any], node: NodeTarget, keep: bool | None, on_row: Show
) -> dict[str, Any]:
    """Evaluate on a running node, streaming the examples. For a stored run, "page" is its dashboard URL."""
    from meshnode.cli.runs.resume_hint import with_resume_hint
    from meshnode.core.host.node_registry import LocalNode, find_any

    try:
        target = node if isinstance(node, LocalNode) else find_any(node)
    except MeshError as error:
        if error.reason == Reason.NO_LOCAL_NODE:
            raise MeshError(f"{error}, or evaluate in this process with --app MODULE:ATTR") from None
        raise
    if keep:
        options = {**options, "keep": True}
    prefer = "rows=streamed, keep=no" if keep is False else "rows=streamed"
    chunks = request_chunks({"program": program, **options}, examples)
    run: str | None = None
    with with_resume_hint(lambda: run), progress_bar(program) as show:
        for line in post_lines(target, "/evaluate", chunks, prefer=prefer):
            if "row" in line:
                on_row(line["row"])
            elif "result" in line:
                result: dict[str, Any] = line["result"]
                for row in result.pop("results", ()):  # release 0.1.0 sends all rows at the end
                    on_row(row)
                return result | ({"page": f"{target.url}/runs/{result['run']}"} if "run" in result else {})
            elif line["progress"] is not None:
                run = line["progress"].get("run")
                show(line["progress"])
    raise AssertionError("the response stream must end with a result or an error")


def _evaluate_in_process(
    program: str, examples: Examples, options: dict[str, Any], config: Config, keep: bool | None, on_row: Show
) -> dict[str, Any]:
    """Evaluate on a temporary node, which joins the mesh as a client if there are seeds."""
    import msgspec

    from meshnode.cli.connection.temporary_node import run_temporary_node
    from meshnode.cli.runs.resume_hint import with_resume_hint
    from meshnode.core.logs import configure_logs
    from meshnode.core.runtime.event_loop import run
    from meshnode.core.text.json_text import to_json
    from meshnode.evaluation.results import row_with_its_run
    from meshnode.runs.store import default_url

    options = {**options, "keep": keep is not False}
    if keep:
        options["runs"] = default_url()
    if "state" in options:
        options["state"] = to_json(options["state"])
    configure_logs(config.log_level)
    run_id: str | None = None

    def note(progress: Progress) -> None:
        nonlocal run_id
        run_id = progress.run
        show(msgspec.to_builtins(progress))

    async def work() -> Any:
        async with run_temporary_node(config) as node:
            return await node.evaluate(
                program,
                examples,
                on_progress=note,
                on_row=lambda row: on_row(row_with_its_run(row)),
                keep_results=False,
                **options,
            )

    with with_resume_hint(lambda: run_id), progress_bar(program) as show:
        result: dict[str, Any] = run(work()).summary()
    return result


def request_chunks(options: dict[str, Any], examples: Examples) -> Iterator[bytes]:
    """Yield a request body of JSON lines: the options, then the examples."""
    from meshnode.core.text.json_text import to_json

    chunk = bytearray(to_json(options) + b"\n")
    yield bytes(chunk)
    chunk.clear()
    for example in examples:
        chunk += to_json(example) + b"\n"
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    if chunk:
        yield bytes(chunk)


def progress_bar(program: str) -> AbstractContextManager[Show]:
    """Show progress on a terminal, and only the reasons for waiting elsewhere."""
    return _rich_bar(program) if sys.stderr.isatty() else _no_bar()


@contextmanager
def _no_bar() -> Iterator[Show]:
    last_reason: str | None = None

    def show(progress: dict[str, Any]) -> None:
        nonlocal last_reason
        waiting = progress.get("waiting")
        if waiting and waiting != last_reason:
            print_status(waiting)
        last_reason = waiting

    yield show


@contextmanager
def _rich_bar(program: str) -> Iterator[Show]:
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[rate]}", markup=False),
        TextColumn("{task.fields[score]}", markup=False),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(program, total=None, rate="", score="")

        def show(progress: dict[str, Any]) -> None:
            failed = f", {progress['failed']} failed" if progress["failed"] else ""
            score = f"score {progress['score']:.2f}" if progress.get("scored", True) else "running"
            spent = f", {dollars(usd)}" if (usd := (progress.get("spent") or {}).get("usd")) else ""
            bar.update(
                task,
                completed=progress["done"],
                total=progress["total"],
                rate=f"{progress['rate']:.1f}/s",
                score=progress.get("waiting") or score + failed + spent,
            )

        yield show
