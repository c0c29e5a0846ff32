"""Ray's rate of tasks that return at once, on one node with the default configuration. Prints JSON.

`benchmarks.coordinator` runs this with the Python that has Ray. The CPU time is that of the driver, which owns and
submits the tasks as a coordinator does. It leaves out the raylet, which schedules them, and the workers.
"""

import argparse
import json
import subprocess
import time


def main():
    import ray

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--in", help=argparse.SUPPRESS)
    options = parser.parse_args()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    ray.init(_node_ip_address="127.0.0.1", include_dashboard=False, logging_level="error")

    @ray.remote
    def predict(_example):
        return {"answer": "7"}

    def measure(count):
        examples = [{"question": f"question {number}", "answer": "7"} for number in range(count)]
        started, cpu_s = time.perf_counter(), time.process_time()
        assert len(ray.get([predict.remote(example) for example in examples])) == count
        return count / (time.perf_counter() - started), count / (time.process_time() - cpu_s)

    measure(200)  # starts the workers
    rounds = [measure(options.tasks) for _ in range(options.rounds)]
    ray.shutdown()
    print(json.dumps({f"Ray {ray.__version__}, nothing stored": rounds}))


if __name__ == "__main__":
    main()
