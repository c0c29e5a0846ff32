"""Demo output: progress bars on a terminal, plain lines otherwise."""

from __future__ import annotations

import contextlib
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Bar
from rich.table import Table

if TYPE_CHECKING:
    from meshnode.evaluation.results import EvaluationResult, Progress
    from meshnode.jobs.reader import JobResult
    from meshnode.optimization.demos import RoundProgress
    from meshnode.optimization.results import HeldOut

LABEL = 12
CHANNELS = {
    "inference": "program runs and model requests",
    "coordination": "Raft, votes and membership",
    "telemetry": "progress and status",
    "real_time": "load and live values",
}


class Report:
    """Prints to a console, by default stdout."""

    def __init__(self, console: Console | None = None) -> None:
        self._console = console or Console(highlight=False)

    def title(self, nodes: int) -> None:
        """Print the heading."""
        self._console.print(
            f"\n[bold]meshnode[/bold]: {nodes} nodes share a variable, select demos and run a job; some are killed\n"
        )

    def data(self, examples: int, modules: int, chance: float) -> None:
        """Describe the task. `chance` is the score of always predicting the most frequent module."""
        version = ".".join(map(str, sys.version_info[:3]))
        self._line("task", "name the standard library's module that a docstring comes from")
        self._line("data", f"{examples} docstrings of Python {version}, {modules} modules; chance is {chance:.1f} %")

    def model(self, base: str, latency_s: float | None) -> None:
        """Describe the model. `latency_s` is None unless it is the embedded model."""
        if latency_s is None:
            self._line("model", base)
        else:
            self._line("model", f"embedded model at {base}, {latency_s * 1000:.0f} ms per response")
            self._line("", "not an LLM: it returns the label of the nearest example in the prompt")

    def mesh(self, nodes: int, seconds: float, seed: str) -> None:
        """Report that the mesh has formed."""
        message = f"{nodes} node processes joined by the seed {seed}; all alive after {seconds:.1f} s\n"
        self._line("mesh", message)

    def leader_killed(self, name: str, value: float) -> None:
        """Report a write, and the death of the leader that committed it."""
        self._line("variable", f"a laptop set temperature to {value}; then [red]the leader, {name}, got SIGKILL[/red]")

    def leader_replaced(self, name: str, seconds: float, value: float) -> None:
        """Report the election, and the value after it."""
        self._line("", f"{name} leads after {seconds:.1f} s, and [green]temperature is still {value}[/green]")

    def caught_up(self, name: str, value: float) -> None:
        """Report what the restarted node reads."""
        self._line("", f"{name} restarted, and reads the {value} that was set while it was down\n")

    def round_phases(self) -> Callable[[str, RoundProgress], None]:
        """Return a subscriber that reports when the first node reaches the vote."""
        voters: set[str] = set()

        def receive(node_id: str, progress: RoundProgress) -> None:
            if progress.phase == "vote" and not voters:
                voters.add(node_id)
                self._line("selection", f"the nodes proposed {progress.candidates} candidates, scored them, and vote")

        return receive

    def selection_score(self, result: EvaluationResult, modules: int) -> None:
        """Print the held-out score of the selected demos."""
        self._line("score", f"{result.score:.1f} on {result.examples} held-out docstrings of their {modules} modules")

    def selected(self, demos: Sequence[Mapping[str, Any]], examples: int, signers: int, validators: int) -> None:
        """Report an agreed selection, with its first demos."""
        agreed = f"[green]the nodes agreed on {len(demos)} of {examples} examples[/green]"
        self._line("demos", f"{agreed}; {signers} of {validators} signed the proof")
        for demo in demos[:3]:
            self._line("", escape(f"{demo['answer']}: {textwrap.shorten(demo['docstring'], 60)}"))

    def channels(self, nodes: Sequence[Mapping[str, Any]]) -> None:
        """Print what the nodes have sent on each channel, given their channel statistics."""
        table = Table("  channel", "carries", box=box.SIMPLE_HEAD, pad_edge=False)
        table.add_column("messages", justify="right")
        table.add_column("bytes", justify="right")
        for name, purpose in CHANNELS.items():
            totals = (sum(node[name][key] for node in nodes) for key in ("sent", "bytes_sent"))
            table.add_row(f"  {name}", purpose, *(f"{total:,}" for total in totals))
        self._console.print(table)

    def killed(self, name: str, done: int) -> None:
        """Report which node was killed, and when."""
        self._line("", f"[red]{name} got SIGKILL[/red] after {done} examples; it coordinated the run")

    def submitted(self, run: str, copies: Sequence[str]) -> None:
        """Report where a detached run is stored."""
        self._line("submitted", f"detached run {run}, stored on {' and '.join(copies)}")

    def took_over(self, name: str, resumed: int) -> None:
        """Report which node finished the run."""
        self._line("", f"{name} took over, and reused {resumed} stored rows")

    @contextlib.contextmanager
    def progress(self, label: str, total: int) -> Iterator[Callable[[Progress], None]]:
        """Yield a progress callback that draws a bar, or prints a line every 20 % without a terminal."""
        if not self._console.is_terminal:
            yield self._fifths(label, total)
            return
        columns = (
            TextColumn(f"  {label:<{LABEL}}"),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TextColumn("{task.fields[figures]}"),
            TimeElapsedColumn(),
        )
        with Bar(*columns, console=self._console) as bar:
            task = bar.add_task(label, total=total, figures="")

            def step(progress: Progress) -> None:
                stats = f"score {progress.score:5.2f}  {progress.rate:4.0f}/s"
                bar.update(task, completed=progress.done, figures=stats)

            yield step

    def shares(self, result: EvaluationResult, names: Iterable[str], *, killed: str) -> None:
        """Print the number of examples each node evaluated."""
        table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
        table.add_column("  node")
        table.add_column("examples", justify="right")
        table.add_column("share", justify="right")
        table.add_column("")
        for name, done in sorted((dict.fromkeys(names, 0) | result.nodes).items()):
            table.add_row(
                f"  {name}", str(done), f"{100 * done / result.examples:.1f} %", "killed" if name == killed else ""
            )
        self._console.print(table)

    def results(self, mesh: EvaluationResult, local: EvaluationResult) -> None:
        """Print a table of the distributed and local results."""
        table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
        table.add_column("  evaluated")
        for column in ("score", "examples", "failed", "retries"):
            table.add_column(column, justify="right")
        for label, result in (("on the mesh", mesh), ("locally", local)):
            table.add_row(
                f"  {label}",
                f"{result.score:.2f}",
                *map(str, (result.examples, result.failed, result.retries)),
            )
        self._console.print(table)

    def verdict(self, mesh: EvaluationResult, local: EvaluationResult, *, differing: int) -> bool:
        """Print the comparison; return True if no example failed and the scores are equal."""
        for result in (mesh, local):
            if result.failed:
                error = next(row.error for row in result.results if row.error is not None)
                self.note(f"{result.failed} of {result.examples} examples failed; first error: {error.message}")
                return False
        if mesh.score != local.score:
            message = (
                f"  [red]The scores differ: {mesh.score:.2f} and {local.score:.2f}[/red], in "
                f"{differing} of {mesh.examples} predictions. The embedded model is deterministic, but "
                "other models may not be.\n"
            )
            self._console.print(message, soft_wrap=True)
            return False
        same = "and so is every single prediction" if not differing else f"though {differing} predictions differ"
        message = f"  [green]The scores are equal to the last digit: {mesh.score:.2f}[/green], {same}.\n"
        self._console.print(message, soft_wrap=True)
        return True

    def dspy_score(self, label: str, program: str, score: float, examples: int, seconds: float) -> None:
        """Print a DSPy program's score."""
        self._line(label, f"{program:<14} score {score:5.2f}  of {examples} examples, {seconds:.1f} s")

    def dspy_compiled(self, demos: int, train: int, seconds: float) -> None:
        """Print the result of `mesh.BootstrapFewShot`."""
        self._line("", f"mesh.BootstrapFewShot chose {demos} demos from {train} examples in {seconds:.1f} s")

    def dspy_verdict(self, figures: Mapping[str, int], saved: str, checked: int, *, same: bool, rose: bool) -> None:
        """Report where the forward calls ran and whether plain DSPy agrees."""
        ran = f"{figures.get('mesh', 0)} forwards ran on the nodes, {figures.get('here', 0)} here"
        self._line("", f"{ran}; saved as {saved}")
        if not rose:
            self.note("the compiled program scores no higher")
        if not same:
            self.note(f"plain DSPy with {saved} predicts something else")
        elif rose:
            message = (
                f"  [green]Plain DSPy loads {saved} and predicts the same[/green], checked on {checked} examples.\n"
            )
            self._console.print(message, soft_wrap=True)

    def models(self, model: str, nodes: Sequence[str], base: str, missing: str | None) -> None:
        """Introduce the failover demo. `missing` is the reason no real model is available, or None."""
        self._console.print("[bold]meshnode[/bold]: two nodes serve one model; one server is killed mid-run\n")
        if missing is None:
            self._line("model", "SmolLM2, a small language model, served by llama.cpp on each node")
        else:
            self._line("model", f"embedded model on each node (`make demo-llm` uses a real LLM): {missing}")
        self._line("nodes", f"{' and '.join(nodes)} serve it as {model!r}; a third node is the gateway")
        self._line("client", f"openai.AsyncOpenAI(base_url={base!r}), without retries")

    def server_killed(self, node: str, pid: int, done: int) -> None:
        """Report which model server was killed, and when."""
        self._line("", f"[red]{node}'s server (pid {pid}) got SIGKILL[/red] after {done} answers")

    def calls(self, by_node: Mapping[str, int], tokens: int, seconds: float, errors: Sequence[str]) -> None:
        """Print the calls per node and any failures."""
        shares = ", ".join(f"{node} {calls}" for node, calls in sorted(by_node.items()))
        total = sum(by_node.values())
        self._line("answers", f"{shares}; {tokens} tokens in {seconds:.1f} s")
        if errors:
            self.note(f"{len(errors)} of {total + len(errors)} calls failed; first error: {errors[0]}")
        else:
            self._console.print(f"  [green]No call failed[/green]: {total} of {total} were answered.\n")

    def job(self, run: str, hosts: int) -> None:
        """Introduce the job demo."""
        self._console.print("[bold]meshnode[/bold]: a laptop submits a DSPy script; its host is killed mid-run\n")
        self._line("script", "examples/job/tune.py, plain DSPy with dspy.LM('openai/gpt-4o-mini')")
        self._line("model", "a stand-in, not an LLM: it returns the label of the nearest example in the prompt,")
        self._line("", "so it gains from more and better demos, and says nothing about a real model's gain")
        self._line("submitted", f"job {run}, to a mesh of {hosts} hosts")

    def host_killed(self, name: str, responses: int) -> None:
        """Report which job host was killed, and when."""
        self._line("", f"[red]{name} got SIGKILL[/red] after {responses} responses")

    def job_done(self, result: JobResult, received: int) -> None:
        """Print what the restart cost. `received` is the number of requests that reached the vendor."""
        replay = result.replay
        self._line(
            "", f"{result.host} restarted the script, and replayed {replay.replayed} of {replay.recorded} responses"
        )
        repeated = received - replay.replayed - replay.requested
        self._line("paid again", f"{repeated} of {received} requests; a response in flight dies with its host")

    def job_scores(self, before: float, after: float, examples: int) -> None:
        """Print the scores that the job's script measured."""
        self._line("score", f"{before:.1f} before, {after:.1f} after, on {examples} held-out examples")

    def job_saved(self, gain: float, size: int) -> None:
        """Report that the optimized program was downloaded."""
        message = (
            f"  [green]The laptop has best.json[/green] ({size:,} bytes), which scores {gain:.1f} points higher.\n"
        )
        self._console.print(message, soft_wrap=True)

    def note(self, why: str) -> None:
        """Print the reason the demo is stopping early."""
        self._console.print(f"  [red]{escape(why)}[/red]", soft_wrap=True)

    def llm_task(self, server: str, labels: Sequence[str], train: int, dev: int, test: int) -> None:
        """Print the heading of the demo with a real model."""
        self._console.print("\n[bold]meshnode[/bold]: a real model gets better; the coordinator is killed mid-search\n")
        self._line("task", f"name the intent of a request: {', '.join(labels)}")
        self._line("data", f"model-labeled requests: {train} for demos, {dev} to score on, {test} held out")
        self._line("model", f"SmolLM2 with 135 million parameters, on {server}, with one thread")

    def trial_done(self, done: int, total: int, best: float | None, owner: str) -> None:
        """Report a search's progress."""
        self._line("search", f"{done} of {total} trials, coordinated by {owner}; best score {best or 0:.1f}")

    def search_killed(self, name: str, pid: int) -> None:
        """Report that a search has lost its coordinator."""
        self._line("", f"[red]{name} (pid {pid}) got SIGKILL[/red]")

    def llm_scores(
        self, scores: Mapping[str, EvaluationResult], random_sets: Sequence[float], held_out: HeldOut, seconds: float
    ) -> None:
        """Print the held-out scores, and the result's improvement over the base and over the mean random set."""
        self._console.print()
        for position, (name, result) in enumerate(scores.items()):
            low, high = result.interval or (0.0, 100.0)
            text = f"{name:<14}{result.score:5.1f}  (95 % interval {low:.1f} to {high:.1f})"
            self._line("" if position else "held out", text)
        mean = fmean(random_sets)
        self._line(
            "", f"{'random demos':<14}{mean:5.1f}  (mean of {len(random_sets)} sets, each on a part of the examples)"
        )
        low, high = held_out.difference_interval
        verdict = "established" if held_out.established else "not established"
        self._line("improvement", f"{held_out.score - mean:+.1f} over the mean of the random sets")
        self._line("", f"{held_out.difference:+.1f} over no demos ({low:+.1f} to {high:+.1f}); {verdict}")
        self._line("", "constrained decoding lowers the score without demos, and so inflates that difference")
        self._line("time", f"{seconds:.0f} s")

    def _line(self, label: str, text: str) -> None:
        # soft_wrap keeps lines intact in a pipe; a terminal wraps them itself.
        self._console.print(f"  [dim]{label:<{LABEL}}[/dim]{text}", soft_wrap=True)

    def _fifths(self, label: str, total: int) -> Callable[[Progress], None]:
        next_at = 1

        def step(progress: Progress) -> None:
            nonlocal next_at
            if progress.done * 5 >= next_at * total:
                next_at = progress.done * 5 // total + 1
                stats = f"{progress.done:4d}/{total}  score {progress.score:5.2f}  {progress.rate:4.0f}/s"
                self._line(label, stats)

        return step
