"""The built-in metrics in twelve languages and in each file format. The answers are model-written."""
# ruff: noqa: RUF001 - the letters of other scripts

import csv
import json
from typing import NamedTuple

import pytest

from meshnode.core.run_warnings import RunWarnings
from meshnode.evaluation.datasets import read_examples
from meshnode.evaluation.metrics import METRICS, choice, contains, exact, f1, find, number, semantic


class Language(NamedTuple):
    """Each sentence has a gap for the right value, or the wrong one. Most also name a distractor."""

    city: str
    variant: str
    other_city: str
    capital: str
    amount: str
    scaled: str  # 2,500,000
    chosen: str
    rejected: str
    several: str


LANGUAGES = {
    "en": Language("Nile", "The NILE.", "Niles", "It is the {}, I think.", "The answer is {} after 3 steps.",
                   "2.5 million", "The answer is {}, although C is close.", "It is {}, not C.", "Answer: A or B."),
    "de": Language("Gießen", "„GIESSEN“", "Siegen", "Die Stadt heißt {}.", "Die Antwort lautet {} nach 3 Schritten.",
                   "2,5 Millionen", "Die Antwort ist {}, obwohl C passt.",
                   "C ist falsch, bleibt {}.", "Antwort: A oder B."),
    "fr": Language("Égypte", "égypte !", "Éthiopie", "C'est la capitale d'{}.", "La réponse est {} en 3 étapes.",
                   "2,5 millions", "La réponse correcte est {}, même si C va.",
                   "C'est {}, pas C.", "Réponse : A ou B."),
    "es": Language("Perú", "¡PERÚ!", "Pero", "¿Es {}? Sí.", "La respuesta es {} en 3 pasos.",
                   "2,5 millones", "La respuesta es la {}, aunque C sirve.", "Es {} y no C.", "Respuesta: A o B."),
    "ru": Language("Москва", "«москва»", "Москит", "Столица — {}.", "Ответ: {} за 3 шага.",
                   "2,5 млн", "Правильный ответ — {}, хотя C близко.", "Я думаю, {}, а не C.", "Ответ: A или B."),
    "tr": Language("İğdır", "iĞDIR", "Niğde", "Şehir {}'dır.", "Cevap {}, 3 adımda.",
                   "2,5 milyon", "Cevap {}'dir, C yakın.", "C değil, {} olmalı.", "Cevap: A veya B."),
    "ar": Language("مصر", "\u200fمصـر؟", "مصرف", "البلد هو {}، طبعا.", "الإجابة هي {} بعد ٣ خطوات.",
                   "٢٫٥ مليون", "الإجابة الصحيحة هي {} رغم C.", "إنه {} وليس C.", "الإجابة: A أو B."),
    "hi": Language("दिल्ली", "दिल्ली।", "दिल", "राजधानी {} है।", "उत्तर {} है, ३ चरणों में।",
                   "२५ लाख", "सही उत्तर {} है, हालांकि C पास है।", "C गलत है, {} लगता है।", "उत्तर: A या B।"),
    "zh": Language("北京", "《北京》。", "南京", "首都是{}。", "答案是{}，共3步。",
                   "250万", "答案是{}，虽然C很接近。", "不是C，应该是{}吧。", "答案是A或B。"),
    "ja": Language("インド", "「ｲﾝﾄﾞ」", "インドネシア", "その国は{}です。", "答えは{}です。3段階です。",
                   "２百５０万", "正解は{}です。Cも近いです。", "Cではなく{}だと思います。", "答えはAとBです。"),
    "ko": Language("서울", "서울!", "서산", "수도는 {}입니다.", "정답은 {}입니다. 3단계입니다.",
                   "250만", "정답은 {}입니다. C도 비슷합니다.", "C가 아니라 {}입니다.", "정답은 A 또는 B입니다."),
    "th": Language("กรุงเทพ", "“กรุง\u200bเทพ”", "กรุงโรม", "เมืองหลวงคือ{}ครับ", "คำตอบคือ {} ใน ๓ ขั้นตอน",
                   "๒.๕ ล้าน", "คำตอบคือข้อ {} แม้ว่า C จะใกล้", "ไม่ใช่ C แต่เป็น {}", "คำตอบคือ A หรือ B"),
}  # fmt: skip
each_language = pytest.mark.parametrize("language", LANGUAGES.values(), ids=LANGUAGES)


