"""Crosses styles of metric with sources of data, and compares the scores with plain DSPy's and the releases'."""

import contextlib
import copy
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.compatibility.mixed_mesh import Mesh

from .program import RIGHT_SCORES, SOURCES, Reader, data_of
from .score import scores_of
from .styles import FOR_OBJECTS, STYLES

pytestmark = pytest.mark.xdist_group("metric styles")

#: The styles that worked in a release, but conflict with plain DSPy on the same rows. The changelog lists them.
CHANGED = {
    "38d8a14": {"examples": {"str"}},
    "f899c65": {
        "examples": {"enum_as_text"},
        "jsonl": {"enum_as_text", "is_in_partial", "printed", "leaves"},
        "pandas": {"enum_as_text", "is_in_partial", "printed", "is_none", "truth"},
        "csv": {"enum_as_text", "is_in_partial", "printed", "is_none", "truth", "split_if_text", "top"},
    },
}


def misjudged(source):
    """Return the styles that need the option, because the frozen guess of 0.8.0 gives them objects."""
    return set() if source == "examples" else {"text_beside_is"}


def score_alone(metric, example, prediction):
    try:
        return float(metric(example, copy.deepcopy(prediction)))
    except (TypeError, ValueError, LookupError, AttributeError, SyntaxError):
        return 0.0  # as in `dspy.Evaluate`


def scores_alone(source, folder):
    _, examples = data_of(source, folder)
    runs = [(one, Reader()(**one.inputs())) for one in examples]  # only once, because a call is slow in DSPy 3.4
    return {name: [score_alone(metric, *run) for run in runs] for name, metric in STYLES.items()}


def failures(mesh, data, metrics):
    """Return for each metric with wrong scores whether its run has named the option."""
    results = {name: mesh.evaluate("read", data, metric=metric, keep=False) for name, metric in metrics.items()}
    return {name: "labels=" in str(one.warnings) for name, one in results.items() if scores_of(one) != RIGHT_SCORES}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("labels", ["typed", "written"])
@pytest.mark.parametrize("passed_as", ["name", "function"])
def test_with_the_option_every_style_scores_as_in_plain_dspy(passed_as, labels, source, mesh, tmp_path):
    expected = scores_alone("examples" if labels == "typed" else source, tmp_path)
    data, _ = data_of(source, tmp_path)
    if passed_as == "name":
        result = mesh.evaluate("read", data, metric=["exact", *(f"{name}.{labels}" for name in STYLES)])
    else:
        result = mesh.evaluate("read", data, metric=["exact", *STYLES.values()], labels=labels)
    columns = list(zip(*(row.scores.values() for row in result.results), strict=True))[1:]
    assert dict(zip(STYLES, map(list, columns), strict=True)) == expected
    assert "labels=" not in str(result.warnings)
    assert "not a valid" not in str(result.warnings)
    if labels == "typed":
        assert all(expected[name] == RIGHT_SCORES for name in FOR_OBJECTS)


@pytest.mark.sweep
@pytest.mark.parametrize("source", SOURCES[::-1])
@pytest.mark.parametrize("passed_as", ["name", "function"])
def test_without_the_option_a_style_is_right_or_warns(passed_as, source, mesh, tmp_path):
    right_alone = {name for name, scores in scores_alone(source, tmp_path).items() if scores == RIGHT_SCORES}
    metrics = {name: name if passed_as == "name" else STYLES[name] for name in sorted({*right_alone, *FOR_OBJECTS})}
    failed = failures(mesh, data_of(source, tmp_path)[0], metrics)
    assert [name for name, has_warned in failed.items() if not has_warned] == []
    if (passed_as, source) == ("function", "examples"):  # the caller's own model has another class than a view
        assert failed.keys() == {"same_class"}
    else:
        assert failed.keys() & right_alone == misjudged(source)


@pytest.mark.parametrize("source", SOURCES)
def test_only_an_ambiguous_use_warns(source, mesh, tmp_path):
    data, _ = data_of(source, tmp_path)
    clear = ["equal", "equal_lists", "members", "overlap", "tolerance", "days", "dump", "nested"]
    assert not mesh.evaluate("read", data, metric=clear).warnings
    if source != "examples":
        [warning] = mesh.evaluate("read", data, metric="str").warnings
        assert "'desk' is converted to a string" in warning
        assert 'labels="written"' in warning


@pytest.mark.slow
@pytest.mark.timeout(600)  # about 500 evaluations in sequence
@pytest.mark.parametrize(
    "release", [*(pytest.param(one, marks=pytest.mark.exhaustive) for one in list(CHANGED)[:-1]), list(CHANGED)[-1]]
)
def test_a_style_that_worked_in_a_release_still_works(release, mesh, tmp_path):
    with node_of(release, tmp_path) as (processes, seed):
        client = processes.run(release, "-m", "metric_styles.score", seed, stdout=subprocess.PIPE)
        processes.processes["client"] = client
        worked = json.loads(client.communicate()[0])
    for source, names in worked.items():
        assert len(names) > 20
        failed = failures(mesh, data_of(source, tmp_path)[0], {name: name for name in names})
        assert failed.keys() - misjudged(source) == CHANGED[release].get(source, set())


@pytest.mark.slow
@pytest.mark.parametrize(("worker", "caller"), [("today", "f899c65"), ("f899c65", "today")])
def test_a_function_gets_objects_from_a_worker_of_another_release(worker, caller, tmp_path):
    script = """if True:
        import pathlib, sys, meshnode
        from metric_styles import program, score, styles
        with meshnode.connect(sys.argv[1]) as mesh:
            for source in ("examples", "csv"):
                data, _ = program.data_of(source, pathlib.Path())
                result = mesh.evaluate("read", data, metric=styles.STYLES["class_is"], keep=False)
                assert score.scores_of(result) == program.RIGHT_SCORES, result.results
    """
    with node_of(worker, tmp_path) as (processes, seed):
        assert processes.run(caller, "-c", script, seed).wait() == 0


@contextlib.contextmanager
def node_of(release, folder):
    shutil.copytree(Path(__file__).parent, folder / "metric_styles")
    with contextlib.closing(Mesh(folder)) as processes:
        ready = processes.start(release, "node", options=("--app", "metric_styles.app:app", "--workers", "1"))
        yield processes, ready["gossip"]
        processes.stop("node")
