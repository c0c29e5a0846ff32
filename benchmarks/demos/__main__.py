"""Measures the cost of a round of demo selection."""

import sys

from benchmarks.demos import figures

if __name__ == "__main__":
    print(figures.report(figures.SIZES[:2] if "--quick" in sys.argv else figures.SIZES))