def scored(metric, label, response, **fields):
    return metric({"answer": label, **fields}, {"answer": response})


@each_language
def test_words(language):
    label = language.city
    right = language.capital.format(label)
    wrong = language.capital.format(language.other_city)
    for metric in (exact, contains, f1, semantic):
        assert scored(metric, label, language.variant) == 1
        assert scored(metric, label, language.other_city) < 1
        assert scored(metric, label, "") == 0
    assert not scored(exact, label, right)
    assert scored(contains, label, right)
    assert not scored(contains, label, wrong)
    longer = f"{label} {language.other_city}"
    for metric in (f1, semantic):
        assert scored(metric, label, language.other_city) < scored(metric, label, longer) < 1
    assert scored(semantic, label, wrong) < scored(semantic, label, right)


@each_language
def test_numbers(language):
    for written, value in (("42", 42), ("-7", -7), ("1.234,5", 1234.5), ("1,234.5", 1234.5), (language.scaled, 2.5e6)):
        response = language.amount.format(written)
        assert scored(number, value, response)
        assert not scored(number, 3, response)
        assert not scored(number, -value, response)


@each_language
def test_choices(language):
    for sentence in (language.chosen, language.rejected):
        for letter in "AB":
            assert [one for one in "ABC" if scored(choice, one, sentence.format(letter))] == [letter]
    assert not any(scored(choice, one, language.several) for one in "AB")


@pytest.mark.parametrize(
    ("metric", "label", "response", "expected"),
    [
        (contains, "是", "否", 0),
        (contains, "是", "不是", 0),
        (contains, "是", "答案是否。", 0),
        (contains, "是", "答案是：是的。", 1),
        (contains, "猫", "这是猫。", 1),
        (contains, "ใช่", "ไม่ใช่", 0),
        (contains, "네", "아니요", 0),
        (contains, "é", "no idea", 0),
        (contains, "Б", "не знаю", 0),
        (contains, "Б", "Ответ: Б.", 1),
        (contains, "5", "气温是-5度", 0),
        (contains, "Paris", "Rome，Paris、Oslo", 1),
        (contains, "500", "1\u00a0500 zł", 0),
        (contains, "1500", "1 500 zł", 1),
        (contains, "1 500", "Cena: 1 500 zł", 1),
        (contains, "500", "In 2020 500 came", 1),
        (choice, "B", "A lub B", 0),
        (choice, "C", "B lub C", 0),
        (choice, "B", "I think B", 1),
        (choice, "B", "A letra B", 1),
        (choice, "Б", "В итоге Б", 1),
        (contains, "can", "I can't", 0),
        (contains, "El Salvador", "Salvador, Brazil", 0),
        (choice, "ب", "الإجابة هي (ب)", 1),
        (choice, "D", "Déjà vu", 0),
        (exact, "", "<think>cut off", 0),
        (f1, "", "<think>cut off", 0),
        (contains, "A vitamini", "C vitamini", 0),
        (contains, "A grubu", "Kan: B grubu", 0),
        (contains, "A grubu", "Kan: A grubu", 1),
        (contains, "A team", "B team", 0),
        (contains, "A team", "The answer is B team.", 0),
        (contains, "Plan A works", "Plan works, a plan B works", 0),
        (contains, "The Who", "Doctor Who", 0),
        (contains, "the Nile", "Nile, I think.", 1),
        (contains, "the Nile", "The answer is Nile.", 1),
        (contains, "the Nile", "", 0),
        (contains, "el çantası", "sırt çantası", 0),
        (contains, "il merkezi", "ilçe merkezi", 0),
        (contains, "un", "Tuz ve un gerekir", 1),
        (contains, "Égypte", "L’Égypte", 1),
        (exact, "un çorbası", "çorbası", 0),
        (exact, "der See", "die See", 0),
        (exact, "%5", "5", 0),
        (exact, "%5", "5%", 1),
        (exact, "vitamin A", "vitamin", 0),
        (exact, "thé vert", "vert", 0),
        (exact, "kır", "kir", 0),
        (exact, "x²", "x2", 0),
        (exact, "42", "٤٢", 1),
        (exact, "1234567.5", "1.234.567,5", 1),
        (exact, "123456", "1,23,456", 1),
        (exact, "1000", "1\u202f000", 1),
        (exact, "1", "1,00,0", 0),
        (number, 35_000, "3万5000", 1),
        (number, 120_000_000, "1億2000万円", 1),
        (number, 5, "5千克", 1),
        (number, 1500, "1,5 × 10^3", 1),
        (number, 1_000_000_000, "1000000001", 0),
        (number, 12345678901234567890, "12345678901234567890", 1),
    ],
)
def test_single_cases(metric, label, response, expected):
    assert scored(metric, label, response) == expected


