"""Runs the examples in the docstrings of the API reference, in the current folder and on this machine's mesh."""

import asyncio
import doctest
import sys
from pkgutil import resolve_name

import meshnode
from tests.docs.pages import reference_names


def examples():
    """Return the docstrings that have an example, by qualified name."""
    finder = doctest.DocTestFinder()
    found = {}
    for name in reference_names():
        documented = resolve_name(name)
        if callable(documented):
            found |= {test.name: test for test in finder.find(documented, globs={}) if test.examples}
    return found


def main():
    import dspy

    runner = doctest.DocTestRunner()
    for test in examples().values():
        test.globs = {"__name__": "__main__", "asyncio": asyncio, "dspy": dspy, "meshnode": meshnode}
        runner.run(test)
    return runner.failures


if __name__ == "__main__":
    sys.exit(main())
