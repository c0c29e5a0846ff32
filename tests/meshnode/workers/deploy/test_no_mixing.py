"""No call runs the code of one release with the state of another."""

import asyncio
import runpy

import pytest

import meshnode
from meshnode.errors import AppError, InvalidInput
from tests.meshnode.workers.deploy.pushes import push, roll_back, start_with_own_app
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_import_into_this_process")]

#: Its answer names its code and its demo.
STEPS = """
import dspy, meshnode
app = meshnode.App()

@app.program({program!r})
class Program(dspy.Module):
    def __init__(self):
        self.classify = dspy.ChainOfThought("line -> answer")
        {more}

    def forward(self, line):
        return dspy.Prediction(answer=[{code!r}, *(demo["answer"] for demo in self.classify.predict.demos)])
"""
SECOND_STEP = "self.check = dspy.Predict('answer -> verdict')"
#: Each role answers with its code and its state. The coordinator waits for the file `gate`, if it is given one.
TEAM = """
import asyncio, os, meshnode
app = meshnode.App()

@app.tool
def tool_of_{code}() -> str:
    return {code!r}

@app.program("speak")
class Speak:
    word = None

    def load_state(self, state):
        self.word = state["word"]

    def __call__(self, inputs):
        return {{"said": [{code!r}, self.word]}}

async def lead(inputs, session):
    if gate := inputs.get("gate"):
        open(gate + ".reached", "w").close()
        while not os.path.exists(gate):
            await asyncio.sleep(0.01)
    said = (await session.roles.{role}())["said"]
    return {{"answer": [{code!r}, *said, await session.tools.tool_of_{code}()]}}

app.add(meshnode.ecosystem("qa", coordinator=lead, {role}=meshnode.role("speak", needed=False)))
"""


def steps(code="one", more="", program="qa"):
    return STEPS.format(code=code, more=more, program=program)


def demos(answer):
    return {"demos": [{"line": "taxi", "answer": answer}]}


async def test_demos_stay_with_the_predictors_that_they_were_chosen_for(lab):
    a = await lab.start("a")
    await push(a, steps(), demos("first"))
    with pytest.raises(InvalidInput, match=r"predictors or fields of 'qa' have changed.*--state qa=FILE"):
        await push(a, steps(more=SECOND_STEP))
    with pytest.raises(AppError, match="no demo of 'qa' has the fields of a predictor"):
        await push(a, steps(more=SECOND_STEP), {"demos": [{"text": "taxi", "category": "travel"}]})
    await push(a, steps(more=SECOND_STEP), demos("second"))
    await roll_back(a)
    await a.programs.promote("qa", demos("first again"))
    await roll_back(a)
    with pytest.raises(InvalidInput, match=r"version 3: it was promoted for other predictors.*app rollback 1`"):
        await a.programs.rollback("qa")


@pytest.mark.parametrize("origin", ["own app", "not built"])
async def test_steps_that_no_push_has_recorded_come_from_the_running_code(lab, monkeypatch, origin):
    if origin == "own app":
        a = await start_with_own_app(lab, steps(), monkeypatch)
    else:
        a = await lab.start("a")
        await push(a, steps(), skip_build=True)
    await a.programs.promote("qa", demos("first") | {"mesh_prompt": "compact"})
    with pytest.raises(InvalidInput, match="predictors or fields of 'qa' have changed"):
        await push(a, steps(more=SECOND_STEP))
    await push(a, steps("the same steps"))
    await roll_back(a)
    await push(a, steps(more=SECOND_STEP), demos("second"))
    with pytest.raises(InvalidInput, match="promoted for other predictors"):
        await a.programs.rollback("qa")


async def test_a_state_is_kept_only_by_force_if_the_running_code_does_not_build(lab):
    a = await lab.start("a")
    await push(a, steps(more="raise OSError"), demos("first"), skip_build=True)
    with pytest.raises(InvalidInput, match=r"cannot tell whether the predictors of 'qa' have changed.*--force"):
        await push(a, steps())
    await push(a, steps(), force=True)
    assert (await a.programs.call("qa", {"line": ""})).prediction["answer"] == ["one", "first"]


