"""The app of `test_result_files`."""

import meshnode
from tests.acceptance.result_programs import PROGRAMS, lm

app = meshnode.App()
app.lm(lambda: lm("mesh/gpt-4o-mini"))
for name, builder in PROGRAMS.items():
    app.program(name)(builder)
