"""Diverse sets of demos, and the strategies that start from them."""

import random
from dataclasses import replace
from itertools import product

import pytest

from meshnode.optimization import mutation, registry
from meshnode.optimization.demo_groups import group_demos, label_field
from meshnode.optimization.search_space import Candidate, Space, Trial, digest

TOPICS = ("card", "loan", "cash", "fee", "pin", "rate")
# Most tickets are about cards, and the first of each topic is unlike the others.
TICKETS = [
    {"text": f"my {topic} {topic}s {n}" if n else f"zebra{topic}", "answer": topic}
    for topic, count in zip(TOPICS, (60, 9, 8, 7, 6, 5), strict=True)
    for n in range(count)
]
SPACE = Space(demos=TICKETS, max_demos=4, groups=group_demos(TICKETS, 4))


def labels(demos):
    return sorted(demo["answer"] for demo in demos)


@pytest.mark.parametrize("name", ["random", "bootstrap", "beam", "genetic"])
def test_every_strategy_starts_with_typical_demos_of_the_commonest_labels(name):
    strategy = registry.make(name, SPACE, random.Random(0), {})
    strategy.learn([Trial(number=0, candidate=Candidate({}), score=0, examples=1)])
    demos = strategy.propose()[0].state["demos"]
    assert labels(demos) == sorted(TOPICS[:4])
    assert not any("zebra" in demo["text"] for demo in demos)


def test_drawn_changed_and_crossed_sets_are_diverse_and_mostly_full():
    rng, sizes = random.Random(0), []
    state = mutation.draw(SPACE, rng)
    for _ in range(50):
        drawn = mutation.draw(SPACE, rng)
        crossed = mutation.cross(state, drawn, SPACE, rng)
        state = mutation.mutate(crossed, SPACE, rng)
        for one in (drawn, crossed, state):
            assert len(set(labels(one["demos"]))) == len(one["demos"])
            sizes.append(len(one["demos"]))
    assert max(sizes) == 4
    assert 100 < sizes.count(4) < 150


def test_a_weak_teacher_does_not_shrink_the_sets():
    strategy = registry.make("bootstrap", SPACE, random.Random(0), {})
    strategy.propose()
    [teacher] = strategy.propose()
    assert not any(TICKETS[index] in teacher.state["demos"] for index in teacher.collect)
    solved = [{**TICKETS[index], "why": "so"} for index in teacher.collect if TICKETS[index]["answer"] == "rate"]
    strategy.learn([Trial(number=2, candidate=teacher, score=5, examples=1, demos=solved)])
    full = [one.state["demos"] for one in strategy.propose() if len(one.state["demos"]) == 4]
    assert full
    for demos in full:
        assert {demo["answer"]: "why" in demo for demo in demos} == {"rate": True} | dict.fromkeys(TOPICS[:3], False)


def test_examples_without_labels_are_grouped_by_their_words():
    essays = [{"text": f"{topic} {topic}s n{topic}{n}"} for n in range(10) for topic in TOPICS[:2]]
    groups = group_demos(essays, 2).groups
    assert [len({essays[index]["text"].split()[0] for index in group}) for group in groups] == [1, 1]


@pytest.mark.parametrize(
    "examples",
    [[{"q": "a"}], [{"q": "a"}] * 5, [{}, {"q": None}], [{"n": n} for n in range(9)], [{"q": ["a"]}, {"r": {"b": 1}}]],
)
def test_odd_data_still_gives_as_many_distinct_demos_as_it_has(examples):
    demos = group_demos(examples, 4).fill((), 4, random.Random(0))
    assert len(set(map(digest, demos))) == len(demos) == min(4, len(set(map(digest, examples))))


def test_the_label_is_a_short_field_that_repeats():
    rows = [{"id": n, "split": n % 2, "intent": n % 5, "page": "x" * 200 + str(n % 7)} for n in range(20)]
    assert label_field(rows) == "intent"
    assert label_field([{**row, "answer": row["id"] % 3} for row in rows]) == "answer"
    assert label_field([{"id": n} for n in range(20)]) is None


def test_listed_values_and_the_sizes_for_a_target_take_turns():
    space = replace(SPACE, instructions=("a", "b", "c", "d"), models=("small", "big"), target=85)
    states = mutation.draw_many(space, random.Random(0), 4)
    assert sorted(state["instructions"] for state in states) == list(space.instructions)
    assert {(one["mesh_model"], len(one["demos"])) for one in states} == set(product(space.models, (1, 2)))


def test_each_model_starts_with_and_without_demos_and_is_an_axis():
    space = replace(SPACE, base={"mesh_model": "small"}, models=("small", "big"))
    rng = random.Random(0)
    starting = [(one.state["mesh_model"], "demos" in one.state) for one in mutation.starting_candidates(space, rng)]
    assert starting == [("small", True), ("big", True), ("big", False)]
    assert {mutation.draw(space, rng)["mesh_model"] for _ in range(20)} == {"small", "big"}
    assert {mutation.mutate(space.base, space, rng)["mesh_model"] for _ in range(20)} == {"small", "big"}
