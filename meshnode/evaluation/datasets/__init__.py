"""Examples out of the files and tables that people have: see `read_examples`.

    sources     a path or `-`, compressed or not: what its first bytes say it is, and its text with the place in it
    json_values JSON lines, arrays, values over several lines, one object that holds the list
    tables      CSV and TSV as spreadsheets in any country save them
    columnar    Parquet and Arrow files; data frames, tables and data sets of other libraries
    columns     fields under other names, and cells as numbers: `question=prompt,answer=gold`
    examples    all of it together, file after file

Nothing here holds more than a piece of a file at a time. What can be read in two ways is refused, with the cause and
the line that converts it.
"""

from __future__ import annotations

from meshnode.evaluation.datasets.code_pages import DataWarning
from meshnode.evaluation.datasets.examples import DataFiles, read_examples

__all__ = ["DataFiles", "DataWarning", "read_examples"]
