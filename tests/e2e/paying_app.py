"""A program that sends one paid request for each row."""

import meshnode

app = meshnode.App()


@app.program("qa")
def qa():
    def run(inputs, session, state=None):
        session.models.chat("claude-sonnet-4-5", f"200 tokens {inputs} {state}", max_tokens=4000)
        return {"answer": "yes"}

    return run
