"""An app whose program calls the mesh model "m"."""

import meshnode

app = meshnode.App()


@app.program("label")
def label():
    return lambda inputs, session: {"label": session.models.chat("m", inputs["text"], max_tokens=10).text}
