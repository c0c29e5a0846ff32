"""An ordinary DSPy script, which knows nothing about meshnode."""

import csv

import dspy

dspy.configure(lm=dspy.LM("openai/gpt-4o-mini"))
with open("support.csv") as file:
    train = [dspy.Example(row).with_inputs("ticket") for row in csv.DictReader(file)]
optimizer = dspy.BootstrapFewShot(metric=dspy.evaluate.answer_exact_match)
program = optimizer.compile(dspy.Predict("ticket -> answer"), trainset=train)
print("team:", program(ticket="My password is wrong").answer)
program.save("best.json")
