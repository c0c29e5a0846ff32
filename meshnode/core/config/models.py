"""What `[models.NAME]` sections say: in a node's own configuration, or in the file that `--models` names.

    [models.small]
    base = "http://127.0.0.1:8000/v1"
    model = "Qwen/Qwen3-8B"

Keys of paid endpoints are never written there, only where they are: in a file, or in an environment variable.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, Protocol

import msgspec

from consensus.machines.ledger import Rules
from meshnode.core.config.limits import check_tokens, read_limits
from meshnode.core.config.validation import parse_section
from meshnode.core.text.toml_files import read_toml
from meshnode.errors import ConfigError

_NAME = re.compile(r"[\w.:/@-]{1,64}")
_LIMITS = ("requests_per_minute", "tokens_per_minute", "parallel_in_all", "budget_usd")
_MOST = 1_000_000_000_000
_SECRETS = ("key", "api_key", "token")
_OF_A_CHOICE = ("any_of", "floor", "examples", "metric", "second_usd")


class ModelSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One endpoint. Times are seconds.

    base: the address below which its interface lies, for most servers http://HOST:PORT/v1; None: the vendor's own.
    model: what the server itself calls it; None: as the mesh does.
    api: openai (any compatible server), azure, anthropic, gemini, or the name of an installed provider.
    key_file, key_env: where its key is; a relative file is looked for beside the file that names it.
    parallel: how many calls it gets at once; the others wait.
    requests_per_minute, tokens_per_minute, parallel_in_all, budget_usd: what all nodes together may ask of the model;
    None: as much as they like. budget_per: day, month (both of UTC), or ever.
    price_input, price_output, price_cached: dollars for a million tokens; None: as vendors list them.
    any_of: other models of the mesh, the usual one first: this one has no server, one of them answers in its place.
    floor: the least share of `examples` (a data file with questions and answers) that such a model must answer well, by
    `metric`. second_usd: what a second of waiting is worth where they are compared.
    hedge: ask another node's endpoint as well when this model takes unusually long; both may be paid for.
    connect_timeout_s: to connect. first_token_timeout_s: from a streamed call to its first token. gap_timeout_s:
    between two of them. timeout_s: for the whole.
    """

    base: str | None = None
    model: str | None = None
    api: str = "openai"
    key_file: str | None = None
    key_env: str | None = None
    parallel: int = 64
    requests_per_minute: int | None = None
    tokens_per_minute: int | None = None
    parallel_in_all: int | None = None
    budget_usd: float | None = None
    budget_per: Literal["day", "month", "ever"] = "ever"
    price_input: float | None = None
    price_output: float | None = None
    price_cached: float | None = None
    any_of: tuple[str, ...] = ()
    floor: float | None = None
    examples: str | None = None
    metric: str = "contains"
    second_usd: float = 0.001
    hedge: bool = False
    connect_timeout_s: float = 5.0
    first_token_timeout_s: float = 120.0
    gap_timeout_s: float = 60.0
    timeout_s: float = 600.0

    def key(self) -> str | None:
        """The key, read now. Raises ConfigError if it is not where the settings say."""
        if self.key_file is not None:
            try:
                key = Path(self.key_file).read_text().strip()
            except (OSError, UnicodeDecodeError) as error:
                raise ConfigError(
                    f"key_file {self.key_file}: {getattr(error, 'strerror', None) or 'no text'}"
                ) from None
            where = f"key_file {self.key_file}"
        elif self.key_env is not None:
            key, where = os.environ.get(self.key_env, "").strip(), f"key_env {self.key_env}"
        else:
            return None
        if not key or not key.isprintable() or not key.isascii():
            raise ConfigError(f"{where}: there is no key in it")
        return key


class Given(Protocol):
    """Where a node's configuration tells of models: its own sections, another file, and addresses by name."""

    @property
    def models(self) -> Mapping[str, Any]:
        """`[models.NAME]` of its own."""
        ...

    @property
    def models_file(self) -> Path | None:
        """A file with more of them."""
        ...

    @property
    def model_urls(self) -> Mapping[str, str]:
        """The quick way: name and address."""
        ...

    @property
    def limits(self) -> Mapping[str, Any]:
        """`[limits.user.NAME]` and `[limits.program.NAME]` of its own."""
        ...

    @property
    def data_dir(self) -> Path | None:
        """Where the node keeps what outlives it; None: nowhere."""
        ...

    @property
    def discover_models(self) -> bool:
        """Whether to look for servers that nobody has configured."""
        ...