async def test_a_push_checks_the_state_of_each_role(lab):
    def team(role, more=""):
        declared = f"meshnode.ecosystem('qa', coordinator=lambda inputs: {{}}, {role}='sort')"
        return f"{steps(more=more, program='sort')}\napp.add({declared})"

    a = await lab.start("a")
    await push(a, team("sorter"), {"sorter": demos("first")})
    with pytest.raises(AppError, match=r"unknown roles: sorter.*--state qa=FILE"):
        await push(a, team("renamed"))
    with pytest.raises(InvalidInput, match="predictors or fields of 'qa' have changed"):
        await push(a, team("sorter", SECOND_STEP))
    with pytest.raises(AppError, match="no demo of 'sort' has the fields of a predictor"):
        await push(a, team("sorter"), {"sorter": {"demos": [{"text": "taxi"}]}})


@pytest.mark.parametrize("skip_build", [False, True])
async def test_a_role_keeps_its_demos_only_in_a_program_with_the_same_steps(lab, skip_build):
    def team(program, more=""):
        declared = f"meshnode.ecosystem('qa', coordinator=lambda inputs: {{}}, sorter={program!r})"
        return f"{steps(more=more, program=program)}\napp.add({declared})"

    a = await lab.start("a")
    await push(a, team("sort"), {"sorter": demos("first")}, skip_build=skip_build)
    with pytest.raises(InvalidInput, match="predictors or fields of 'qa' have changed"):
        await push(a, team("sort_and_check", SECOND_STEP))
    assert (await push(a, team("renamed"))).started == [2]


async def test_all_roles_of_a_call_run_in_its_release(lab, monkeypatch):
    async def answer(**inputs):
        return (await a.ecosystems.call("qa", inputs))["answer"]

    async def call_without_pause():
        while not is_done.is_set():
            answers.add(tuple(await answer()))

    a = await start_with_own_app(lab, TEAM.format(code="own", role="first"), monkeypatch)
    assert await answer() == ["own", "own", None, "own"]
    await lab.start("b", voter="never")
    await push(a, TEAM.format(code="one", role="first"), {"first": {"word": "one"}})
    answers = set()
    is_done = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(call_without_pause())
        slow = group.create_task(answer(gate=str(lab.gate)))
        await until(lab.gate.with_suffix(".reached").exists)
        await push(a, TEAM.format(code="two", role="second"), {"second": {"word": "two"}})
        assert await answer() == ["two"] * 4
        assert (await a.call("a", "qa", {}))["answer"] == ["two"] * 4
        lab.gate.touch()
        assert await slow == ["one"] * 4
        await roll_back(a)
        assert await answer() == ["one"] * 4
        is_done.set()
    assert answers <= {("one",) * 4, ("two",) * 4}


async def test_an_ecosystem_that_is_called_as_a_handler_gets_its_promoted_model(lab):
    a = await lab.start("a", models={"small": {"base": "http://127.0.0.1:9/v1"}})
    source = (
        "import meshnode\nfrom meshnode.programs.tasks.observation import current_options\napp = meshnode.App()\n"
        "app.add(meshnode.ecosystem('qa', coordinator=lambda inputs: {'model': current_options().model}))"
    )
    await push(a, source, {"mesh_model": "small"})
    assert await a.call("a", "qa", {}) == await a.ecosystems.call("qa", {}) == {"model": "small"}


@pytest.mark.parametrize("origin", ["own app", "release"])
async def test_a_remote_program_runs_in_a_release_that_has_its_state(lab, monkeypatch, origin):
    async def answer(program):
        return (await asyncio.to_thread(program, line="")).answer

    async def push_and_tell(*given):
        await push(a, *given)
        await asyncio.to_thread(mesh.programs.history, "qa")  # waits for the change

    if origin == "own app":
        a = await start_with_own_app(lab, steps(), monkeypatch)
    else:
        a = await lab.start("a")
        await push(a, steps())
    await a.programs.promote("qa", demos("first"))
    (script := lab.folder / "service.py").write_text(steps("of the service"))
    app = meshnode.App()
    app.program("qa")(runpy.run_path(str(script))["Program"])
    mesh = await asyncio.to_thread(meshnode.connect, a.ready["gossip"], app=app, key_file=lab.folder / "mesh.key")
    try:
        earlier = await asyncio.to_thread(mesh.remote, "qa")
        await push_and_tell(steps("two"), demos("second"))
        assert await answer(earlier) == ["one", "first"]
        later = await asyncio.to_thread(mesh.remote, "qa")
        await push_and_tell(steps("fixed"))
        assert await answer(later) == ["fixed", "second"]
    finally:
        await asyncio.to_thread(mesh.close)
