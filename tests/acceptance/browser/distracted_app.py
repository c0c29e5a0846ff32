"""A program that is right only without demos."""

import meshnode

app = meshnode.App()


@app.program("qa")
def qa():
    def run(inputs, session=None, state=None):
        return {"answer": "distracted" if (state or {}).get("demos") else "yes"}

    return run
