"""Builds a dataset of standard library docstrings, each labeled with its module.

    python -m examples.docstrings --out data      writes data/train.jsonl and data/dev.jsonl

Each line is one example: {"docstring": "…", "answer": "json"}.

- Source files are parsed, never imported. Only public functions, classes and methods of public modules are used.
- Submodules are labeled with their package (`email.header` is `email`).
- Tests and separately packaged modules (IDLE, tkinter, distutils) are excluded.
- Whitespace is collapsed and doctest prompts are removed; at least 6 words must remain.
- Text is truncated to 400 characters at a word boundary.
- The module's own name is masked in any case, even inside identifiers: "EmailMessage" becomes "___Message".
- A docstring found in two modules is dropped; duplicates within a module count once.
- The 32 modules with the most docstrings are used, capped at 60 each so that none dominates the score.
- A seeded sample of 40 % of each module is the dev set; the rest is the training set.

The output is byte-identical for a given Python version but differs between versions. To get equal scores on different
machines, point DOCSTRINGS at the same files.
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import random
import re
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import TypedDict

SEED = 20_26
MODULES = 32
PER_MODULE = 60
MIN_WORDS = 6
MAX_CHARACTERS = 400
DEV_SHARE = 0.4
MIN_DEV = 500

_TESTS = {"test", "tests", "idle_test"}
_PACKAGED_SEPARATELY = {"distutils", "ensurepip", "idlelib", "lib2to3", "tkinter", "turtledemo"}
_NOT_THE_LIBRARY = {"site-packages", "dist-packages"}
_EXCLUDED = _TESTS | _PACKAGED_SEPARATELY | _NOT_THE_LIBRARY


class Example(TypedDict):
    """A docstring and the module it comes from."""

    docstring: str
    answer: str


def load(directory: Path | None = None) -> tuple[list[Example], list[Example]]:
    """Load (train, dev) from `directory` or DOCSTRINGS; generate them if neither is set."""
    if directory is None and "DOCSTRINGS" in os.environ:
        directory = Path(os.environ["DOCSTRINGS"])
    if directory is None:
        return split(collect(Path(sysconfig.get_paths()["stdlib"])))
    train, dev = (
        [json.loads(line) for line in (directory / name).read_text().splitlines()]
        for name in ("train.jsonl", "dev.jsonl")
    )
    return train, dev


def collect(library: Path) -> dict[str, list[str]]:
    """Return each module's unique docstrings, cleaned and masked, in sorted file order."""
    found: dict[str, dict[str, None]] = defaultdict(dict)  # module -> ordered set of docstrings
    for path in _public_files(library):
        module = path.relative_to(library).with_suffix("").parts[0]
        for docstring in _docstrings(path):
            text = clean(docstring, module)
            if len(text.split()) >= MIN_WORDS:
                found[module][text] = None
    owners: dict[str, int] = defaultdict(int)
    for texts in found.values():
        for text in texts:
            owners[text] += 1
    return {module: [text for text in texts if owners[text] == 1] for module, texts in found.items()}


def clean(docstring: str, module: str) -> str:
    """Collapse a docstring to one truncated line, remove doctest prompts and mask the module name."""
    text = " ".join(word for word in docstring.split() if word not in (">>>", "..."))
    if len(text) > MAX_CHARACTERS:
        text = text[:MAX_CHARACTERS].rpartition(" ")[0]
    # Match whole words and identifier parts, but not substrings such as "ast" in "fast".
    whole, part = re.escape(module), re.escape(module.capitalize())
    return re.sub(rf"(?<![A-Za-z])(?i:{whole})(?![a-z])|(?<=[a-z]){part}(?![a-z])", "___", text)


def split(texts: dict[str, list[str]]) -> tuple[list[Example], list[Example]]:
    """Return a seeded (train, dev) split. Raises SystemExit if there are too few docstrings."""
    populous = sorted(texts, key=lambda module: (-len(texts[module]), module))[:MODULES]
    rng = random.Random(SEED)
    train: list[Example] = []
    dev: list[Example] = []
    for module in sorted(populous):
        chosen = rng.sample(texts[module], min(PER_MODULE, len(texts[module])))
        examples = [Example(docstring=text, answer=module) for text in chosen]
        share = round(len(examples) * DEV_SHARE)
        dev += examples[:share]
        train += examples[share:]
    if len(dev) < MIN_DEV:
        raise SystemExit(
            f"this Python's library at {sysconfig.get_paths()['stdlib']} yields {len(dev)} dev examples, fewer than "
            f"{MIN_DEV}: its source files or docstrings are stripped; use another Python"
        )
    rng.shuffle(train)
    rng.shuffle(dev)
    return train, dev


def write(directory: Path) -> tuple[Path, Path]:
    """Write train.jsonl and dev.jsonl; returns their paths."""
    directory.mkdir(parents=True, exist_ok=True)
    paths = directory / "train.jsonl", directory / "dev.jsonl"
    for path, examples in zip(paths, split(collect(Path(sysconfig.get_paths()["stdlib"]))), strict=True):
        path.write_text("".join(json.dumps(example, ensure_ascii=False) + "\n" for example in examples))
    return paths


def _public_files(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        if path.stem in _EXCLUDED or (path.stem.startswith("_") and path.stem != "__init__"):
            continue
        if path.suffix == ".py":
            yield path
        elif path.is_dir():
            yield from _public_files(path)


def _docstrings(path: Path) -> Iterator[str]:
    try:
        tree = ast.parse(path.read_bytes())
    except SyntaxError, ValueError:
        return  # some library files are deliberately invalid
    pending: list[ast.AST] = [tree]
    while pending:
        node = pending.pop(0)
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                if child.name.startswith("_") and not child.name.endswith("__"):
                    continue
                if docstring := ast.get_docstring(child):
                    yield docstring
                if isinstance(child, ast.ClassDef):
                    pending.append(child)
            elif isinstance(child, ast.If | ast.Try):
                pending.append(child)


def main(arguments: list[str] | None = None) -> None:
    """Run the command-line interface."""
    parser = argparse.ArgumentParser(prog="python -m examples.docstrings", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--out", type=Path, required=True, metavar="DIR", help="output directory for the dataset")
    for path in write(parser.parse_args(arguments).out):
        lines = path.read_text().splitlines()
        modules = {json.loads(line)["answer"] for line in lines}
        sys.stdout.write(f"{path}: {len(lines)} examples of {len(modules)} modules\n")


if __name__ == "__main__":
    main()
