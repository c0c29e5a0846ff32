"""Compiles the programs of `imitator` in a script, and reads their demos."""

from tests.meshnode.optimization import imitator


def compiled(model, program, rows, **options):
    import dspy

    from meshnode.dspy import Optimize

    lm = dspy.LM("openai/small", api_base=model.base, api_key="none", model_type="chat", cache=False)
    trainset = [dspy.Example(row).with_inputs("ticket") for row in rows]
    with dspy.context(lm=lm):
        optimizer = Optimize(dspy.evaluate.answer_exact_match, **options)
        return optimizer.compile(getattr(imitator, program)(), trainset=trainset)


def shown(program, state):
    """Return the demos that DSPy has once it has loaded a state."""
    import meshnode.dspy

    return demos_of(meshnode.dspy.load(getattr(imitator, program)(), state))


def demos_of(module):
    return [[without_mark(demo) for demo in predictor.demos] for predictor in module.predictors()]


def without_mark(demo):
    return {name: value for name, value in dict(demo).items() if name != "augmented"}
