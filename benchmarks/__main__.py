"""Runs all benchmarks, or the named ones, and prints a summary: `python -m benchmarks [--quick] [NAME...]`.

Each also runs on its own (`python -m benchmarks.rpc`) and is described in its module docstring.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import subprocess
import sys
import time

#: Benchmarks in the order they run: their arguments for a quick run, and what they measure.
ALL: dict[str, tuple[list[str], str]] = {
    "rpc": (["1"], "full-stack RPC vs. nats-py and pyzmq"),
    "channels": (["1"], "real_time latency and bulk throughput vs. plain pyzmq"),
    "isolation": (["--quick"], "effect of flooding one channel on the others"),
    "urgent": ([], "queueing delay of urgent messages under bulk load"),
    "live": (["10"], "time until another node shows a change vs. a gossip event"),
    "encryption": (["1"], "encryption overhead"),
    "consensus": ([], "writes and reads of the replicated log"),
    "consensus.leases": (["1000", "5"], "CPU time of the leader while 1,000 nodes renew their leases"),
    "consensus.handover": (["5", "2"], "handover of a held name vs. etcdctl lock"),
    "variables": (["1"], "shared variables in Redis vs. plain redis-py"),
    "gossip": ([], "gossip convergence, idle traffic and failure detection"),
    "scale": (["10", "100"], "bytes and CPU per node in simulated meshes with models, leases and churn"),
    "scale.real": (["12"], "the simulator vs. real nodes"),
    "idle": (["10"], "resource usage of idle nodes"),
    "evaluation": ([], "evaluation on one node and on several"),
    "coordinator": (["--examples=30000", "--rounds=1"], "one coordinator on 1,000 stub nodes vs. Ray"),
    "batch": (["--rows=480", "--rounds=1", "--scale-rows=20000"], "detached runs: overhead, failover and scale"),
    "jobs": (["--rounds=1", "--metric-calls=200", "--responses=10000"], "jobs: start, overhead, replay and failover"),
    "jobs.economy": (["--examples=20"], "simulated bills of DSPy scripts with and without economy mode"),
    "budgets": (["exec"], "time and bill of 32 concurrent requests with and without an ample budget"),
    "promotion": (["5"], "time until five nodes under load serve a promotion vs. a variable"),
    "relay": (["1"], "an outbound-only worker vs. a directly connected one"),
    "rescoring": (["10000"], "rescoring a stored run vs. a script over JSON Lines"),
    "backup": (["100"], "a backup of a running mesh vs. sqlite3 .backup"),
    "workers": ([], "worker processes"),
    "ecosystems": (["1"], "a call through several roles vs. a single program"),
    "demos": (["--quick"], "the cost of a round of demo selection"),
    "optimizers": (["--quick"], "scores, calls and dollars of optimization vs. other optimizers"),
    "models": (["--seconds", "1"], "model gateway vs. nginx, smg and vllm-router"),
    "models.routing": (["--seeds", "1"], "cache-aware routing vs. smg and vllm-router"),
    "models.llama_cache": ([], "cached tokens on two llama.cpp servers vs. round robin"),
    "models.ollama_streams": (["1"], "32 streams through the gateway vs. directly from Ollama"),
    "api_keys": ([], "API key check with 10,000 keys"),
    "spans": ([], "tracing overhead"),
}


def found(name: str) -> bool:
    spec = importlib.util.find_spec(f"benchmarks.{name}")
    if spec is None:
        return False
    package = spec.submodule_search_locations is not None
    return not package or importlib.util.find_spec(f"benchmarks.{name}.__main__") is not None


def main() -> int:
    here = [name for name in ALL if found(name)]
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description="Run the benchmarks.")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(here)}; all by default")
    parser.add_argument("--quick", action="store_true", help="run one short round where supported")
    options = parser.parse_args()
    unknown = set(options.names) - set(here)
    if unknown:
        parser.error(f"there is no benchmark {', '.join(sorted(unknown))}; there are {', '.join(here)}")
    lines, failed = [], False
    for name in options.names or here:
        quick, what = ALL[name]
        print(f"\n== {name}: {what}", flush=True)
        begin = time.monotonic()
        code = subprocess.run(
            [sys.executable, "-m", f"benchmarks.{name}", *(quick if options.quick else [])]
        ).returncode
        failed = failed or code != 0
        lines.append(f"  {name:<18} {time.monotonic() - begin:>5.0f} s   {'done' if code == 0 else f'failed ({code})'}")
    print(f"\nload now {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores; results from a busy machine are unreliable")
    print("\n".join(lines))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
