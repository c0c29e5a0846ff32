"""Runs DSPy's MIPROv2 on the simulated task and the virtual clock. Needs DSPy 3.5 and Optuna."""
# ruff: noqa: ARG002 - DSPy defines these signatures

import contextlib
import io
import logging
import re

import dspy
import optuna
from dspy.lm15 import Message, Response, TextPart, Usage

from benchmarks.optimizers.simulated_task import FIRST_INSTRUCTION, topics_in
from benchmarks.optimizers.virtual_clock import Clock


def prompt_of(predictor):
    shown = {topic for demo in predictor.demos for topic in topics_in(demo["ticket"])}
    return predictor.signature.instructions, shown


class Proposer:
    """The engine of the prompt model. It writes rules for the topics of the demos that it is shown."""

    def __init__(self, task, clock):
        self.task, self.clock = task, clock

    def complete(self, request):
        self.clock.reflect()
        prompt = "".join(part.text for part in request.messages[-1].parts)
        fields = dict.fromkeys(re.findall(r"(?m)^<(\w+)>$", prompt.rpartition("Output format")[2]), "Tickets.")
        if "proposed_instruction" in fields:
            fields["proposed_instruction"] = self.task.reflect("", topics_in(prompt), prompt)
        message = Message.assistant(
            [TextPart("\n".join(f"<{name}>\n{text}\n</{name}>" for name, text in fields.items()))]
        )
        return Response(id=None, model="proposer", message=message, finish_reason="stop", usage=Usage())


class Evaluations(dspy.utils.BaseCallback):
    """Charges the runs of an evaluation as concurrent, and those of bootstrapping one by one."""

    def __init__(self, clock):
        self.clock, self.runs = clock, None

    def on_evaluate_start(self, call_id, instance, inputs):
        self.runs = []

    def on_evaluate_end(self, call_id, outputs, exception=None):
        self.clock.run(len(self.runs))
        self.runs = None

    def count_run(self):
        if self.runs is None:
            self.clock.run(1)
        else:
            self.runs.append(None)


def run_mipro(task, train, validation, seed):
    clock = Clock()
    evaluations = Evaluations(clock)

    class Router(dspy.Predict):
        def forward(self, ticket):
            evaluations.count_run()
            text, shown = prompt_of(self)
            prediction = dspy.Prediction(answer=task.answer(text, ticket, shown))
            dspy.settings.trace.append((self, {"ticket": ticket}, prediction))
            return prediction

    logging.disable(logging.WARNING)
    optuna.logging.disable_default_handler()
    lm = dspy.BaseLM("proposer", engine=Proposer(task, clock), cache=False)
    train, validation = ([dspy.Example(**one).with_inputs("ticket") for one in rows] for rows in (train, validation))
    optimizer = dspy.MIPROv2(
        lambda example, prediction, _trace=None: example.answer == prediction.answer, lm, lm, num_threads=1, seed=seed
    )
    clock.record(task.true_score(FIRST_INSTRUCTION))
    quiet = io.StringIO()
    with (
        dspy.context(lm=lm, callbacks=[evaluations]),
        contextlib.redirect_stdout(quiet),
        contextlib.redirect_stderr(quiet),
    ):
        program = Router(dspy.Signature("ticket -> answer", FIRST_INSTRUCTION))
        best = optimizer.compile(program, trainset=train, valset=validation)
    clock.record(task.true_score(*prompt_of(best)))
    return clock
