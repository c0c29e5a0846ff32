"""Which changes by a script's main block keep its program from running in a worker."""

import os
import sys
from contextlib import nullcontext
from unittest import mock

import pytest

import meshnode
from meshnode.errors import UnknownMethod
from meshnode.jobs.workspace import worker_variables
from meshnode.programs import script_state
from meshnode.programs.app import load_app
from meshnode.programs.app_import import MAIN_AGAIN

SCRIPT = """
import argparse, dataclasses, enum, functools, logging, os, pathlib, re, sys, threading
import meshnode, state_options
app = meshnode.App()

class Tone(enum.Enum):
    DRY = 1
    WARM = 2

@dataclasses.dataclass
class Settings:
    k: int = 1

STYLE, TONE, SETTINGS, ARGS, WORDS = "plain", Tone.DRY, Settings(), argparse.Namespace(n=1), {"a", "b"}
CORPUS, PATTERN, HERE = list(range(5000)), re.compile("a"), pathlib.Path(__file__).parent
LOCK, LOG, clean = threading.Lock(), logging.getLogger(__name__), lambda text: text
SETTINGS.graph = [[] for _ in range(30)]
for node in SETTINGS.graph:
    node += SETTINGS.graph

@functools.cache
def helper():
    return STYLE, TONE, SETTINGS, ARGS, WORDS, CORPUS, PATTERN, LOCK, LOG, clean, LATER, state_options.K

class Program:
    limit = 1
    def __call__(self, inputs):
        return helper(), inputs.result, os.getenv("MOOD"), os.getenv("TZ"), sys.argv, open(HERE / f"{inputs}.txt")

@app.program("p")
def build():
    return Program()
"""


@pytest.mark.parametrize(
    ("main", "named"),
    [
        ("result = 1; os.environ['TZ'] = 'other'; (HERE / 'out.json').write_text('1')", None),
        ("STYLE = 'careful'", "STYLE"),
        ("LATER = 1", "LATER"),
        ("TONE = Tone.WARM", "TONE"),
        ("SETTINGS.k = 2", "SETTINGS"),
        ("ARGS.n = 2", "ARGS"),
        ("WORDS.add('c')", "WORDS"),
        ("CORPUS[-1] = 0", "CORPUS"),
        ("PATTERN = re.compile('b')", "PATTERN"),
        ("clean = lambda text: text.lower()", "clean"),
        ("Program.limit = 2", "Program.limit"),
        ("state_options.K = 2", "state_options.K"),
        ("os.environ['MOOD'] = 'good'", "MOOD"),
        ("sys.argv.append('more')", "command line"),
        ("(HERE / 'prompt.txt').write_text('longer')", "prompt.txt"),
        ("(HERE / 'new.txt').write_text('new')", "new.txt"),
    ],
)
def test_a_worker_declines_a_program_only_if_something_that_it_reads_differs(tmp_path, monkeypatch, main, named):
    def load(name):
        (folder := tmp_path / name).mkdir()
        for file, text in {"job.py": SCRIPT, "state_options.py": "K = 1", "prompt.txt": "old"}.items():
            (folder / file).write_text(text)
        monkeypatch.chdir(folder)
        monkeypatch.syspath_prepend(folder)
        monkeypatch.setattr(sys, "argv", ["job.py"])
        monkeypatch.setenv("_MESHNODE_JOB_FOLDER", str(folder))
        sys.modules.pop("state_options", None)
        return load_app(f"{folder}/job.py:app")

    monkeypatch.setattr(script_state, "_at_import", {})
    app = load("script")
    with mock.patch.dict(os.environ):
        exec(main, vars(sys.modules[MAIN_AGAIN]))
        wanted = script_state.snapshot(app, "program p")
    app = load("worker")
    with mock.patch.dict(os.environ, worker_variables([])):
        script_state.record_import(app)
        with pytest.raises(UnknownMethod, match=named) if named else nullcontext():
            script_state.require_same(app, "program p", wanted)


def test_calls_reread_a_slow_collection_only_if_its_length_changes(monkeypatch):
    monkeypatch.setattr(script_state, "SLOW_BULK_S", -1)
    monkeypatch.setattr(script_state, "BULK_SHARE", 1e-12)
    monkeypatch.setattr(script_state, "_slow_bulk", {})
    corpus = [{number} for number in range(2000)]
    limit = [1]
    app = meshnode.App()
    app.program("p")(lambda: (corpus, limit))
    seen = []

    def is_new(*, is_for_call=True):
        seen.append(script_state.snapshot(app, "program p", is_for_call=is_for_call))
        return seen[-1] not in seen[:-1]

    assert is_new()
    corpus[0] = {-1}
    assert not is_new()
    assert is_new(is_for_call=False)
    corpus.append({-2})
    assert is_new()
    limit[0] = 2
    assert is_new()
