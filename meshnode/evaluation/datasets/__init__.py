"""Reads examples from common file and table formats; see `read_examples`.

    file_source     opens a path or `-`, decompresses it, detects its format and decodes it
    json_reader     JSON Lines, arrays, multi-line values and wrapper objects
    csv_reader      CSV and TSV from spreadsheets in any locale
    workbook        Excel workbooks
    table_layout    finds a table's header and names its columns
    field_names     tells the names of fields from data
    summary_rows    warns about a table's rows of units and totals
    columnar        Parquet and Arrow files, and third-party frames, tables and datasets
    column_mapping  renames and converts columns: `question=prompt,answer=gold`
    data_warnings   the warning for data that the user should check
    examples        combines the readers over several files

All readers stream. Ambiguous input is rejected with the cause and a command that converts it.
"""

from __future__ import annotations

from meshnode.evaluation.datasets.data_warnings import DataWarning
from meshnode.evaluation.datasets.examples import DataFiles, read_examples

__all__ = ["DataFiles", "DataWarning", "read_examples"]
