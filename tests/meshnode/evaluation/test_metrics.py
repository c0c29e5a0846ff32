"""Known pairs for each built-in metric."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.errors import UnknownMethod
from meshnode.evaluation.metrics import METRICS, choice, contains, exact, f1, find, number, score, semantic, semantic_by
from meshnode.evaluation.metrics.answer_extraction import choice_of, number_of
from meshnode.evaluation.metrics.fields import Fields


def pair(right: Any, predicted: Any) -> tuple[Fields, Fields]:
    return Fields(answer=right, question="?"), Fields(answer=predicted)


@pytest.mark.parametrize(
    ("right", "given", "same"),
    [
        ("Paris", "paris", True),
        ("the Eiffel Tower", "Eiffel tower.", True),
        ("a  b", "b", True),
        ("Paris", "Paris, France", False),
        ("naïve", "nai\u0308ve", True),
        (["four", "4"], "4", True),
        (["four", "4"], "5", False),
        (4, 4, True),
        (4, "4", True),
        (7, "7.0", True),
        (1000, "1,000", True),
        (7, "seven", False),
        (True, "true", True),
        (1, True, False),
        (12345678901234567890, "12345678901234567891", False),
        ("5", "-5", False),
        ("−5", "-5", True),  # noqa: RUF001 - the sign that word processors write
        ("1.5", "15", False),
        (".5", "5", False),
        ("1/2", "12", False),
        ("10-12", "1012", False),
        ("1,000", "1000", True),
        ("GPT-4", "gpt 4", False),
        ("$5.", "5", True),
        ("A", "(a)", True),
        ("A", "", False),
        ("A", "the", False),
        ("+", "-", False),
        ("?", "", False),
        ("none", None, False),
        ("Ａ", "a", True),  # noqa: RUF001 - as typed on a Japanese keyboard
        (4, 4.0, True),
        (["a", "b"], ["a", "b"], True),
        (None, None, True),
        ("", "", True),
    ],
)
def test_exact(right: Any, given: Any, same: bool) -> None:
    assert exact(*pair(right, given)) is same


@pytest.mark.parametrize(
    ("right", "given", "inside"),
    [
        ("Paris", "It is Paris, I think.", True),
        ("par", "It is Paris.", False),
        (["Lyon", "Paris"], "paris", True),
        ("New York", "York, New", False),
        (4, "the answer is 4", True),
        ("", "anything", False),
        ("the", "the", True),
        ("5", "It is -5.", False),
        ("5", "It is 1.5.", False),
        ("A", "The answer is (A).", True),
        ("A", "A cat, so B.", False),
        ("B", "B) Paris", True),
        ("x", "", False),
    ],
)
def test_contains(right: Any, given: Any, inside: bool) -> None:
    assert contains(*pair(right, given)) is inside


@pytest.mark.parametrize(
    ("right", "given", "value"),
    [
        ("Paris", "paris", 1.0),
        ("Paris", "Rome", 0.0),
        ("new york city", "york", 0.5),  # p = 1, r = 1/3
        ("cat cat", "cat", 2 / 3),  # counted as often as it is there
        (["Rome", "Paris France"], "Paris", 2 / 3),
        ("the", "a", 0.0),  # all there is counts
        ("A", "A.", 1.0),
        ("A", "", 0.0),
        (7, "7", 1.0),
        ("the", "Paris", 0.0),
        ("5%", "5", 1.0),  # as in SQuAD
    ],
)
def test_f1(right: Any, given: Any, value: float) -> None:
    assert f1(*pair(right, given)) == pytest.approx(value)


def test_semantic_orders_near_and_far() -> None:
    right = "a parser for command line options"
    same, near, related, far = (
        semantic(*pair(right, predicted))
        for predicted in (
            "A parser for command-line options!".replace("-", " "),
            "parses options of the command line",
            "reads arguments given on the command line",
            "encrypts mail",
        )
    )
    assert same == 1.0
    assert same > near > related > far
    assert far < 0.1
    assert semantic(*pair("", "")) == 1.0
    assert semantic(*pair("x", "")) == 0.0


def test_semantic_tells_letters_and_numbers_apart() -> None:
    assert semantic(*pair("A", "a")) == semantic(*pair(7, "7")) == 1.0
    assert semantic(*pair("A", "B")) == semantic(*pair("A", "")) == 0.0
    assert semantic(*pair("5", "-5")) < 1.0


@pytest.mark.parametrize(
    ("right", "given", "same"),
    [
        (1250, "So it is 1,250.00 $.", True),
        ("48/2 = 24, and 24 + 48 = 72. #### 72", "She sold 72 clips in 2 months: the answer is 72 in all.", True),
        ("1.5", "1,5", True),
        ("0,5", 0.5, True),
        ("1234.5", "1.234,5 €", True),
        ("1/2", 0.5, True),
        (5, "-5", False),
        (15, "1.5", False),
        (3, "none", False),
        (0, "", False),
        ([1, 2], "2", True),
    ],
)
def test_number(right: Any, given: Any, same: bool) -> None:
    assert number(*pair(right, given)) is same


@pytest.mark.parametrize(
    ("right", "given", "same"),
    [
        ("B", "B", True),
        ("B", "(b)", True),
        ("(B)", "B. Paris", True),
        ("B", "I thought of A, but the answer is **B**.", True),
        ("B", "Antwort: B", True),
        ("A", "A cat", False),
        ("B", "", False),
        ("B", None, False),
        ("B", "It is Paris", True),  # the letter of the option it names
        ("Rome", "A", True),
        (1, "B", True),
        (1, "A", False),
    ],
)
def test_choice(right: Any, given: Any, same: bool) -> None:
    example, prediction = pair(right, given)
    options = ["Rome", "It is Paris", "Lyon"]
    assert choice({**example, "choices": options}, prediction) is same
    assert choice({**example, "options": {"text": options, "label": ["A", "B", "C"]}}, prediction) is same


def test_wrong_answer_type_is_reported() -> None:
    with pytest.raises(LookupError, match="contains no number"):
        number(*pair("Paris", "3"))
    with pytest.raises(LookupError, match="is not a multiple-choice letter"):
        choice(*pair("Paris", "B"))


def test_semantic_by_embeddings_takes_the_nearest_right_answer() -> None:
    requests: list[Sequence[str]] = []

    def embed(texts: Sequence[str]) -> Sequence[Sequence[float]]:
        requests.append(texts)
        return [{"warm": (1.0, 1.0), "hot": (0.0, 1.0), "cold": (0.0, -1.0)}[text] for text in texts]

    metric = semantic_by(embed)
    assert metric(*pair(["hot", "cold"], "warm")) == pytest.approx(0.5**0.5)
    assert metric(*pair("cold", "warm")) == 0.0, "never below 0"
    assert requests[0] == ["warm", "hot", "cold"], "one request"


texts = st.text(alphabet="ab c.É1", max_size=12)


@given(texts, texts)
def test_metrics_are_symmetric_bounded_and_full_on_equals(one: str, other: str) -> None:
    for metric in (exact, f1, semantic):
        value = metric(*pair(one, other))
        assert 0.0 <= value <= 1.0
        assert value == pytest.approx(metric(*pair(other, one)))
        assert metric(*pair(one, one)) == 1.0


@pytest.mark.parametrize("metric", METRICS.values(), ids=METRICS)
def test_missing_answer_is_reported(metric: Any) -> None:
    with pytest.raises(LookupError, match=r"the prediction has no 'answer' to compare; .*exact@FIELD.*; it has text"):
        metric(Fields(answer="x"), Fields(text="x"))
    with pytest.raises(LookupError, match="the example has no 'answer'"):
        metric(Fields(text="x"), Fields(answer="x"))
    with pytest.raises(LookupError, match="the prediction has no 'answer'"):
        metric(Fields(answer="x"), "a bare string")
    with pytest.raises(LookupError, match="empty list"):
        metric(Fields(answer=[]), Fields(answer="x"))


def test_an_empty_list_is_the_label_of_a_predicted_list() -> None:
    assert METRICS["exact"](Fields(answer=[]), Fields(answer=[]))
    assert not METRICS["exact"](Fields(answer=[]), Fields(answer=["x"]))


def test_answer_is_read_from_objects_with_attributes_too() -> None:
    class Prediction:
        answer = "Paris"

    assert exact(Fields(answer="paris"), Prediction())


def test_own_metric_wins_and_unknown_one_is_refused_with_the_list() -> None:
    def own(example: Any, prediction: Any) -> float:
        return 0.5

    assert find("exact", {"exact": own}) is own
    assert find("exact") is exact
    with pytest.raises(UnknownMethod, match="'beauty'; available: contains, exact, f1, semantic, taste"):
        find("beauty", {"taste": own})


@pytest.mark.parametrize(("value", "number"), [(True, 1.0), (False, 0.0), (3, 3.0), (0.25, 0.25)])
def test_score_is_a_float(value: Any, number: float) -> None:
    taken = score(lambda example, prediction: value, {}, {})
    assert taken == number
    assert type(taken) is float


def test_fields_are_read_both_ways() -> None:
    fields = Fields(answer=1, items=2)
    assert fields.answer == fields["answer"] == 1
    assert fields["items"] == 2
    with pytest.raises(AttributeError, match="no field 'question'; available: answer, items"):
        _ = fields.question
    assert not hasattr(fields, "__deepcopy__")


def test_the_fields_of_a_dumped_model_are_attributes() -> None:
    route = {"queue": "billing", "steps": [{"owner": {"name": "Ada"}}]}
    fields = Fields(route=route)
    assert (fields.route.queue, fields.route.steps[0].owner.name) == ("billing", "Ada")
    assert fields.route == route
    assert fields.route.get("Queue") is None


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (r"\boxed{45{,}000}", 45000),
        (r"\boxed{10,\!000}", 10000),
        (r"so $\boxed{\dfrac{1}{2}}$, checked in 2 ways", 0.5),
        (r"\frac{7}{2}", 3.5),
        (r"\boxed{-\frac34}", -0.75),
        (r"\frac{3}{-4}", -0.75),
        (r"2\frac{1}{2}", 2.5),
        ("2\u00bd cups", 2.5),
        (r"\boxed{\$1,250.50}", 1250.5),
        (r"\boxed{12 \text{ cm}^2}", 12),
        (r"\boxed{90^\circ}", 90),
        (r"\boxed{3 \times 10^{4}}", 30000),
        (r"2^{10}", 1024),
        (r"\frac{3\sqrt{4}}{2}", 3),
        ("#### Step 1\n3 boxes\n#### Step 2\nThat makes 18.", 18),
        ("#### 1. Count\n3 boxes of 6 make 18.", 18),
        ("<think>the answer is 20? no</think> 18", 18),
        ("<think>the answer is 20, unless", None),
        ("<answer>18</answer> in 2 steps", 18),
        ("**Final Answer**\n\n- 18 eggs in 3 boxes", 18),
        ("The answer is 3 + 4 = 7.", 7),
        ("The answer is not 20; she has 18.", 18),
        ("No one knows.", None),
        ("The answer is two times 6 = 12", 12),
        ("That makes 18 eggs in three boxes.", 18),
        ("It makes 18. The answer is one that fits.", 18),
        ("1.5 million", 1_500_000),
        ("It lost -$1.1 Billion.", -1_100_000_000),
        ("So **2.5** million people in 3 towns", 2_500_000),
        (r"\boxed{3 \text{ hundred thousand}}", 300_000),
        ("3 millionaires", 3),
        ("3 dozen", 3),
        ("#### 20%", 20),
        ("\u7b54\u6848\u662f18\u3002", 18),
        ("\u20135", -5),
        ("9^999", None),
        ('{"answer": 8, "confidence": 0.9}', 8),
        ("She sold **72** clips in 2 months.", 72),
        ("**Step 1** gives 3, so there are 18.", 18),
        ("She has **3** boxes. That makes 18.", 18),
        ("So **3** x 6 = 18", 18),
        ("It takes 60 minutes (1 hour).", 60),
        ("Half of them (12 eggs).", 12),
        ("It is 25, not 30.", 25),
        (r"\frac{x+1}{2}", None),
        (r"\frac{1}{2+x}", None),
        (r"The answer is \frac{3+4}{2} = 3.5", 3.5),
    ],
)
def test_numbers_as_chat_models_write_them(response: str, expected: float | None) -> None:
    assert number_of(response) == expected


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("ANSWER: $A$", "A"),
        ("ANSWER: b", "B"),
        ("**Answer:** (c) Paris", "C"),
        (r"$\boxed{\textbf{(D)}}$", "D"),
        ("The answer is B. Option A is wrong.", "B"),
        ("The correct answer is option C, although option A is close.", "C"),
        ("Option A is incorrect. B is correct.", "B"),
        ("It is (B), not (A).", "B"),
        ("Not (A), nor (B). So the answer is none of them.", None),
        ("The answer is A or B.", None),
        ("The answer is a matter of taste.", None),
        ("Answer: I think it is C", "C"),
        ("<think>The answer is A.</think>B", "B"),
        ('{"reasoning": "A is tempting, and so is C", "answer": "B"}', "B"),
        ("The best option is B, since option A lacks a verb.", "B"),
        ("B\n\nExplanation: option A is about cats, option C about dogs.", "B"),
        ("**B. Paris**\n\nOption A (London) is in England.", "B"),
        ("A. London is in England.\nB. Paris is in France.\nThat leaves option B.", "B"),
        ("A) London: no.\nB) Paris: yes.\n\nSo, B.", "B"),
        ("I'd go with A.", "A"),
        ("Answer - A", "A"),
        ("b. Paris", "B"),
        ("\u7b54\u6848\u662fB\u3002", "B"),
    ],
)
def test_choices_as_chat_models_write_them(response: str, expected: str | None) -> None:
    assert choice_of(response) == expected


@pytest.mark.parametrize(
    "frame", ["ANSWER: {}", "The answer is {}, since both fit.", "{}. Done.", "I choose {} because", r"\boxed{{{}}}"]
)
def test_several_choices_are_no_choice(frame: str) -> None:
    lists = "A, B|A,B|A and B|A or B|A/B|A / B|A & B|A; B|A+B|A B|A, B, and C"
    lists += "|A and/or B|A or maybe B|A (or B)|a, b|(A), (C)|(A) (C)"
    wordy = "**A** and **C**|option A or option B|(A) Paris and (C) Rome|A (Paris), C (Rome)|A. Paris, C. Rome|A\u3001B"
    assert [text for text in f"{lists}|{wordy}".split("|") if choice_of(frame.format(text))] == []


@pytest.mark.parametrize(
    "rest",
    [
        ", because A and C fail.",
        ", a mammal",
        ", A mammal",
        ", I think",
        " and I'm sure",
        ", E. coli",
        ", T cells",
        ", X-ray",
        ", J.K. Rowling",
        ", C++",
        ", i.e. Paris",
        ", not A.",
        ", A is a distractor.",
        "; A and C are wrong.",
        "; A, C, and D are wrong.",
        ". A and C",
        ") A and C",
        ") Both A and C.",
        ") Both (A) and (C)",
        ") C",
        ", B.",
        ") Paris, (C) is too far.",
        "\nA, C: too far.",
    ],
)
def test_other_letters_after_the_choice_do_not_undo_it(rest: str) -> None:
    assert choice_of(f"ANSWER: B{rest}") == "B"


@pytest.mark.parametrize(
    ("right", "response", "same"),
    [
        ("Rome", "\u201cRome\u201d", True),
        ("\u5317\u4eac", "\u5317\u4eac\u3002", True),
        ("don't", "don\u2019t", True),
        ("Rome", "<think>Paris?</think>\n**Rome**", True),
        ("Rome", r"$\boxed{\text{Rome}}$", True),
        ("1/2", r"\frac{1}{2}", True),
        (r"\frac{12}{3}", r"\frac{1}{23}", False),
        ("1012", "10\u201312", False),
        ("x+1", "x-1", False),
        ("x < 3", "x > 3", False),
        ("5", "5%", False),
        ("5 %", r"5\%", True),
        ("x", "-x", False),
        ("-x", "$\u2212x$", True),
        ("(x+1)", "-(x+1)", False),
        (r"\sqrt{2}", r"-\sqrt{2}", False),
        ("x + y", "x - y", False),
        ("2x/y", "2x*y", False),
        ("A", "A-", False),
        ("Rome", "- Rome", True),
        ("B", "- B", True),
        ("ing", "-ing", True),
        ("N/A", "NA", True),
        ("X-ray", "xray", True),
        ("C++", "C#", False),
        ("C++", "**c++**.", True),
        ("(x+1)/2", r"\frac{x+1}{2}", True),
        ("\u3002", "\u3001", False),
    ],
)
def test_exact_ignores_typography_and_markup(right: str, response: str, same: bool) -> None:
    assert exact(*pair(right, response)) is same


MARKUP = (r"\frac", r"\boxed", r"\sqrt", r"\pi", "####", "answer is ", " million", " hundred", "one", "forty")


@given(st.lists(st.sampled_from([*"019.,-/^{}e= A\n", *MARKUP])))
def test_extraction_never_raises(pieces: list[str]) -> None:
    assert isinstance(number_of("".join(pieces)), float | None)
    assert isinstance(choice_of("".join(pieces)), str | None)


def test_built_in_metrics_compare_a_named_field() -> None:
    example = {"label": 1, "answer": "other", "choices": ["cat", "dog"]}
    assert find("choice@label")(example, {"label": "(B)"})
    assert not find("exact@label")(example, {"label": "2", "answer": "other"})
    with pytest.raises(LookupError, match="the prediction has no 'label'"):
        find("exact@label")(example, {"answer": "1"})
    with pytest.raises(UnknownMethod, match="no metric 'exakt'"):
        find("exakt@label")
