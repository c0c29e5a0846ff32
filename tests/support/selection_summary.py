"""The stored summary of a demo selection, as the command line and the dashboard read it."""

TESTED = {
    "examples": 40,
    "score": 72.5,
    "interval": [57.0, 84.0],
    "base_score": 42.5,
    "difference": 30.0,
    "difference_interval": [12.0, 48.0],
    "established": True,
}
SIZES = [
    {"demos": 64, "score": 93.75, "examples": 48, "prompt_tokens": 2950, "usd_per_1000": 0.45},
    {"demos": 16, "score": 95.83, "examples": 48, "prompt_tokens": 773, "usd_per_1000": 0.12},
    {"demos": 4, "score": 62.5, "examples": 16, "prompt_tokens": None, "usd_per_1000": None},
]
SUMMARY = {"score": 72.5, "best": 1, "decided": "mesh", "held_out": TESTED, "sizes": SIZES, "demos": 16, "tolerated": 1}
