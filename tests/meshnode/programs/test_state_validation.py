"""A state that would be silently ignored is rejected."""

from __future__ import annotations

from typing import Any

import pytest

from meshnode.errors import AppError, InvalidInput
from meshnode.programs.app import App
from meshnode.programs.state_validation import check_values
from meshnode.workers.program_builder import build

GOOD = {"variables": {"style": "rich", "temperature": 0.5}}
app = App()
app.variable("style", "choice", "plain", choices=["plain", "rich"])
app.variable("temperature", float, 0.7, ge=0.0, le=2.0)


@app.program("qa")
def qa() -> Any:
    return lambda inputs, session=None, state=None: state


def built(state: dict[str, Any]) -> Any:
    import json

    return build(app, "qa", json.dumps(state).encode())


@pytest.mark.parametrize(
    ("state", "told"),
    [
        ({"state": GOOD, "score": 100.0, "best": 1}, "the output of `meshnode optimize --json`"),
        ({"Variables": GOOD["variables"]}, "'Variables'; did you mean 'variables'?"),
        ({"variabels": GOOD["variables"]}, "did you mean 'variables'?"),
        ({"Demos": []}, "did you mean 'demos'?"),
        ({"variables": {"styel": "rich"}}, "'styel', which is not a variable; did you mean 'style'?"),
        (GOOD["variables"], "'style' at the top; it belongs under 'variables'"),
        ({"variables": {"temperature": "0.5"}}, "must be of type float"),
        ({"variables": {"temperature": 9}}, "must be at most 2.0"),
        ({"variables": [1]}, "variables are a list, not an object"),
    ],
)
def test_a_misspelt_or_wrapped_state_is_refused(state: dict[str, Any], told: str) -> None:
    with pytest.raises((AppError, InvalidInput)) as raised:
        built(state)
    assert told in str(raised.value)


def test_program_specific_keys_are_accepted() -> None:
    assert built(GOOD).variables == GOOD["variables"]
    own = {"instruction": "Be brief.", "weights": [1], "variables": {"seen by the session only": 1}}
    assert built(own).call({}, None) == own


def test_values_are_checked_before_a_run_begins() -> None:
    described = [{"name": "temperature", "type": "float", "ge": 0.0, "le": 2.0, "choices": []}]
    check_values(b'{"variables": {"temperature": 1, "other": "x"}}', described)
    check_values(b'{"instructions": "x"}', described)
    for state, message in (
        (b'{"variables": {"temperature": "0.5"}}', "'temperature' must be of type float, not '0.5'"),
        (b'{"variables": {"temperature": 3}}', "at most 2.0"),
        (b"[1]", "not a JSON object"),
    ):
        with pytest.raises(InvalidInput, match=message):
            check_values(state, described)