NUMBERS = {
    3000: ["3 bin", "Cevap 3 bindir.", "3 Tsd.", "3 milliers", "3 mila", "3 тыс.", "3 हजार", "3 آلاف", "3천", "3 พัน"],
    2500: ["2 bin 500", "2 thousand 500", "2 mil e 500", "2 тысячи 500", "2 हज़ार 500", "2천 500", "2千500"],
    2_500_000: [
        "2 milyon 500 bin", "2 million 500 thousand", "2 Millionen 500 Tausend", "2 millions 500 mille",
        "2 millones 500 mil", "2 milhões e 500 mil", "2 milioni e 500 mila", "2 млн 500 тыс.", "2 مليون و500 ألف",
        "2.5 मिलियन", "2 ล้าน 5 แสน", "entre 2 milhões e 2,5 milhões",
    ],
    1.2e12: ["1兆2000億円", "1조 2000억 원", "12 खरब"],
    -5: [
        "eksi 5", "minus 5", "It is negative **5**.", "moins 5", "menos 5", "meno 5", "минус 5", "माइनस 5", "سالب 5",
        "答案是负5", "零下5度", "マイナス5", "마이너스 5", "ติดลบ 5",
    ],
    2500.5: ["2 bin 500,5"],
    -2000: ["eksi 2 bin"],
    5: ["10 minus 5", "au moins 5", "Al menos 5", "pelo menos 5", "más o menos 5", "plus or minus 5"],
    30: ["Mit 30 bin ich da"],
}  # fmt: skip


@pytest.mark.parametrize("value", NUMBERS)
def test_words_for_scales_and_signs(value):
    assert [one for one in NUMBERS[value] if not scored(number, value, one)] == []


@pytest.mark.parametrize("word", ["ya da", "yahut", "ou bien", "oppure", "либо", "अथवा", "还是", "あるいは", "혹은"])
def test_alternatives_are_no_choice(word):
    for response in (f"A {word} B", f"Cevap: A {word} B."):
        assert not any(scored(choice, one, response) for one in "AB")


@pytest.mark.parametrize("label", ["1e999", "1.5,2.5,3", "三"])
def test_a_label_that_is_no_number_does_not_match_itself(label):
    with pytest.raises(LookupError, match="no number"):
        scored(number, label, label)


@pytest.mark.parametrize(
    ("metric", "label", "response", "expected", "named"),
    [
        (number, 1500, "Die Antwort ist 1.500 Euro.", True, "'1.500' was read as 1500"),
        (number, 2.125, "2,125 kg", True, "'2,125' was read as 2.125"),
        (number, 1.5, "1.500", True, "'1.500' was read as 1.500"),
        (number, 1.5, "1,500", False, "'1,500' was read as 1500"),
        (number, 1.5, "600 mal 2,5 macht 1.500", False, "'1.500' was read as 1500"),
        (number, 1500, "600 mal 2,5 macht 1.500", True, None),
        (number, 1500, "1,500", True, None),
        (number, 2.125, "2.125", True, None),
        (number, 7, "1.500", False, None),
        (number, 42, "zweiundvierzig", False, "zweiundvierzig"),
        (number, 42, "forty-two", False, "forty-two"),
        (exact, "1500", "1.500", True, "'1.500' was read as 1500"),
        (contains, 1500, "Es sind 1.500 Euro.", True, "'1.500' was read as 1500"),
    ],
)
def test_an_ambiguous_number_is_named_if_the_score_depends_on_it(metric, label, response, expected, named):
    with RunWarnings().as_current() as warnings:
        assert scored(metric, label, response) is expected
    assert [named in one for one in warnings] == ([] if named is None else [True])


