"""Turns the rows of a CSV file or a worksheet into examples: finds the header and names the columns.

No cell of the table is dropped silently. Titles and notes above the header are skipped; a header that had to be
guessed, and a column without a name, each raise a DataWarning.

A later row is preferred if it has common names such as `question`, or follows a blank row and has more filled cells.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice, zip_longest
from typing import NamedTuple

from meshnode.errors import InvalidInput
from meshnode.evaluation.datasets.column_mapping import positional_name
from meshnode.evaluation.datasets.data_warnings import warn_of_data
from meshnode.evaluation.datasets.field_names import header_evidence, is_common_name

SAMPLE_ROWS = 200
_PREAMBLE_ROWS = 20  # rows that are searched for the header
_EVIDENCE_ROWS = 30  # rows that a possible header is compared with
_NO_HEADER = "if the table has no header, pass --no-header (in Python, header=False)"


class Row(NamedTuple):
    """A row that is not blank. number: its first line, or its row in a sheet. after_gap: a blank row precedes it."""

    number: int
    cells: list[str]
    after_gap: bool = False

    @property
    def filled(self) -> list[str]:
        """The cells that are not blank."""
        return [cell.strip() for cell in self.cells if cell.strip()]

    def __str__(self) -> str:
        return ", ".join(" ".join(cell[:30].split()) for cell in self.filled)[:80]


def examples_of(
    rows: Iterator[Row], name: str, *, header: bool, width: int | None, check: Callable[[Row, Sequence[str]], None]
) -> Iterator[dict[str, str]]:
    """Yield a table's rows as dicts. Raises InvalidInput if two columns have the same name.

    width: the usual number of cells in a row, where empty cells are written out. check: raises if a row does not fit
    the columns.
    """
    sample = list(islice(rows, SAMPLE_ROWS))
    if not sample:
        return
    titles: Row | None = None
    if header:
        start = _find_header(sample, name, width or 0)
        titles, sample = sample[start], sample[start + 1 :]
        given = _given_names(titles, name)
    else:
        given = [""] * (width or max(len(row.cells) for row in sample))
    names = [cell or _unused(positional_name(at + 1), given) for at, cell in enumerate(given)]
    # Spacer columns and pandas' row numbers are left out, for as long as they hold nothing else.
    is_numbered = header and not given[0] and all(row.cells[0] == str(at) for at, row in enumerate(sample))
    omitted = {at for at, cell in enumerate(given) if not cell}
    has_repeated = False

    def restore(row: Row, index: int) -> None:
        for at in sorted(omitted):
            if at < len(row.cells) and row.cells[at].strip() not in ("", str(index) if is_numbered and not at else ""):
                omitted.remove(at)
                if titles is not None:
                    _warn(name, f"column {at + 1} has no name in the header ({titles}); it is read as {names[at]!r}")

    for index, row in enumerate(sample):
        restore(row, index)
    for index, row in enumerate(chain(sample, rows)):
        if titles is not None and row.cells == titles.cells and not has_repeated:
            has_repeated = True
            _warn(name, f"row {row.number} repeats the header, but counts as an example; delete it")
        check(row, names)
        restore(row, index)
        cells = zip_longest(names, row.cells[: len(names)], fillvalue="")
        yield {key: cell for at, (key, cell) in enumerate(cells) if at not in omitted}


def _find_header(rows: Sequence[Row], name: str, width: int) -> int:
    """Return the index of the header: the first row, unless it is a note or a later one is more like a header."""

    def evidence(at: int) -> int:
        return header_evidence(rows[at].cells, [row.cells for row in rows[at + 1 : at + _EVIDENCE_ROWS]])

    fullest = max(len(row.filled) for row in rows)
    gaps_matter = 2 * sum(row.after_gap for row in rows) < max(len(rows), 3)
    start = next((at for at, row in enumerate(rows) if not _is_note(row, fullest)), 0)
    best, doubt, has_begun = start, None, False  # has_begun: the best row so far has a full row below it
    for at in range(start + 1, min(len(rows) - 1, start + _PREAMBLE_ROWS)):
        current, row = rows[best], rows[at]
        is_fuller, has_gap = len(row.filled) > len(current.filled), gaps_matter and row.after_gap
        if (is_fuller and not has_begun) or (has_gap and len(row.filled) >= len(current.filled)):
            ours, theirs = evidence(best), evidence(at)
            is_sparse = len(current.cells) < width or 2 * len(current.filled) <= len(row.filled)
            has_index = not has_gap and current.filled == [cell.strip() for cell in current.cells[1:]]
            is_title = len(current.filled) == 1 and is_fuller and (ours < 2 or theirs == 2 or has_gap)
            wins_tie = theirs == ours >= 0 and is_fuller and (has_gap or is_sparse)
            if theirs > (max(ours, 1) if has_begun else ours) or ((is_title or wins_tie) and not has_index):
                best, has_begun = at, False
                continue
            if theirs == ours >= 0 and has_gap and not has_begun:
                doubt = row
        has_begun |= len(row.filled) == fullest
    found, skipped = rows[best], rows[start:best]
    if evidence(best) < 0:
        _warn(name, f"row {found.number} is read as the header, but looks like data ({found}); {_NO_HEADER}")
    elif any(len(row.filled) > 1 for row in skipped) or (skipped and evidence(best) < 1 and not found.after_gap):
        _warn(name, f"row {found.number} is read as the header ({found}); the rows above are left out ({skipped[0]})")
    elif doubt is not None and doubt.number > found.number:
        advice = f"if row {doubt.number} is the header, delete the rows above it"
        _warn(name, f"row {found.number} is read as the header ({found}); {advice}")
    return best


def _is_note(row: Row, fullest: int) -> bool:
    """Return whether a row is a comment, or a label with its value: `Owner:,Support team`."""
    first, *others = row.filled
    if not others:
        return fullest > 1 and (first.startswith("#") or ":" in first)
    return first.endswith(":") and not others[0].endswith(":") and not is_common_name(others[0])


def _given_names(header: Row, name: str) -> list[str]:
    """Return a header's names, "" for an unnamed column. Raises InvalidInput if one is repeated."""
    names = [cell.strip().strip("\ufeff") for cell in header.cells]
    if twice := [one for one, count in Counter(filter(None, names)).items() if count > 1]:
        problem = f"two columns are called {twice[0]!r}; rename one, or {_NO_HEADER}"
        raise InvalidInput(f"{name}, row {header.number}: {problem}")
    return names


def _unused(name: str, taken: Sequence[str]) -> str:
    while name in taken:
        name += "_"
    return name


def _warn(name: str, problem: str) -> None:
    warn_of_data(f"{name}: {problem}")
