"""Programs for worker processes. Each prompt begins with the user who pays for it."""

import meshnode

app = meshnode.App()


def asks(inputs, session, state=None):
    return {"answer": session.models.chat("m", f"{session.origin.user} {inputs['n']} {state}", max_tokens=2).text}


def catches(inputs, session):
    try:
        return asks(inputs, session)
    except meshnode.MeshError:
        return {"answer": "unknown"}


def with_sdk(inputs, state=None):
    import openai

    return {"answer": openai.__name__}


class Judge:
    def __init__(self):
        self.ask = with_sdk

    def rate(self, text):
        return bool(self.ask(text))


JUDGE = Judge()


@app.metric("by_object")
def by_object(example, prediction, trace=None):
    return JUDGE.rate(prediction)


app.program("asks")(lambda: asks)
app.program("catches")(lambda: catches)
app.program("with_sdk")(lambda: with_sdk)
