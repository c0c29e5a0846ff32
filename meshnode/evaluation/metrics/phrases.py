"""The words by which a response states, scales or rejects an answer, as patterns. Each has the same languages:

English, German, French, Spanish, Portuguese, Italian, Russian, Turkish, Hindi, Arabic, Chinese, Japanese, Korean, Thai.
"""
# ruff: noqa: RUF001 - these letters only look like Latin ones

from __future__ import annotations

import unicodedata


def _any_of(spaced: str, unspaced: str = "") -> str:
    """Return a pattern of whole words in any letter case, and of those from scripts without spaces."""
    words = rf"(?<![^\W\d])(?i:{spaced})(?![^\W\d])"
    return unicodedata.normalize("NFKC", f"(?:{words}|{unspaced})" if unspaced else words)


ANSWER = _any_of(
    "answer|antwort|ergebnis|r[ée]ponse|respuesta|resposta|risposta|ответ|cevap|yanıt|उत्तर|जवाब|الإجابة|الجواب",
    "答案|答え|正解|정답|답|คำตอบ",
)
#: These need no verb before the answer.
BARE_ANSWER = _any_of("final answer|ответ|cevap|yanıt|उत्तर|जवाब", "答案|答え")
IS = _any_of("is|(?:would|must|should) be|ist|lautet|est|es|é|è|это|है|هي|هو", "是|为|為|は|が|은|는|가|이|คือ")
THE = _any_of("the|die|das|la|le|el|a|il") + " |[Ll]'"
OPTION = _any_of(
    "option|choice|letter|choix|opción|opção|alternativa|opzione|вариант|seçenek|विकल्प|الخيار",
    "选项|選項|選択肢|선택지|ตัวเลือก|ข้อ",
)
CORRECT = _any_of(
    r"correct[aeo]?|right|best|final[e]?|richtige?|korrekte?|bonne|corret{1,2}[ao]|giust[ao]|верн\w*|правильн\w*|doğru\w*"
    "|सही|(?:ال)?صحيحة?",
    "正确|正確|正しい|맞|ที่ถูกต้อง|ถูก",
)
#: Follows a rejected option, perhaps after `IS`.
WRONG = _any_of(
    r"wrong|incorrect[aeo]?|false|not (?:correct|right|the answer)|falsch|nicht richtig|faux|fausse|n'est pas|no es"
    r"|errad[ao]|incorret[ao]|sbagliat[ao]|неверн\w*|неправильн\w*|yanlış\w*|değil\w*|ग़?लत|नहीं|خاطئة?|خطأ",
    "错|錯|不对|不正|ではな|ではありません|間違|誤|아니|아닙|틀|ผิด",
)
#: Precedes a rejected answer.
NOT = _any_of(
    "not|nor|neither|rather than|instead of|rules? out|eliminate|(?:is|ca|could|would)n't|nicht|weder|statt"
    "|pas|ni|no es|y no|não(?: é)?|non(?: è)?|не|و?ليست?",
    "不是|不选|而非|并非|排除|ไม่ใช่",
)
NONE = _any_of(
    "none|neither|keine|aucune?|ningun[ao]|nenhuma?|nessun[ao]|никакой|hiçbiri|कोई नहीं|لا شيء", "都不|없|ไม่มี"
)
AND_OR = _any_of(
    "and/or|and|or|as well as|und|oder|et|ou(?: bien)?|y|o(?: bien)?|oppure|e|и|или|либо|ve|veya|ya da|(?:ve)?yahut"
    "|और|या|अथवा|أو|أم|و",
    "或者|或是|或|还是|還是|和|と|または|あるいは|もしくは|か|또는|혹은|와|과|หรือ|และ",
)
BECAUSE = _any_of(
    "because|since|as|both|depending|weil|car|parce|porque|perché|потому|çünkü|क्योंकि|لأن", "因为|因為|です|입니다|เพราะ"
)
CHOOSE = _any_of(
    "choose|pick|select|go with|wähle|choisis|elijo|escolho|scelgo|выбираю|seçimim|أختار", "选择|選擇|选|選|เลือก"
)
THEREFORE = _any_of(
    "so|thus|therefore|hence|it's|it is|daher|donc|por tanto|portanto|quindi|поэтому|yani|इसलिए|إذن",
    "所以|因此|よって|따라서|ดังนั้น",
)
#: Turns a word of a script without spaces into its opposite, as "in" does to "incorrect".
NEGATING_PREFIXES = ("不", "非", "无", "無", "没", "沒", "未", "불", "비", "ไม่")

MINUS = _any_of(
    "minus|negative|moins|menos|meno|минус|eksi|negatif|माइनस|ऋणात्मक|سالب|ناقص",
    "负|負|零下|マイナス|마이너스|영하|(?:ติด)?ลบ",
)
#: Makes a following `MINUS` mean "at least" or "more or less".
BEFORE_NO_SIGN = _any_of("a[lou]|lo|pelo|plus(?: or| ou)?|m[aá]s o|mais ou|più o|плюс|artı", "正|プラス|บวก")
#: Joins the parts of one number in Portuguese and Arabic: "2 milhões e 500 mil".
NUMBER_AND = _any_of("e|و")

SCALES = {
    1e2: _any_of("hundred|hundert|सौ", "百(?!分)|백|ร้อย(?!ละ)"),
    1e3: _any_of(
        "thousand|tausend|tsd|mille|milliers?|mil|mila|тысяч[аиу]?|тыс|bin(?:dir)?(?! ich)|हज़?ार|[أا]لفا?|آلاف",
        "千(?![克米瓦卡焦伏帕赫])|천|พัน(?!ธ)",
    ),
    1e4: "[万萬만]|หมื่น",
    1e5: _any_of("lakhs?|लाख", "แสน"),
    1e6: _any_of(
        "million(?:en|s)?|mio|millón|millones|milhão|milhões|milion[ei]|миллион(?:а|ов)?|млн|mln|milyon(?:dur)?|मिलियन"
        "|مليونا?|ملايين",
        "ล้าน",
    ),
    1e7: _any_of("crores?|करोड़?"),
    1e8: "[亿億억]",
    1e9: _any_of(
        "billion|milliard(?:en?|s)?|mrd|millardos?|bilhão|bilhões|miliard[oi]|mld|миллиард(?:а|ов)?|млрд|milyar(?:dır)?"
        "|अरब|बिलियन|مليار(?:ات?)?"
    ),
    1e11: _any_of("खरब"),
    1e12: _any_of(
        "trillion|billionen|billón|billones|trilhão|trilhões|триллион(?:а|ов)?|трлн|trilyon(?:dur)?|تريليون",
        r"兆(?![字瓦赫帕比])|조(?= ?원| ?\d+[천억])",
    ),
}
SCALE = f"(?:{'|'.join(SCALES.values())})"
