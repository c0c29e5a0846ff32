"""Time and peak memory of `meshnode runs rescore`, against a script that rescores a JSON Lines file.

python -m benchmarks.rescoring [ROWS]
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from meshnode.core.serialization import pack
from meshnode.evaluation.dataset import digest_of
from meshnode.evaluation.results import Row
from meshnode.evaluation.stored_row import to_finished
from meshnode.storage import open_runs

APP = """
import meshnode
from meshnode.evaluation.metrics import number

app = meshnode.App()
app.program("qa")(lambda: lambda inputs: 1 / 0)
app.metric("own")(lambda example, prediction, trace=None: number(example, prediction))
"""
BASELINE = """
import json
from meshnode.evaluation.metrics import number

total = count = 0
with open("rows.jsonl") as rows, open("scored.jsonl", "w") as out:
    for row in map(json.loads, rows):
        row["score"] = number(row["example"], row["prediction"])
        total, count = total + row["score"], count + 1
        out.write(json.dumps(row) + "\\n")
print(json.dumps({"score": 100 * total / count}))
"""
RESCORE = ("-m", "meshnode", "runs", "rescore", "source", "--json")
COMMANDS = {
    "script over JSON Lines": ("-c", BASELINE),
    "built-in metric": (*RESCORE, "--metric", "number"),
    "app metric, in a worker": (*RESCORE, "--metric", "own", "--app", "app:app"),
}


def write_rows(folder: Path, count: int) -> None:
    """Store a run in which three of four predictions are right, and write the same rows as JSON Lines."""
    store = open_runs(f"sqlite:///{folder}/runs.db")
    store.create_run("qa", settings={"metric": "exact"}, run_id="source")
    with (folder / "rows.jsonl").open("w") as lines:
        for start in range(0, count, 1000):
            batch = []
            for index in range(start, min(count, start + 1000)):
                example = {
                    "question": f"A shop sells {index} boxes of 6 eggs. How many eggs is that?",
                    "answer": 6 * index,
                }
                steps = f"There are {index} boxes, and each holds 6 eggs, so we multiply the two numbers. " * 3
                prediction = {"answer": f"{steps}The answer is {6 * index + (index % 4 == 0)}."}
                lines.write(json.dumps({"example": example, "prediction": prediction}) + "\n")
                packed = pack(example)
                batch.append(to_finished(Row(index, 0.0, prediction, example=packed), digest_of(packed)))
            store.add_finished("source", batch)
    store.end_run("source", "done", {"score": 0.0, "examples": count})
    store.close()


def measure(folder: Path, arguments: tuple[str, ...]) -> tuple[float, float]:
    """Return a command's seconds, and the peak memory of its largest process in MB."""
    environment = {**os.environ, "MESHNODE_RUNS": f"sqlite:///{folder}/runs.db"}
    started = time.perf_counter()
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        peak = os.wait4(process.pid, 0)[2].ru_maxrss
    assert json.loads(output)["score"] == 75, output
    return time.perf_counter() - started, peak / (1e6 if sys.platform == "darwin" else 1e6 / 1024)


def main() -> None:
    most = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
    for count in (most // 4, most):
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            (folder / "app.py").write_text(APP)
            write_rows(folder, count)
            results = {label: measure(folder, arguments) for label, arguments in COMMANDS.items()}
        baseline_s = next(iter(results.values()))[0]
        for label, (seconds, megabytes) in results.items():
            print(f"{count:>9,} rows  {label:<25} {seconds:6.1f} s  {seconds / baseline_s:4.1f}x  {megabytes:4.0f} MB")


if __name__ == "__main__":
    main()
