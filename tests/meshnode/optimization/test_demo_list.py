"""The order of the list of demos, the classes behind it, and near-copies."""

import enum
import random
from collections import Counter
from typing import Literal

import pytest

from meshnode.optimization.demo_fields import DemoFields, find_fields
from meshnode.optimization.demo_labels import DemoLabels
from meshnode.optimization.demo_list import demo_list
from meshnode.optimization.pipeline.split_by_inputs import Inputs, take_test
from meshnode.optimization.teacher_demos import is_perfect
from tests.meshnode.optimization.data_shapes import WORDS, ticket, tidy

FIELDS = DemoFields(["text"], ["topic"])


def listed(rows, count=64, fields=FIELDS):
    return [rows[index] for index in demo_list(rows, DemoLabels(rows, fields), count)]


def rows_with(counts):
    rng = random.Random(0)
    return [{**ticket(rng, "a"), "topic": topic} for topic, count in counts.items() for _ in range(count)]


def topics_of(demos):
    return Counter(demo["topic"] for demo in demos)


def test_each_label_gets_a_demo_and_further_ones_follow_its_share():
    demos = listed(rows_with({"most": 720, "some": 240, "few": 3}))
    assert topics_of(demos[:3]).keys() == {"most", "some", "few"}
    assert topics_of(demos[:17]) == {"most": 12, "some": 4, "few": 1}
    assert topics_of(demos) == {"most": 47, "some": 16, "few": 1}


def test_with_few_examples_the_labels_take_equal_turns_and_a_very_rare_one_comes_last():
    counts = {f"topic{number}": 6 + number for number in range(9)} | {"most": 26}
    demos = listed(rows_with({"tpoic": 1} | counts), 120)
    assert topics_of(demos[:10]) == dict.fromkeys(counts, 1)
    assert topics_of(demos[:60]) == dict.fromkeys(counts, 6)
    assert demos[-1]["topic"] == "tpoic"


def test_blank_and_invalid_labels_never_fill_up_the_list():
    rows = rows_with({"": 2, "yes ": 1, "maybe": 1, "yes": 20, "no": 20})
    demos = listed(rows, 44, DemoFields(["text"], ["topic"], choices={"topic": ["yes", "no"]}))
    assert topics_of(demos).keys() == {"yes", "no"}


def test_with_few_examples_each_label_comes_before_the_other_topics_of_a_common_one():
    demos = listed(rows_with({"most": 90, "some": 20, "few": 3}))
    assert topics_of(demos[:3]).keys() == {"most", "some", "few"}


@pytest.mark.parametrize("usual", ["none", ""])
def test_free_answers_beside_one_usual_answer_keep_their_share(usual):
    demos = listed(rows_with({usual: 120} | {f"name{number}": 1 for number in range(80)}))
    assert topics_of(demos)[usual] == 38


@pytest.mark.parametrize(("each", "has_choices", "warns"), [(1, True, True), (3, True, False), (1, False, False)])
def test_choices_with_one_example_each_warn(each, has_choices, warns):
    counts = {f"topic{number}": each for number in range(40)}
    fields = DemoFields(["text"], ["topic"], choices={"topic": [*counts]} if has_choices else {})
    warnings = DemoLabels(rows_with(counts), fields).warnings()
    assert ["may be too low" in warning for warning in warnings] == [True] * warns


def test_free_answers_follow_the_subjects_of_their_texts():
    rng = random.Random(0)
    subjects = ["cards visa limit"] * 150 + ["loans rate term"] * 50
    rows = [{**ticket(rng, subject, 2), "topic": f"answer{number}"} for number, subject in enumerate(subjects)]
    assert sum("loans" in demo["text"] for demo in listed(rows, 16)) == 4


def test_each_value_of_several_outputs_gets_a_demo():
    rows = [{**row, "tone": "rude" if at < 4 else "calm"} for at, row in enumerate(tidy(random.Random(0), 300, 3))]
    demos = listed(rows, 4, DemoFields(["text"], ["tone", "topic"]))
    assert (len(topics_of(demos)), {demo["tone"] for demo in demos}) == (3, {"calm", "rude"})


