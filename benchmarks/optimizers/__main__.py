"""Runs the optimization benchmarks: `python -m benchmarks.optimizers [--quick] [--data DIRECTORY] [NAME...]`.

Each also runs on its own, and its module docstring names the public files that it reads from DIRECTORY. They use
recorded results, stubs or the embedded model, so they show scheduling and statistics, not how well real models learn.
"""

import argparse
import subprocess
import sys

#: Modules of this package. Each accepts --quick and --data, and skips the parts whose files are missing.
PARTS: list[str] = ["racing", "few_shot", "target", "instructions", "gepa_budgets"]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.optimizers", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(PARTS)}; all by default")
    parser.add_argument("--quick", action="store_true", help="use few seeds")
    parser.add_argument("--data", metavar="DIRECTORY", help="the directory with the public files")
    options = parser.parse_args()
    if unknown := set(options.names) - set(PARTS):
        parser.error(f"there is no benchmark {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    arguments = ["--quick"] * options.quick + (["--data", options.data] if options.data else [])
    codes = []
    for name in options.names or PARTS:
        print(f"\n-- {name}", flush=True)
        codes.append(subprocess.run([sys.executable, "-m", f"benchmarks.optimizers.{name}", *arguments]).returncode)
    return int(any(codes))


if __name__ == "__main__":
    sys.exit(main())
