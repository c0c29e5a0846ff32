"""The map job that both systems run. It uses only the standard library."""

import time
from itertools import pairwise


def label(row):
    """Log the execution, wait as long as a model would, and return a label."""
    if row["log"]:
        with open(row["log"], "a") as log:
            log.write(f"{row['id']} {time.time()}\n")
    if row["latency_s"]:
        time.sleep(row["latency_s"])
    return {"label": row["id"] % 3}


def rows(count, latency_s=0.0, log=""):
    return ({"id": number, "latency_s": latency_s, "log": str(log)} for number in range(count))


def executions(log):
    """Return (row id, start time) of each execution so far."""
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return [(int(number), float(at)) for number, at in map(str.split, lines)]


def describe_kill(log, total):
    """Summarize the executions of a job during which a process was killed."""
    started = executions(log)
    distinct, times = len({number for number, _ in started}), sorted(at for _, at in started)
    pause_s = max(later - earlier for earlier, later in pairwise(times))
    return f"{distinct} of {total} rows ran, {len(started) - distinct} repeated, longest pause {pause_s:.1f} s"
