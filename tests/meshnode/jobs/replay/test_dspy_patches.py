"""A job whose DSPy lacks an entry of the table of patches stops if its budget needs it, and otherwise warns."""

import pytest

from meshnode.integrations.dspy_patches import table
from meshnode.models.limits.run_budget import commit_budget
from tests.meshnode.jobs.replay.conftest import RUN

FEATURES = [one for name, one in vars(table).items() if name.startswith("JOB_")]
HOOKS = [hook for one in FEATURES for hook in one.hooks]
SCRIPT = "import sys; sys.__stderr__ = sys.stdout; sys.path.insert(0, sys.argv[1]); import dspy"
ECONOMY = {"_MESHNODE_JOB_ECONOMY": "1"}


def dspy_with(targets, folder, version="3.9.0"):
    """Write a DSPy that has only these names, which imports much faster than the real one."""
    sources = {"dspy": f"LM = None\n__version__ = {version!r}\n"}
    for target in targets:
        module, _, path = target.partition(":")
        sources.setdefault(module, f"class {path.partition('.')[0]}: pass\n")
        sources[module] += f"{path} = lambda: None\n"
    for module, source in sources.items():
        package = folder.joinpath(*module.split("."))
        package.mkdir(parents=True, exist_ok=True)
        (package / "__init__.py").write_text(source)
    return str(folder)


def test_this_dspy_has_every_hook():
    assert {one.find_problem() for one in FEATURES} == {""}


async def test_each_missing_hook_warns_once(job, tmp_path):
    for number, hook in enumerate(HOOKS):
        folder = dspy_with([one.target for one in HOOKS if one is not hook], tmp_path / str(number))
        output, _ = await job.output(SCRIPT, folder, **ECONOMY)
        [warning] = output.splitlines()
        assert f"needs {hook.target.replace(':', '.')}, which DSPy 3.9.0 lacks" in warning


@pytest.mark.parametrize("hook", table.JOB_REQUESTS.hooks, ids=lambda hook: hook.target)
@pytest.mark.parametrize("renamed", ["transports", "Transport", "stream"], ids=["module", "class", "method"])
async def test_a_budget_stops_the_job_when_it_imports_dspy(job, tmp_path, hook, renamed):
    targets = [one.target.replace(renamed, "other") if one is hook else one.target for one in HOOKS]
    await commit_budget(job.node.mesh, RUN, 1, 0)
    async with job.attempt() as gateway:
        process = await job.python(gateway, SCRIPT + "; print('continued', flush=True)", dspy_with(targets, tmp_path))
        reason = str(await gateway.interrupted())
        process.kill()
        output, _ = await process.communicate()
    assert "DSPy 3.9.0 lacks" in reason
    assert not output


async def test_a_dspy_without_its_own_http_client_runs_under_a_budget(job, tmp_path):
    targets = [one.target for one in HOOKS if one not in table.JOB_REQUESTS.hooks]
    await commit_budget(job.node.mesh, RUN, 1, 0)
    output, _ = await job.output(SCRIPT, dspy_with(targets, tmp_path, "3.1.0"))
    assert not output
