"""The programs that the benchmark evaluates. Each returns the number of words in Claude's answer."""

import meshnode

app = meshnode.App()
MODEL, LONGEST = "claude-sonnet-4-5", 64_000


@app.program("whole")
def whole():
    def run(inputs, session):
        return {"answer": str(len(session.models.chat(MODEL, inputs["question"], max_tokens=LONGEST).text.split()))}

    return run


@app.program("streamed")
def streamed():
    def run(inputs, session):
        text = "".join(session.models.stream(MODEL, inputs["question"], max_tokens=LONGEST))
        return {"answer": str(len(text.split()))}

    return run


@app.program("direct")
def direct():
    import os

    import dspy

    vendor = os.environ["BENCHMARK_VENDOR"]
    lm = dspy.LM(f"anthropic/{MODEL}", api_base=vendor, api_key="made-up", max_tokens=LONGEST, cache=False)
    return lambda inputs: {"answer": str(len(lm(inputs["question"])[0].split()))}