def test_a_blank_beside_other_labels_comes_last_but_an_empty_list_is_a_label():
    rows = [{**row, "topic": [row["topic"]], "tone": "calm"} for row in tidy(random.Random(0), 300, 3)]
    for at, row in enumerate(rows[:16]):
        row.update(topic="" if at % 2 else [], tone=f"tone{at // 8}")
    rows[-4:] = [{**row, "tone": "tone0"} for row in rows[-4:]]
    topics = [demo["topic"] for demo in listed(rows, 64, DemoFields(["text"], ["tone", "topic"]))]
    assert "" not in topics
    assert [] in topics[:8]


@pytest.mark.parametrize("seed", range(30))
def test_any_values_give_as_many_sound_examples_as_there_are(seed):
    rng = random.Random(seed)
    values = [None, "", " ", "a", "A", "[", "['a', 'b']", [], ["a", None], [["a"]], {"a": 1}, 0, 1.5, True, "\ud83d"]
    rows = [{name: rng.choice(values) for name in rng.sample(["text", "topic", "x"], 2)} for _ in range(seed * 3 + 1)]
    labels = DemoLabels(rows, FIELDS)
    indexes = demo_list(rows, labels, 64)
    sound = [row for row in rows if not labels.misleads(row)]
    assert len(set(indexes)) == len(indexes) == min(64, len(set(map(repr, sound or rows))))
    assert len(labels.groups(rows, 4)) >= min(4, len(indexes))
    assert sorted(labels.with_every_class(rows, range(len(rows)), 10)) == list(range(len(rows)))


def test_a_plain_program_has_the_label_that_its_metric_names_and_keeps_all_columns():
    rows = [{"text": f"t{number}", "day": number % 7, "account": number % 3} for number in range(20)]
    fields = find_fields(rows, ["account", "day", "text"], (), "exact@account")
    assert (fields.outputs, fields.as_demo(rows[0])) == (["account"], rows[0])


def test_float_outputs_are_known_by_their_type():
    import dspy

    from meshnode.integrations.dspy.label_types import floats_of

    assert floats_of(dspy.Signature("fare: float -> survived: bool, age: float")) == ["age"]


def test_the_choices_of_an_output_come_from_its_type():
    import dspy

    from meshnode.integrations.dspy.label_types import choices_of

    class Sort(dspy.Signature):
        level: enum.Enum("Level", {"LOW": "low"}) | None = dspy.OutputField()
        tags: list[Literal["a", "b"]] = dspy.OutputField()
        other: Literal["a"] | str = dspy.OutputField()

    assert choices_of(Sort) == {"level": ["Level.LOW", "LOW", "low"], "tags": ["a", "b"]}


@pytest.mark.parametrize(("score", "seen", "expected"), [(1, [0, 1], True), (0.9, [0.9], False), (1, [1, 5], False)])
def test_only_a_metric_from_0_to_1_has_a_perfect_score(score, seen, expected):
    assert is_perfect(score, seen) == expected


def groups_of(rows, names=("text",)):
    return list(map(Inputs(names).with_copies(rows).group, rows))


@pytest.mark.parametrize("form", ["{} ", "Re: {}", "FWD: [#4711] {}", "{}!!", "{} thanks"])
def test_a_near_copy_joins_its_original_whose_key_stays(form):
    rows = tidy(random.Random(0), 100, words=12)
    groups = groups_of([*rows, {"text": form.format(rows[0]["text"].upper())}])
    assert groups[:-1] == list(map(Inputs(["text"]).key, rows))
    assert groups[-1] == groups[0]


@pytest.mark.parametrize("passages", [1, 3, 10])
@pytest.mark.parametrize("names", [["both"], ["passage", "text"]])
def test_questions_about_one_long_passage_are_no_copies(passages, names):
    rng = random.Random(0)
    texts = [" ".join(f"p{number}{word}" for word in WORDS[:300]) for number in range(passages)]
    rows = [{**row, "passage": texts[at % passages]} for at, row in enumerate(tidy(rng, 90))]
    rows = [{**row, "both": f"{row['passage']} {row['text']}"} for row in rows + rows[:1]]
    assert len(set(groups_of(rows, names))) > (80 if names == ["both"] else 89)
    assert take_test(rows, Inputs(names).with_copies(rows), 0.25, 22, ())[1]


def test_inputs_that_differ_only_in_order_or_symbols_still_have_a_test_set():
    rng = random.Random(0)
    for alphabet in ("123456", "+-*/=!"):
        rows = [{"text": text} for text in {" ".join(rng.sample(alphabet, 6)) for _ in range(80)}]
        assert len(set(groups_of(rows))) == len(rows)
