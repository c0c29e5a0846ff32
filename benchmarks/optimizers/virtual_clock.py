"""Counts an optimizer's calls, and the time that they would take on a mesh."""

import math

SLOTS = 48
RUN_S, REFLECTION_S = 0.3, 2.0
RUN_USD, REFLECTION_USD = 0.0002, 0.01  # about 1,000 tokens of a small model, and 2,000 + 500 of a large one


class Clock:
    """history: the counts and the true score, for each new best program."""

    UNITS = "seconds", "calls", "reflections"

    def __init__(self, slots=SLOTS):
        self.slots = slots
        self.seconds, self.calls, self.reflections = 0.0, 0, 0
        self.history = []

    def run(self, count):
        """Charge concurrent program runs, in waves of `slots`."""
        self.calls += count
        self.seconds = round(self.seconds + math.ceil(count / self.slots) * RUN_S, 6)

    def reflect(self, count=1):
        """Charge concurrent reflections or proposals."""
        self.reflections += count
        self.seconds += REFLECTION_S * bool(count)

    def record(self, score):
        self.history.append({**{unit: getattr(self, unit) for unit in self.UNITS}, "score": score})

    @property
    def usd(self):
        return self.calls * RUN_USD + self.reflections * REFLECTION_USD

    @property
    def score(self):
        return self.history[-1]["score"]
