"""A cut is recognized by a response's structure and its token count, never by its text."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnode.models.limits.cut_responses import is_cut_short
from meshnode.models.limits.request_profile import RequestProfile
from meshnode.models.request_types import Usage

SENT = RequestProfile(10, max_output=100)
CUTS = [
    {"choices": [{"finish_reason": "stop"}, {"finish_reason": "length"}]},
    {"stop_reason": "max_tokens"},
    {"type": "message_delta", "delta": {"stop_reason": "max_tokens"}},
    {"incomplete_details": {"reason": "max_output_tokens"}},
    {"type": "response.incomplete", "response": {"incomplete_details": {"reason": "max_output_tokens"}}},
    {"candidates": [{"finishReason": "MAX_TOKENS"}]},
    {"done_reason": "length"},
    {"stopReason": "max_tokens"},
    {"results": [{"completionReason": "LENGTH"}]},
    {"details": {"finish_reason": "length"}},
]


@pytest.mark.parametrize("body", CUTS)
def test_each_format_states_a_cut(body):
    assert is_cut_short(SENT, [body], None)
    assert is_cut_short(SENT, [body], Usage(10, 96))
    assert not is_cut_short(SENT, [body], Usage(10, 20)), "the model's own limit has ended it"


@pytest.mark.parametrize("arguments", [{"reason": "length"}, *CUTS])
def test_the_arguments_of_a_tool_state_nothing(arguments):
    bodies = [
        {"stop_reason": "tool_use", "content": [{"type": "tool_use", "input": arguments}]},
        {"candidates": [{"finishReason": "STOP", "content": {"parts": [{"functionCall": {"args": arguments}}]}}]},
        {"done_reason": "stop", "message": {"tool_calls": [{"function": {"arguments": arguments}}]}},
        {"choices": [{"finish_reason": "stop", "stop_reason": "length"}]},
    ]
    assert not is_cut_short(SENT, bodies, Usage(10, 90))


@pytest.mark.parametrize(
    ("choices", "has_tools", "tokens", "is_cut"),
    [(1, True, 100, True), (1, True, 99, False), (1, False, 100, True), (3, True, 120, True), (3, False, 120, False)],
)
def test_a_response_that_has_used_its_whole_limit_is_cut_whatever_it_states(choices, has_tools, tokens, is_cut):
    sent = RequestProfile(10, max_output=100, choices=choices, has_tools=has_tools)
    assert is_cut_short(sent, [{"choices": [{"finish_reason": "stop"}]}], Usage(10, tokens)) == is_cut


def test_a_complete_response_from_a_server_that_ignores_the_limit_is_not_cut():
    complete = [{"status": "completed"}]
    assert not is_cut_short(SENT, complete, Usage(10, 140))
    assert is_cut_short(SENT, complete, Usage(10, 101))
    assert is_cut_short(SENT, complete, Usage(10, 140, estimated=True))
    assert is_cut_short(SENT, CUTS[:1], Usage(10, 140))
    assert is_cut_short(SENT, [], Usage(10, 140))
    assert is_cut_short(RequestProfile(10, max_output=100, has_tools=True), complete, Usage(10, 140))


NAMES = st.sampled_from(["choices", "delta", "response", "finish_reason", "reason"])
VALUES = st.recursive(st.none() | st.integers() | NAMES, lambda inner: st.lists(inner) | st.dictionaries(NAMES, inner))


@given(st.dictionaries(NAMES, VALUES))
def test_fields_of_unexpected_types_state_nothing(body):
    assert not is_cut_short(SENT, [body], None)
