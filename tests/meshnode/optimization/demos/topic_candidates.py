"""Candidate demos in six topics."""

import msgspec

from consensus.selection.candidates import Candidate, merge

MERGED = merge(
    Candidate(msgspec.json.encode({"n": n, "text": f"topic{n % 6}" + f" long{n}" * 40 * (n < 6)}), b"[]", f"n{n // 6}")
    for n in range(18)
)
NUMBERS = [msgspec.json.decode(one.demo)["n"] for one in MERGED]
GROUPS = [[NUMBERS.index(number) for number in range(topic, 18, 6)] for topic in range(6)]