def test_a_run_names_only_its_first_ambiguous_number():
    with RunWarnings().as_current() as warnings:
        assert all(scored(number, 1000 * whole, f"{whole}.000") for whole in range(1, 9))
    assert ["'1.000'" in one for one in warnings] == [True]


def write_table(path, rows):
    """Write lists as JSON, or in TSV as pandas does."""
    as_text = repr if path.suffix == ".tsv" else lambda value: json.dumps(value, ensure_ascii=False)
    cells = [list(rows[0]), *([as_text(one) if isinstance(one, list) else one for one in row.values()] for row in rows)]
    if path.suffix == ".xlsx":
        import xlsxwriter

        with xlsxwriter.Workbook(path) as workbook:
            sheet = workbook.add_worksheet()
            for at, row in enumerate(cells):
                sheet.write_row(at, 0, row)
    else:
        with path.open("w", newline="") as file:
            csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",").writerows(cells)


def write(path, rows):
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows))
    elif path.suffix in (".parquet", ".arrow"):
        import pyarrow
        from pyarrow import feather, parquet

        save = parquet.write_table if path.suffix == ".parquet" else feather.write_feather
        save(pyarrow.Table.from_pylist(rows), path)
    else:
        write_table(path, rows)


@pytest.mark.parametrize("suffix", ["jsonl", "json", "csv", "tsv", "xlsx", "parquet", "arrow"])
def test_each_format_scores_alike(tmp_path, suffix):
    rows = [
        {
            "text": one.city,
            "list": ["?!", one.city],
            "amount": 2_500_000,
            "Choices": [one.other_city, one.city],
            "at": 1,
        }
        for one in LANGUAGES.values()
    ]
    write(path := tmp_path / f"data.{suffix}", rows)
    for example, language in zip(read_examples(path), LANGUAGES.values(), strict=True):
        cases = [("number@amount", language.scaled, "25"), ("choice@at", "B", "A"), ("choice@at", 1, 0)]
        cases += [("choice@at", language.variant, language.other_city), ("choice@text", "(B)", "(A)")]
        for name in METRICS.keys() - {"number", "choice"}:
            cases += [(f"{name}@{field}", language.variant, "0") for field in ("text", "list")]
        cases.append(("exact@list", ["?!", language.city], [language.city]))
        for name, right, wrong in cases:
            scores = [find(name)(example, {name.partition("@")[2]: one}) for one in (right, wrong)]
            assert scores == [1, 0], (name, example)


def test_a_response_that_is_a_list_must_match_a_whole_cell():
    assert scored(exact, "[1, 2]", "[1, 2]")
    assert not scored(contains, "[1, 2]", "It returns [1, 3].")


def test_an_option_that_is_spelled_out_wins_over_similar_ones():
    options = ["the cat", "a cat", "1.500", "1,500"]
    assert [scored(choice, letter, text, choices=options) for letter, text in zip("ABCD", options, strict=True)] == [
        1
    ] * 4
    assert not scored(choice, "A", "cat", choices=options)


def test_english_phrases_score_as_in_dspy():
    from dspy.evaluate.metrics import EM, F1

    phrases = ["The Eiffel Tower", "eiffel tower.", "a tower in Paris", "Paris, France", "Los Angeles", "Angeles"]
    phrases += ["the Los Angeles Lakers", "U.S.A.", "usa", "1,000 men", "1000 men", "well-known", "an apple a day"]
    phrases += ["Saint-Étienne", "O'Neill's", "oneills", "the UN Security Council", "Security Council", "in 1969"]
    for label in phrases:
        for response in phrases:
            assert scored(exact, label, response) == EM(response, [label]), (label, response)
            assert scored(f1, label, response) == pytest.approx(F1(response, [label])), (label, response)


def test_each_chinese_character_is_a_token_of_f1():
    assert scored(f1, "北京", "首都是北京。") == pytest.approx(2 * 2 / (2 + 5))
    assert scored(f1, "GPT 模型", "GPT模型很大") == pytest.approx(2 * 3 / (3 + 5))
