"""The deployed app: one program, which sends one model request for each example."""

import meshnode

app = meshnode.App()


@app.program("qa")
def qa():
    def run(inputs, session, state=None):
        demos = [one["question"].split()[-1] for one in (state or {}).get("demos", [])]
        return {"answer": session.models.chat("gpt", f"{inputs['question']}|{','.join(demos)}", max_tokens=2).text}

    return run
