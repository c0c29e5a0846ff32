"""An app whose inputs and outputs are large."""

from __future__ import annotations

import meshnode

app = meshnode.App()


@app.program("mirror")
def mirror():
    return lambda inputs, session=None: {"answer": str(len(inputs["picture"])), "picture": inputs["picture"][::-1]}
