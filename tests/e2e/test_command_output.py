"""The output of piped commands: suggestions for unknown names, plain warnings, and each notice once."""

import json

import pytest

from tests.e2e.paying_user import user as user

MISTYPED = {
    "vars get warmht": "warmth",
    "vars set warmht 2": "warmth",
    "eval qa rows.csv --metric exatc": "exact",
    "optimize qaa rows.csv --metric exact": "qa",
    "optimize qa rows.csv --metric exact --strategy radnom": "random",
    "runs show frist": "first",
    "runs status frist": "first",
    "status --on A": "a",
    "raft remove A": "a",
    "models key revoke alic": "alice",
    "models limit unprice --parallel 1": "unpriced",
    "models limit --program qaa --parallel 1": "qa",
    "models limit --user alic --parallel 1": "alice",
}
APP = """
import logging, meshnode
app = meshnode.App()

@app.program("spam")
def spam():
    def run(inputs):
        logging.getLogger("mine").warning("careful")
        return {"spam": True, "topic": {"a": "x", "b": "y"}[inputs["text"]]}
    return run

@app.metric("same")
def same(example, prediction, trace=None):
    return example["spam"] == str(prediction["spam"]) and example["topic"] == prediction["topic"]
"""


async def stderr_of(user, line):
    return (await user.run(f"meshnode {line}")).stderr


@pytest.mark.slow
async def test_errors_suggest_the_intended_name(user):
    await user.start_node()
    for line in (
        "vars register warmth int 1",
        "models key add alice",
        "eval qa rows.csv --metric exact --name first --detach",
    ):
        assert (await user.run(f"meshnode {line}")).returncode == 0
    for line, meant in MISTYPED.items():
        output = await stderr_of(user, line)
        assert f"did you mean {meant!r}?" in output
        assert "(rule:" not in output


async def test_a_job_gets_advice_that_names_its_model(user):
    user.write_script("ask('200 tokens', model='unpriced')")
    await user.start_node()
    user.cluster.environment["APP_SETTING"] = "1"
    empty = await user.run("meshnode runs status")
    assert empty.stdout == ""
    assert "`meshnode runs list`" in empty.stderr
    assert (await stderr_of(user, "submit --tag gpu=yes script.py")).startswith("error: no host with these tags")

    submitted = await stderr_of(user, "submit --name work --budget-usd 1 script.py")
    assert submitted.startswith("the project has 2 files")
    assert "variables stay behind" in submitted
    for command in ("wait", "status", "show"):
        output = await stderr_of(user, f"runs {command} work")
        assert output.endswith("--price unpriced=INPUT,OUTPUT`\n")


@pytest.mark.slow
async def test_a_paused_evaluation_gives_its_reason_once_and_its_continuation_everywhere(user):
    user.write_rows(200)
    await user.start_node()
    await user.run("meshnode eval qa rows.csv --metric exact --detach --name work --budget-usd 0.05")
    waited = await user.run("meshnode runs wait work")
    status = json.loads((await user.run("meshnode runs status work --json")).stdout)
    assert (waited.stdout + waited.stderr).count(status["reason"]) == 1
    for line in ("runs show work", "runs rescore work --metric f1"):
        assert status["pause"]["advice"] in await stderr_of(user, line)


async def test_a_local_run_has_plain_warnings_and_no_needless_column_hint(user):
    (user.folder / "own.py").write_text(APP)
    (user.folder / "rows.csv").write_text("text,spam,topic\na,True,x\nb,True,x\nc,True,x\n")
    for line in ("eval spam rows.csv --metric same", "run spam rows.csv --out out.csv"):
        output = await stderr_of(user, f"{line} --app own:app")
        assert "warning: careful (logger: mine)" in output.splitlines()
        assert "--map" not in output
