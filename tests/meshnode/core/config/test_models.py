"""Model settings: sources, precedence and validation."""

from __future__ import annotations

from pathlib import Path

import pytest

from consensus.machines.ledger import Rules
from meshnode.cli.node.options import load
from meshnode.core.config.models import limits_of, settings_of
from meshnode.core.config.node import Config
from meshnode.errors import ConfigError

BASE = "http://127.0.0.1:8000/v1"


def test_flags_override_the_models_file_which_overrides_the_config(tmp_path: Path) -> None:
    own, file = tmp_path / "meshnode.toml", tmp_path / "models.toml"
    own.write_text(f'[models.a]\nbase = "{BASE}"\nkey_file = "a.key"\n[models.b]\nbase = "{BASE}/b"\n')
    file.write_text(f'[models.b]\nbase = "{BASE}/file"\n[models.c]\nbase = "{BASE}/c"\n')
    config = load(own, models_file=file, model_urls=[f"c={BASE}/flag"])
    found = settings_of(config)
    assert {name: one.base for name, one in found.items()} == {
        "a": BASE,
        "b": f"{BASE}/file",
        "c": f"{BASE}/flag",
    }
    assert found["a"].key_file == str(tmp_path / "a.key")  # beside the file that names it
    assert config.sources["models"] == f"{own}:1"


def test_models_can_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHNODE_MODEL_URLS", f"a={BASE}")
    monkeypatch.setenv("MESHNODE_MODELS", f'{{"b": {{"base": "{BASE}", "parallel": 4}}}}')
    assert {name: one.parallel for name, one in settings_of(Config()).items()} == {"a": 64, "b": 4}


@pytest.mark.parametrize(
    ("section", "match"),
    [
        ({"base": BASE, "modle": "x"}, r"models\.a: there is no setting 'modle'; did you mean 'model'"),
        ({"base": BASE, "api_key": "sk-abcdefghijk"}, r"models\.a\.api_key: inline API keys are not allowed"),
        ({"base": BASE, "parallel": 0}, r"models\.a\.parallel: must be at least 1, got 0"),
        (
            {"base": BASE, "requests_per_minute": 0},
            r"models\.a\.requests_per_minute: must be above 0, got 0; leave it out",
        ),
        ({"base": BASE, "tokens_per_minute": 49}, r"models\.a\.tokens_per_minute: one call needs 50 or more, got 49"),
        ({"base": BASE, "budget_usd": -1.5}, r"models\.a\.budget_usd: must be above 0, got -1\.5"),
        (
            {"base": BASE, "budget_usd": 1, "budget_per": "week"},
            r"models\.a\.budget_per: one of day, month, ever, got 'week'",
        ),
        ({"base": BASE, "price_input": -1}, r"models\.a\.price_input: must be 0 or more"),
        ({"base": BASE, "timeout_s": -1}, r"models\.a\.timeout_s: must be above 0"),
        ({"base": 7}, r"models\.a\.base: expected text, got an integer"),
        ({}, r"models\.a: set base = URL"),
        (BASE, r"models\.a: must be a section"),
    ],
)
def test_errors_name_the_setting_and_hide_secrets(section: object, match: str) -> None:
    with pytest.raises(ConfigError, match=match) as caught:
        Config(models={"a": section})
    assert "sk-" not in str(caught.value)


def test_an_invalid_models_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    for text, match in (
        ("[models.a]\nbase = 7", r"models\.toml: models\.a"),
        ("port = 1", "port: this file may contain"),
    ):
        file.write_text(text)
        with pytest.raises(ConfigError, match=match):
            Config(models_file=file)
    with pytest.raises(ConfigError, match="No such file"):
        Config(models_file=tmp_path / "none.toml")


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("[limits.user.a]\nrequests_per_minute = 0", r"limits\.user\.a\.requests_per_minute: must be above 0, got 0"),
        ("[limits.user.a]\ntokens_per_minute = 49", r"limits\.user\.a\.tokens_per_minute: one call needs 50 or more"),
        ("[limits.user.a]\nbudget_usd = nan", r"limits\.user\.a\.budget_usd: must be above 0, got nan"),
        ("[limits.user.a]\nrequests = 5", r"no setting 'requests'; did you mean 'requests_per_minute'"),
        ('[limits.user.a]\nbudget_usd = "5 USD"', r"limits\.user\.a\.budget_usd: expected a number, got text"),
        ('[limits.user.a]\nbudget_per = "week"', r"limits\.user\.a\.budget_per: one of day, month, ever"),
        ("[limits.user.a]", r"limits\.user\.a: must be a section"),
        ("[limits.model.a]\nparallel = 5", r"put a model's limits in its own section"),
        ("limits = 5", r"limits: must contain sections"),
    ],
)
def test_invalid_limits_are_rejected(text: str, match: str, tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=match):
        Config(models_file=file)
    with pytest.raises(ConfigError, match="limits"):
        load(file)


def test_limits_come_from_the_config_and_the_models_file(tmp_path: Path) -> None:
    own, file = tmp_path / "meshnode.toml", tmp_path / "models.toml"
    own.write_text("[limits.user.a]\nparallel = 1\n[limits.program.b]\nbudget_usd = 2.5\nbudget_per = 'day'\n")
    file.write_text("[limits.user.a]\nparallel = 2\n")
    assert limits_of(load(own, models_file=file)) == {
        "user a": Rules(parallel=2),
        "program b": Rules(money=2_500_000_000, per="day"),
    }


def test_the_models_file_can_define_a_model_group(tmp_path: Path) -> None:
    file = tmp_path / "models.toml"
    small = f'[models.small]\nbase = "{BASE}"\nparallel = 3\n'
    file.write_text(small + '[models.best]\nany_of = ["small", "other"]\nsecond_usd = 0.01\n')
    settings = settings_of(Config(models_file=file))
    assert settings["best"].any_of == ("small", "other")
    assert settings["small"].parallel == 3


@pytest.mark.parametrize("section", [{"api": "azure"}, {"base": ""}])
def test_key_is_not_sent_to_another_vendors_default_url(section: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"models\.m\.base"):
        settings_of(Config(models={"m": {"key_env": "KEY", **section}}))
