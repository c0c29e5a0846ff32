"""A program that always answers yes, in Japanese."""

import meshnode

app = meshnode.App()


@app.program("qa")
def qa():
    return lambda inputs, state=None: {"answer": "はい"}
