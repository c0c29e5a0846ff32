"""Redaction of settings and strings. Log redaction is tested in test_logs.py."""

import pytest

from channels.text import MESSAGE_CHARACTERS
from meshnode.core.text.redaction import HIDDEN, Redaction, hide_in_text, hide_secrets, redacted_message, secrets_of


def test_only_variables_named_like_secrets_count() -> None:
    environment = {"LM_KEY": "a-long-value", "HOME": "/home/someone", "A_PASSWORD": "short", "X_TOKEN": "long-enough"}
    assert secrets_of(environment) == ["a-long-value", "long-enough"]


def test_settings_are_shown_without_their_secrets() -> None:
    assert hide_secrets({"port": 7700, "api_key": "x", "url": "redis://a:b@h", "none": None}) == {
        "port": 7700,
        "api_key": HIDDEN,
        "url": f"redis://{HIDDEN}@h",
        "none": None,
    }


def test_a_password_without_a_user_and_one_among_the_options_are_hidden() -> None:
    urls = {"one": "redis://:s3cret@h:6379/0", "two": "unix:///run/redis.sock?db=1&password=s3cret&x=1"}
    assert hide_secrets(urls) == {
        "one": f"redis://{HIDDEN}@h:6379/0",
        "two": f"unix:///run/redis.sock?db=1&password={HIDDEN}&x=1",
    }


@pytest.mark.parametrize(
    "text",
    [
        "401 for url 'https://h/find?q=1&key={}'",
        "https://h/?api_key={}&q=1",
        "https://{}@h/repo.git",
        "{{'Authorization': 'Basic {}'}}",
        '{{"x-api-key": "{}"}}',
        "host=h password={} user=u",
    ],
)
def test_unknown_secrets_are_found_by_pattern(text):
    assert hide_in_text(text.format("madeUp0123456789abcdef")) == text.format(HIDDEN)


@pytest.mark.parametrize(
    "text",
    [
        "the bearer of bad news holds bearer certificates.",
        "sk-learn-pipeline failed in task-12345678",
        "KeyError: 'question'",
        "http://h:8000/@user?key=title&page_token=2&max_tokens=100",
        "client = Client(api_key=settings.api_key)",
        "password: required",
        "postgresql: <|endoftext|>",
    ],
)
def test_ordinary_text_is_unchanged(text):
    environment = {"LABEL_KEY": "question", "EOS_TOKEN": "<|endoftext|>", "PGPASSWORD": "postgres", "A_API_KEY": "x"}
    assert Redaction(secrets_of(environment)).text(text) == text


def test_a_variable_set_later_is_redacted_before_truncation(monkeypatch):
    error = ValueError("." * (MESSAGE_CHARACTERS - 12) + "madeUp0123456789" + "." * 50)
    assert "madeUp" in redacted_message(error)
    monkeypatch.setenv("SEARCH_API_KEY_PROD", "madeUp0123456789")
    assert "madeUp" not in redacted_message(error)
    assert len(redacted_message(error)) == MESSAGE_CHARACTERS