def settings_of(config: Given) -> dict[str, ModelSettings]:
    """The endpoints of a node by the mesh's names for them: flags above the file of `--models` above its own sections.

    Files are read anew. Raises ConfigError.
    """
    given = dict(config.models)
    if config.models_file is not None:
        given |= read_models(config.models_file)
    given |= {name: {"base": url} for name, url in config.model_urls.items()}
    return {name: checked(name, values) for name, values in given.items()}


def limits_of(config: Given) -> dict[str, Rules]:
    """What users and programs may ask, by account: the file of `--models` above the node's own. Raises ConfigError."""
    return read_limits(config.limits) | ({} if config.models_file is None else _read(config.models_file)[1])


def read_models(path: Path) -> dict[str, Any]:
    """The sections `[models.NAME]` of a TOML file.

    Beside them it may hold `[limits.…]` (`limits/sections.py`); what else there is is refused. Raises ConfigError.
    """
    return _read(path)[0]


def _read(path: Path) -> tuple[dict[str, Any], dict[str, Rules]]:
    _, values = read_toml(path)
    models, limits = values.pop("models", {}), values.pop("limits", {})
    if values or not isinstance(models, dict):
        where = next(iter(values), "models")
        raise ConfigError(f"{path}: {where}: this file holds sections [models.NAME] and [limits.user.NAME] only")
    try:
        found = anchored(models, path.parent)
        for name, one in found.items():
            checked(name, one)
        return found, read_limits(limits)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def anchored(models: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """The sections with the files that they name seen from the folder of the file that holds them."""
    return {name: _anchored(one, folder) if isinstance(one, dict) else one for name, one in models.items()}


def _anchored(section: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    files = {name: section[name] for name in ("key_file", "examples") if isinstance(section.get(name), str)}
    return {**section, **{name: str(folder / file) for name, file in files.items()}}


def checked(name: str, values: Any) -> ModelSettings:
    """One section as settings. Raises ConfigError that names the section, the setting and the rule."""
    if not _NAME.fullmatch(name):
        raise ConfigError(f"models: {name!r} is no name; it has up to 64 letters, digits and . _ - : / @")
    if not isinstance(values, Mapping):
        raise ConfigError(f"models.{name}: this is a section; write [models.{name}] and below it base = …")
    for field in values:
        if field in _SECRETS:
            raise ConfigError(f"models.{name}.{field}: keys are not written here; say where it is: key_file or key_env")
    settings = parse_section(f"models.{name}", values, ModelSettings)
    if settings.any_of:
        _check_choice(name, settings, values)
    elif settings.base is None and settings.key_file is None and settings.key_env is None:
        raise ConfigError(
            f"models.{name}: say where it is: base = …; a vendor's own address needs a key_file or key_env"
        )
    if settings.parallel < 1:
        raise ConfigError(f"models.{name}.parallel: at least 1, got {settings.parallel}")
    for field in _LIMITS:
        if (limit := getattr(settings, field)) is not None and not 0 < limit < _MOST:
            raise ConfigError(f"models.{name}.{field}: above 0, got {limit}; leave it out for no limit")
    check_tokens(f"models.{name}", settings.tokens_per_minute)
    for field in ("price_input", "price_output", "price_cached"):
        if not 0 <= (getattr(settings, field) or 0.0) < _MOST:
            raise ConfigError(f"models.{name}.{field}: dollars for a million tokens, 0 or more")
    for field in ModelSettings.__struct_fields__:
        if field.endswith("_s") and not getattr(settings, field) > 0:
            raise ConfigError(f"models.{name}.{field}: above 0, got {getattr(settings, field)}")
    return settings


def _check_choice(name: str, settings: ModelSettings, values: Mapping[str, Any]) -> None:
    """What holds for a model that is any of others."""
    for field in values:
        if field not in _OF_A_CHOICE:
            raise ConfigError(
                f"models.{name}.{field}: say that of {settings.any_of[0]}: {name} has no server of its own"
            )
    if name in settings.any_of or len({*settings.any_of}) < len(settings.any_of):
        raise ConfigError(f"models.{name}.any_of: other models, each once")
    if settings.floor is not None and not 0 < settings.floor <= 1:
        raise ConfigError(f"models.{name}.floor: a share above 0 and at most 1, got {settings.floor}")
    if settings.floor is not None and settings.examples is None:
        raise ConfigError(f"models.{name}.examples: a floor needs examples to be measured on; name a data file")
    if settings.second_usd < 0:
        raise ConfigError(f"models.{name}.second_usd: dollars, 0 or more, got {settings.second_usd}")
