"""Programs that cause a warning before a run, and another inside its tasks."""

import time
from pathlib import Path

import meshnode
from meshnode.core.run_warnings import warn

app = meshnode.App()


@app.program("qa")
def qa():
    def run(inputs, state=None):
        if "never" in inputs:  # the budget check reads this code
            import openai

            return openai.OpenAI(base_url="invalid:").responses.create(model="gpt-4o", input="Why?")
        if "gate" not in inputs:
            warn("the task has a doubt")
        while not Path(inputs.get("gate", ".")).exists():
            time.sleep(0.02)
        return {"answer": "b"}

    return run
