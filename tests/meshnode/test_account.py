"""Stored rows include a program's model usage and steps."""

import meshnode
from meshnode import account, usage
from meshnode.account import MAX_STEP_BYTES, MAX_STEPS, Account, AccountRecorder
from meshnode.evaluation.results import Row
from meshnode.evaluation.stored_row import to_finished
from meshnode.runs import load
from meshnode.server.run_queries import rows
from meshnode.storage import open_runs
from meshnode.usage import Use
from tests.meshnode.models.stub import Stub, completion

app = meshnode.App()


@app.program("search")
def search():
    def run(inputs, session=None):
        account.step("look up", {"query": inputs["text"]}, ["a", "b"])
        usage.count("small", prompt_tokens=7, completion_tokens=3)
        if inputs["text"] == "no":
            raise ValueError("nothing found")
        return {"answer": "a"}

    return run


@app.program("asks_the_mesh")  # like DSPy programs, it counts usage without a price
def asks_the_mesh():
    def run(inputs, session=None):
        for model in ("mesh/small", "mesh/free", "mesh/gone"):
            usage.count(model, prompt_tokens=1000, completion_tokens=100)
        return {"answer": "a"}

    return run


@app.program("search_later")
def search_later():
    async def run(inputs, session=None):
        account.step("look up", {"query": inputs["text"]})
        return {"answer": "a"}

    return run


async def test_stored_rows_have_usage_and_steps_even_on_failure(tmp_path):
    data = [{"text": "yes", "answer": "a"}, {"text": "no", "answer": "a"}]
    url = f"sqlite:///{tmp_path}/runs.db"
    async with meshnode.Node(meshnode.Config(port=0, http=False), app=app) as node:
        await node.evaluate("search", data, runs=url)
        with load(runs=url) as run:
            accounts = [row.account for row in run.rows()]
            (whole,) = run.models()
            assert (whole.model, whole.answered, whole.prompt_tokens, whole.completion_tokens) == ("small", 2, 14, 6)
        assert [[(use.model, use.prompt_tokens, use.completion_tokens) for use in one.uses] for one in accounts] == [
            [("small", 7, 3)]
        ] * 2
        assert [(step.name, step.inputs, step.outputs) for step in accounts[1].steps] == [
            ("look up", '{"query":"no"}', '["a","b"]')
        ]
        await node.evaluate("search_later", data[:1], runs=url)
        with load(runs=url) as run:
            assert [step.name for row in run.rows() for step in row.account.steps] == ["look up"]


async def test_row_costs_use_configured_prices(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", url := f"sqlite:///{tmp_path}/runs.db")
    async with Stub(completion("hello")) as server:
        free = {"base": server.base}
        models = {"small": free | {"price_input": 2.0, "price_output": 10.0}, "free": free}
        async with meshnode.Node(meshnode.Config(port=0, http=False, models=models), app=app) as node:
            await node.evaluate("asks_the_mesh", [{"answer": "a"}], runs=url)
    with load(runs=url) as run:
        shown = rows({"run": run.run.run_id, "at": "0", "whole": "1"})
    assert [(use["model"], use["cost_usd"]) for row in shown for use in row["models"]] == [
        ("mesh/small", 0.003),
        ("mesh/free", None),
        ("mesh/gone", None),
    ]


def test_row_costs_use_list_prices(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHNODE_RUNS", f"file://{tmp_path}")
    record = Account([Use("openai/gpt-4o", 1, prompt_tokens=1_000_000), Use("mine", 1, prompt_tokens=5)])
    store = open_runs(f"file://{tmp_path}")
    store.create_run("qa", run_id="one")
    store.add_finished("one", [to_finished(Row(0, 1.0, account=record), b"d")])
    ((known, unknown),) = (row["models"] for row in rows({"run": "one", "at": "0", "whole": "1"}))
    assert known["cost_usd"] > 1
    assert unknown["cost_usd"] is None


def test_an_account_is_bounded_and_optional():
    account.step("nobody hears this")
    recorder = AccountRecorder()
    for number in range(MAX_STEPS + 5):
        account.step(f"step {number}", "é" * MAX_STEP_BYTES if number == 0 else None)
    record = recorder.result()
    assert (len(record.steps), record.left_out) == (MAX_STEPS, 5)
    assert len(record.steps[0].inputs.encode()) <= MAX_STEP_BYTES + 3
