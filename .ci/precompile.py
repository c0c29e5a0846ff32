"""Compiles meshnode, its tests and the packages that they import, on all cores.

Otherwise the first tests would compile them, often in several processes at once and while their timeouts run. Importing
them compiles about half as many files as `compileall` would. This is only an optimization, so failures are ignored.
"""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

COMMANDS = (
    ("-c", "import openai.resources, litellm, dspy"),
    ("-c", "import anthropic.resources"),
    ("-c", "import pandas, pyarrow.parquet, openpyxl, sqlalchemy, psycopg, redis, hypothesis.stateful, xdist"),
    ("-m", "compileall", "-q", "channels", "consensus", "meshnode"),
    ("-m", "pytest", "--collect-only", "-p", "no:cacheprovider"),
)


def run(arguments: tuple[str, ...]) -> None:
    """Run Python. The variable keeps LiteLLM from downloading its price list."""
    environment = os.environ | {"LITELLM_LOCAL_MODEL_COST_MAP": "true", "PYTHONDONTWRITEBYTECODE": ""}
    subprocess.run([sys.executable, *arguments], env=environment, capture_output=True)


if __name__ == "__main__":
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        pool.map(run, COMMANDS)
