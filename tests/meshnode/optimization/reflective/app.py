"""Programs that look words up in their instructions."""

import meshnode
from meshnode import account

app = meshnode.App()


def look_up(session, instructions, word):
    return session.models.chat("small", f"{instructions}\n{word}", max_tokens=1).text


@app.program("plain")
def plain():
    def run(inputs, session, state=None):
        return {"answer": look_up(session, (state or {}).get("instructions", "Define it."), inputs["word"])}

    return run


@app.program("plain_steps")
def plain_steps():
    def run(inputs, session, state):
        stem = look_up(session, state["instructions"]["shorten"], inputs["word"])
        account.step("shorten", {"word": inputs["word"]}, {"stem": stem})
        answer = look_up(session, state["instructions"]["define"], stem)
        account.step("define", {"stem": stem}, {"answer": answer})
        return {"stem": stem, "answer": answer}

    return run


@app.program("stateless")
def stateless():
    return lambda inputs, session: {"answer": look_up(session, "", inputs["word"])}


@app.program("two_predictors")
def two_predictors():
    import dspy

    class Define(dspy.Module):
        def __init__(self):
            self.shorten = dspy.Predict(dspy.Signature("word -> stem", "Shorten it. word0 means stem0."))
            self.define = dspy.Predict(dspy.Signature("stem -> answer", "Define it."))

        def forward(self, word):
            stem = self.shorten(word=word).stem
            return dspy.Prediction(stem=stem, answer=self.define(stem=stem).answer)

    program = Define()
    program.set_lm(dspy.LM("mesh/small", max_tokens=1, cache=False, num_retries=0))
    return program


@app.metric("explained")
def explained(example, prediction):
    feedback = f"{example['word'].split()[-1]} means {example['answer']}"
    return {"score": float(example["answer"] == prediction["answer"]), "feedback": feedback}


@app.metric("by_step")
def by_step(example, prediction, trace=None, pred_name=None, pred_trace=None):
    """Has feedback only for a named predictor, like many metrics written for `dspy.GEPA`."""
    score = (example.stem == prediction.stem) / 2 + (example.answer == prediction.answer) / 2
    if pred_name is None:
        return score
    [(_, inputs, _)] = pred_trace
    fact = (inputs.word.split()[-1], example.stem) if pred_name == "shorten" else (example.stem, example.answer)
    return {"score": score, "feedback": " means ".join(fact)}
