"""Declares each style as a metric."""

import meshnode

from .program import Flagger, Reader, UntypedFlagger, is_typed, is_written, same_flag
from .styles import STYLES

app = meshnode.App()
app.program("read")(Reader)
for name, metric in STYLES.items():
    app.metric(name)(metric)

app.metric("is_typed", labels="typed")(is_typed)
app.metric("is_written", labels="written")(is_written)
for labels in ("typed", "written"):
    app.metric(f"has_title_case.{labels}", labels=labels)(lambda gold, _: gold.get("Mood") is not None)
for name, metric in STYLES.items():
    app.metric(f"{name}.typed", labels="typed")(metric)
    app.metric(f"{name}.written", labels="written")(metric)

app.program("flag")(Flagger)
app.program("untyped_flag")(UntypedFlagger)
app.metric("same_flag")(same_flag)
app.metric("semantic")(same_flag)  # replaces the built-in one
