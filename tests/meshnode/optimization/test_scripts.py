"""Near-copies and nearest examples in any script, and the splitter that stored searches and states keep."""

import random

import pytest

import meshnode
from meshnode.core.text.words import word_set
from meshnode.node.core import listeners
from meshnode.optimization.pipeline.split_near_copies import near_copies
from meshnode.optimization.run_version import version_of_nodes
from meshnode.optimization.search_space import SEARCH_VERSION
from meshnode.programs.nearest_demos import NearestIndex, Retrieval, retrieval_in


def letters(first, count):
    return [chr(first + offset) for offset in range(count)]


#: The syllables of made-up words, and what separates those.
SCRIPTS = {
    "Latin": ([one + vowel for one in "bdfgklmnprst" for vowel in "aeiouéü"], " "),
    "Cyrillic": (letters(0x430, 32), " "),
    "Arabic": (letters(0x628, 19), " "),
    "Devanagari": ([one + vowel for one in letters(0x915, 10) for vowel in letters(0x93E, 4)], " "),
    "Han": (letters(0x4E00, 900), ""),
    "rare Han": (letters(0x20000, 900), ""),
    "Hangul": (letters(0xAC00, 900), " "),
    "Thai": ([one + vowel for one in letters(0xE01, 35) for vowel in letters(0xE34, 6)], ""),
    "Khmer": ([one + vowel for one in letters(0x1780, 33) for vowel in letters(0x17B6, 9)], ""),
}


@pytest.mark.parametrize(("syllables", "gap"), SCRIPTS.values(), ids=SCRIPTS)
def test_copies_and_neighbors_are_found_in_every_script(syllables, gap):
    rng = random.Random(0)
    sentences = [["".join(rng.choices(syllables, k=3)) for _ in range(16)] for _ in range(60)]
    texts = [gap.join(one) for one in sentences]
    copy = gap.join([sentences[1][0], *sentences[0]])
    assert near_copies({text: [text] for text in (*texts, copy)}, 2) == {texts[0]: texts[0], copy: texts[0]}
    index = NearestIndex(Retrieval(1, ["text"], [{"text": one} for one in texts], 2))
    for words, text in zip(sentences, texts, strict=True):
        assert index.nearest({"text": gap.join(words[2:8])}) == [{"text": text}]
    assert index.nearest({"text": copy}) != [{"text": texts[0]}]


def test_both_splitters_agree_on_ascii_and_the_first_is_frozen():
    assert word_set("Re: it's GPT-4_x", 1) == word_set("Re: it's GPT-4_x", 2) == {"re", "it", "s", "gpt", "4_x"}
    assert word_set("दिल्ली 서울 เขา", 1) == {"द", "ल", "서울", "เขา"}
    assert word_set("दिल्ली 서울 เขามา", 2) == {"दिल्ली", "서", "울", "เขา", "มา"}


def test_a_saved_state_keeps_its_splitter():
    saved = {"mesh_nearest": 1, "inputs": ["text"], "examples": [{"text": "ดูปู"}, {"text": "มาหาปลาดี"}]}
    for demos, nearest in ((saved, 0), (saved | {"splitter": 2}, 1)):
        retrieval = retrieval_in({"demos": demos})
        assert retrieval.to_json() == demos
        assert NearestIndex(retrieval).nearest({"text": "ไปมา"}) == [saved["examples"][nearest]]


@pytest.mark.parametrize(("level", "version", "splitter"), [(4, 7, None), (5, SEARCH_VERSION, 2)])
async def test_a_new_search_has_the_splitter_that_all_nodes_know(nodes, monkeypatch, level, version, splitter):
    app = meshnode.App()
    app.program("echo")(lambda: lambda inputs, state=None: {"answer": inputs["text"][:1]})
    nodes.gossip_profile = "lan"
    with monkeypatch.context() as patch:
        patch.setattr(listeners, "PROTOCOL_LEVEL", level)
        await nodes.start("other")
    node = await nodes.start("a", app=app)
    assert version_of_nodes(node.mesh, SEARCH_VERSION) == version
    rows = [{"text": f"{'ab'[at % 2]}{at}", "answer": "a"} for at in range(30)]
    found = await node.optimize("echo", rows, metric="exact", retrieve=True, max_trials=4)
    demos = [one.candidate.state.get("demos") for one in found.trials]
    assert [one.get("splitter") for one in demos if isinstance(one, dict)] == [splitter]
