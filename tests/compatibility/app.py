"""The app for nodes of every release. Newer features are imported lazily so that old releases can load it."""

import os
import time

import meshnode

app = meshnode.App()


@app.program("reverse")
def reverse():
    def run(inputs, session=None):
        time.sleep(inputs.get("latency_s", 0.1))  # stands for a model's latency
        return {"answer": inputs["text"][::-1]}

    return run


@app.program("asked")
def asked():
    from meshnode import account

    def run(inputs, session):
        prompt = f"Text: abc\nAnswer: cba\n\nText: wrong\nAnswer: right\n\nText: {inputs['text']}\nAnswer:"
        answer = session.models.chat("small", prompt).text
        account.step("ask", {"text": inputs["text"]}, answer)
        return {"answer": answer}

    return run


@app.program("staged")
def staged():
    """Ask the model. While a release writes its store, marked rows fail or never finish."""

    def run(inputs, session):
        if os.environ.get("WRITING_STORE"):
            if inputs["stage"] == "fails":
                raise ValueError("not yet")
            while inputs["stage"] == "hangs":
                time.sleep(0.05)
        prompt = f"Text: abc\nAnswer: cba\n\nText: {inputs['text']}\nAnswer:"
        return {"answer": session.models.chat("small", prompt).text, "temperature": temperature.get()}

    return run


@app.metric("same")
def same(example, prediction, trace=None):
    return example["answer"] == prediction["answer"]


@app.handler("echo")
async def echo(args, context):
    return args


temperature = app.variable("temperature", float, 0.7, ge=0.0, le=2.0)
