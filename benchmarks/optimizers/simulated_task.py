"""A simulated task for instruction optimizers: route tickets on 24 topics to teams. It has no model and no clock.

A prompt is right on a ticket with a probability that depends on its rule or demo for the ticket's topic, and on its
wording. A reflection adds rules for failed topics, not all of them correct, may lose an old rule, and rewords the text.
Every result is a pure function of its arguments.
"""

import random
import re
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b

TOPICS = 24
SHARES = [1 / (rank + 4) for rank in range(TOPICS)]  # Zipf-like
FIRST_INSTRUCTION = "Route the ticket."


def team_of(topic):
    return f"team{topic % 8}"


def topics_in(text):
    return [int(number) for number in re.findall(r"ticket on topic (\d+)", text)]


def tickets(split, seed, count):
    drawn = random.Random(f"{split} {seed}").choices(range(TOPICS), SHARES, k=count)
    return [
        {"ticket": f"{split} {seed}.{number}: ticket on topic {topic}", "answer": team_of(topic)}
        for number, topic in enumerate(drawn)
    ]


def _fraction(*parts):
    return int.from_bytes(blake2b("\0".join(parts).encode(), digest_size=6).digest()) / 2**48


@lru_cache(maxsize=4096)
def _parse(instruction):
    rules = {int(topic): team for topic, team in re.findall(r"Topic (\d+) goes to (\w+)", instruction)}
    wording = re.search(r"Wording (-?\d\.\d+)", instruction)
    return rules, float(wording[1]) if wording else 0.0


@dataclass(frozen=True)
class Task:
    """The chances of a right answer without help, with a demo, and with a right or a wrong rule.

    insight: the chance that a new rule is right. noise: the share of tickets whose difficulty depends on the prompt.
    """

    unaided: float = 0.45
    with_demo: float = 0.8
    with_rule: float = 0.9
    misled: float = 0.2
    insight: float = 0.5
    noise: float = 0.25

    def chance(self, instruction, shown, topic):
        rules, wording = _parse(instruction)
        if topic in rules:
            return min(1.0, wording + (self.with_rule if rules[topic] == team_of(topic) else self.misled))
        return min(1.0, wording + (self.with_demo if topic in shown else self.unaided))

    def true_score(self, instruction, shown=()):
        """Return the expected accuracy on unseen tickets, in percent. shown: the topics of the demos."""
        right = sum(share * self.chance(instruction, shown, topic) for topic, share in enumerate(SHARES))
        return 100 * right / sum(SHARES)

    def answer(self, instruction, ticket, shown=()):
        [topic], prompt = topics_in(ticket), f"{instruction} {sorted(shown)}"
        is_noisy = _fraction("noise", prompt, ticket) < self.noise
        difficulty = _fraction(prompt if is_noisy else "", ticket)
        return team_of(topic) if difficulty < self.chance(instruction, shown, topic) else "unsure"

    def reflect(self, instruction, topics, prompt):
        """Return a new instruction, with rules for up to two of these topics."""
        rng, rules = random.Random(prompt), dict(_parse(instruction)[0])
        if rules and rng.random() < 0.3:
            rules.pop(rng.choice(sorted(rules)))
        for topic in [*dict.fromkeys(topics)][:2]:
            rules[topic] = team_of(topic) if rng.random() < self.insight else "nobody"
        listed = "".join(f" Topic {topic} goes to {team}." for topic, team in sorted(rules.items()))
        return f"{FIRST_INSTRUCTION} Wording {rng.gauss(-0.01, 0.03):.4f}.{listed}"
