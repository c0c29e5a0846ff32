"""The `[models.NAME]` sections of a node's configuration or of the `--models` file.

    [models.small]
    base = "http://127.0.0.1:8000/v1"
    model = "Qwen/Qwen3-8B"

A section never contains an API key. It names the file or environment variable that does.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any, Literal, Protocol

import msgspec
from msgspec.structs import replace

from consensus.machines.ledger import Rules
from meshnode.core.config.limits import check_tokens, read_limits
from meshnode.core.config.validation import parse_section
from meshnode.core.config.vendors import WILDCARDS, provider_section, vendor_of
from meshnode.core.text.section_names import model_section
from meshnode.core.text.toml_files import read_toml
from meshnode.errors import ConfigError

Sections = Mapping[str, Mapping[str, Any]]

DEFAULT_PARALLEL = 64
MAX_NAME_CHARS = 114  # the ledger's names have up to 128, and `server_account` adds 14
_NAME = re.compile(rf"[\w.:/@-]{{1,{MAX_NAME_CHARS}}}")
_LIMITS = ("requests_per_minute", "tokens_per_minute", "parallel_in_all", "budget_usd")
_MAX_VALUE = 1_000_000_000_000
_SECRETS = ("key", "api_key", "token")
_ONE_MODEL_FIELDS = ("model", "any_of", *_LIMITS)
_HEADER_NAME, _HEADER_VALUE = re.compile(r"[\w.-]+", re.ASCII), re.compile(r"[ -~]*")
_SECRET_HEADER = re.compile(r"auth|key$|token$|secret|cookie|password", re.I)
_TRANSPORT_HEADERS = ("host", "connection", "content-length", "content-type", "transfer-encoding", "accept-encoding")
#: Routing and accounting depend on these.
_FIXED_PARAMS = ("model", "stream", "messages", "input", "prompt", "background", "previous_response_id")
_LISTABLE = {"base": "URL", "key_file": "file", "key_env": "variable"}
_GROUP_FIELDS = ("any_of", "floor", "examples", "encoding", "metric", "second_usd")


class ModelSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of one model endpoint. Times are in seconds.

    Attributes:
        base: the API's base URL, usually http://HOST:PORT/v1. None: the vendor's default. A section may list several.
        model: the model's name on the server. None: the same as in the mesh.
        api: openai (any compatible server), azure, anthropic, gemini, or the name of an installed provider.
        key_file: the file with the API key. A relative path starts at the configuration file's directory.
        key_env: the environment variable with the API key.
        parallel: the maximum number of concurrent requests; further requests wait.
        requests_per_minute: a mesh-wide limit, like the next three. None: unlimited.
        tokens_per_minute: the limit on tokens.
        parallel_in_all: the limit on concurrent requests.
        budget_usd: the limit on spend.
        budget_per: day, month (both in UTC), or ever.
        price_input: dollars per million input tokens. None: the vendor's list price.
        price_output: the same for output tokens.
        price_cached: the same for cached input tokens.
        any_of: makes this a model group, served by one of the listed models. The default model comes first.
        floor: the minimum fraction of `examples` (a data file) that a group member must get right, by `metric`.
        encoding: that of `examples`, if the file has no byte order mark. None: UTF-8.
        second_usd: the cost assigned to one second of latency when comparing group members.
        apis: the API formats that an OpenAI-compatible server gets untranslated. None: detect them.
        context_tokens: the model's context length. None: the server's, or the listed one.
        max_output_tokens: its longest output, with the same default.
        default_params: request parameters that apply if a request lacks them, named as in chat completions.
        forced_params: parameters that replace a request's own.
        dropped_params: parameters that are removed from requests.
        headers: extra request headers.
        header_env: extra headers, each by the environment variable that holds its secret value.
        hedge: also send an unusually slow request to another node's endpoint. Both may be billed.
        connect_timeout_s: the timeout for connecting.
        timeout_s: the timeout for the whole request.
        first_token_timeout_s: the timeout for a stream's first token.
        gap_timeout_s: the timeout between its tokens.
    """

    base: str | None = None
    model: str | None = None
    api: str = "openai"
    key_file: str | None = None
    key_env: str | None = None
    parallel: int = DEFAULT_PARALLEL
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
    encoding: str | None = None
    metric: str = "contains"
    second_usd: float = 0.001
    hedge: bool = False
    connect_timeout_s: float = 5.0
    first_token_timeout_s: float = 120.0
    gap_timeout_s: float = 60.0
    timeout_s: float = 600.0
    apis: tuple[Literal["chat", "responses", "messages"], ...] | None = None
    context_tokens: int | None = None
    max_output_tokens: int | None = None
    default_params: dict[str, Any] = {}
    forced_params: dict[str, Any] = {}
    dropped_params: tuple[str, ...] = ()
    headers: dict[str, str] = {}
    header_env: dict[str, str] = {}

    def secret_headers(self) -> dict[str, str]:
        """Read the headers in `header_env`. Raises ConfigError if one is missing or invalid."""
        found = {name: os.environ.get(variable, "").strip() for name, variable in self.header_env.items()}
        for name, value in found.items():
            if not value or not _HEADER_VALUE.fullmatch(value):
                raise ConfigError(f"header_env {self.header_env[name]}: no valid header value found")
        return found

    def extra_headers(self) -> dict[str, str]:
        """Return all configured headers, by lower-case name. Raises ConfigError."""
        return {name.lower(): value for name, value in (self.headers | self.secret_headers()).items()}

    def key(self) -> str | None:
        """Read the API key. Raises ConfigError if it is missing or invalid."""
        if self.key_file is not None:
            try:
                key = Path(self.key_file).read_text().strip()
            except (OSError, UnicodeDecodeError) as error:
                raise ConfigError(
                    f"key_file {self.key_file}: {getattr(error, 'strerror', None) or 'not a text file'}"
                ) from None
            where = f"key_file {self.key_file}"
        elif self.key_env is not None:
            key, where = os.environ.get(self.key_env, "").strip(), f"key_env {self.key_env}"
        else:
            return None
        if not key or not key.isprintable() or not key.isascii():
            raise ConfigError(f"{where}: no API key found")
        return key

    def servers(self) -> list[ModelSettings]:
        """Return the settings of each of the model's servers."""
        return [self]


class PoolSettings(ModelSettings, frozen=True, kw_only=True):
    """Settings of a section that lists several servers or keys. `base`, `key_file` and `key_env` hold the first."""

    bases: tuple[str | None, ...]
    key_files: tuple[str | None, ...] = ()
    key_envs: tuple[str | None, ...] = ()

    def servers(self) -> list[ModelSettings]:
        """Return the settings of each combination of a server and a key."""
        shared = {field: getattr(self, field) for field in ModelSettings.__struct_fields__}
        combinations = product(self.bases, self.key_files or [self.key_file], self.key_envs or [self.key_env])
        return [
            replace(ModelSettings(**shared), base=url, key_file=file, key_env=env) for url, file, env in combinations
        ]


class JobKeySettings(ModelSettings, frozen=True, kw_only=True):
    """Settings with a key that belongs to one job. read_key: a function, so that printing the settings is safe."""

    read_key: Callable[[], str]

    def key(self) -> str:
        """Return the key. Raises ConfigError if it is invalid."""
        if not (key := self.read_key()).isprintable() or not key.isascii():
            raise ConfigError("an API key consists of printable ASCII characters")
        return key


class ModelConfigSource(Protocol):
    """The model-related part of a node's configuration."""

    @property
    def models(self) -> Mapping[str, Any]:
        """The node's `[models.NAME]` sections."""
        ...

    @property
    def models_file(self) -> Path | None:
        """A file with additional sections."""
        ...

    @property
    def model_urls(self) -> Mapping[str, str | Sequence[str]]:
        """Base URLs by model name, from `--model`."""
        ...

    @property
    def providers(self) -> Sequence[str]:
        """The vendors whose models are all offered, from `--provider`."""
        ...

    @property
    def limits(self) -> Mapping[str, Any]:
        """The node's `[limits.user.NAME]` and `[limits.program.NAME]` sections."""
        ...

    @property
    def data_dir(self) -> Path | None:
        """The node's data directory, or None if nothing is persisted."""
        ...

    @property
    def discover_models(self) -> bool:
        """Whether to discover local model servers."""
        ...


def settings_of(
    config: ModelConfigSource, complete: Callable[[Sections, Sections], dict[str, Any]] | None = None
) -> dict[str, ModelSettings]:
    """Return a node's endpoints by model name. Flags override the `--models` file, which overrides the configuration.

    complete: see `Discovery.complete`. Reads the file on every call. Raises ConfigError.
    """
    given = dict(config.models)
    if config.models_file is not None:
        given |= read_models(config.models_file)
    for name, url in config.model_urls.items():
        given[name] = {**({} if names_server(section := given.get(name, {})) else section), "base": url}
    for vendor in config.providers:
        if f"{vendor}/*" not in given:
            given[f"{vendor}/*"] = provider_section(vendor, os.environ)
    vendors = {name: given.pop(name) for name in given.keys() & WILDCARDS.keys()}
    at_vendors = {name: found for name in given if (found := _section_at_vendor(name, given[name], vendors))}
    if not config.discover_models:
        given |= at_vendors
    elif complete is None:
        given = {name: values for name, values in given.items() if names_server(values)} | at_vendors
    else:
        given = complete(given, at_vendors)
    return {name: checked(name, values) for name, values in (given | vendors).items()}


def _section_at_vendor(name: str, section: Mapping[str, Any], vendors: Sections) -> dict[str, Any] | None:
    """Complete a section that names no server from the wildcard that serves its model, if there is one."""
    vendor = vendor_of(model := section.get("model") or name)
    if names_server(section) or vendor is None or vendor.wildcard not in vendors:
        return None
    upstream = {"model": model.partition("/")[2]} if vendor.compatible_base else {}
    return {**vendor.completed(vendors[vendor.wildcard]), **section, **upstream}


def names_server(section: Mapping[str, Any]) -> bool:
    """Return whether a section is complete. One that is not adjusts a model of a flag, a vendor or discovery."""
    is_cloud = section.get("api") == "litellm"  # which finds its server and credentials by itself
    return is_cloud or bool(section.get("any_of")) or any(section.get(field) is not None for field in _LISTABLE)


def is_model_name(name: str) -> bool:
    """Return whether a model can have this name in the mesh."""
    return _NAME.fullmatch(name) is not None


def urls_by_model(pairs: Iterable[tuple[str, str]]) -> dict[str, str | tuple[str, ...]]:
    """Collect NAME=URL pairs. A name that occurs more than once gets all its URLs."""
    urls: dict[str, list[str]] = {}
    for name, url in pairs:
        urls.setdefault(name.strip(), []).append(url.strip())
    return {name: found[0] if len(found) == 1 else tuple(found) for name, found in urls.items()}


def limits_of(config: ModelConfigSource) -> dict[str, Rules]:
    """Return user and program limits by account. The `--models` file takes precedence. Raises ConfigError."""
    return read_limits(config.limits) | ({} if config.models_file is None else _read(config.models_file)[1])


def read_models(path: Path) -> dict[str, Any]:
    """Return the `[models.NAME]` sections of a TOML file.

    The file may also contain `[limits.…]` sections. Raises ConfigError for anything else.
    """
    return _read(path)[0]


def _read(path: Path) -> tuple[dict[str, Any], dict[str, Rules]]:
    _, values = read_toml(path)
    models, limits = values.pop("models", {}), values.pop("limits", {})
    if values or not isinstance(models, dict):
        where = next(iter(values), "models")
        raise ConfigError(f"{path}: {where}: this file may contain sections [models.NAME] and [limits.user.NAME] only")
    try:
        found = resolve_paths(models, path.parent)
        for name, one in found.items():
            checked(name, one, needs_server=False)
        return found, read_limits(limits)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def resolve_paths(models: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the sections with their relative paths resolved against `folder`."""
    return {name: _resolve_section_paths(one, folder) if isinstance(one, dict) else one for name, one in models.items()}


def _resolve_section_paths(section: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    def resolved(file: Any) -> Any:
        if isinstance(file, list | tuple):
            return [*map(resolved, file)]
        return str(folder / file) if isinstance(file, str) else file

    return {name: resolved(value) if name in ("key_file", "examples") else value for name, value in section.items()}


def checked(name: str, values: Any, *, needs_server: bool = True) -> ModelSettings:
    """Validate one section. Raises ConfigError naming the section, the setting and the rule."""
    if not is_model_name(name) and name not in WILDCARDS:
        raise ConfigError(
            f"models: {name!r} is not a valid name; use up to {MAX_NAME_CHARS} letters, digits and . _ - : / @"
        )
    if not isinstance(values, Mapping):
        raise ConfigError(f"models.{name}: must be a section; write {model_section(name)} and below it base = …")
    for field in values:
        if field in _SECRETS:
            raise ConfigError(f"models.{name}.{field}: inline API keys are not allowed; use key_file or key_env")
        if name in WILDCARDS and field in _ONE_MODEL_FIELDS:
            raise ConfigError(f"models.{name}.{field}: applies to one model; give that model a section of its own")
    if name in WILDCARDS:
        values = WILDCARDS[name].completed(values)
    if any(isinstance(values.get(field), list | tuple) for field in _LISTABLE):
        return _checked_pool(name, values)
    settings = parse_section(f"models.{name}", values, ModelSettings)
    if settings.any_of:
        _check_group(name, settings, values)
    elif settings.api == "azure" and not settings.base:
        raise ConfigError(f"models.{name}.base: required for Azure; use https://RESOURCE.openai.azure.com/openai/v1")
    elif settings.base is not None and not settings.base.strip():
        raise ConfigError(f"models.{name}.base: is empty; set a URL, or leave it out to use the vendor's default URL")
    elif needs_server and not names_server(values):
        raise ConfigError(f"models.{name}: set base = URL, or set key_file or key_env to use the vendor's default URL")
    if settings.parallel < 1:
        raise ConfigError(f"models.{name}.parallel: must be at least 1, got {settings.parallel}")
    for field in _LIMITS:
        if (limit := getattr(settings, field)) is not None and not 0 < limit < _MAX_VALUE:
            raise ConfigError(f"models.{name}.{field}: must be above 0, got {limit}; leave it out for no limit")
    check_tokens(f"models.{name}", settings.tokens_per_minute)
    for field in ("price_input", "price_output", "price_cached"):
        if not 0 <= (getattr(settings, field) or 0.0) < _MAX_VALUE:
            raise ConfigError(f"models.{name}.{field}: must be 0 or more (dollars per million tokens)")
    for field in ModelSettings.__struct_fields__:
        if field.endswith("_s") and not getattr(settings, field) > 0:
            raise ConfigError(f"models.{name}.{field}: must be above 0, got {getattr(settings, field)}")
    _check_profile(f"models.{name}", settings)
    return settings


def _check_profile(where: str, settings: ModelSettings) -> None:
    """Validate the settings that describe the server and adjust its requests."""
    if settings.apis is not None and settings.api not in ("openai", "azure"):
        raise ConfigError(f"{where}.apis: applies only to api = openai or azure; remove it")
    if settings.apis is not None and not {"chat", "responses"} & {*settings.apis}:
        raise ConfigError(f"{where}.apis: must include chat or responses; for Messages alone, set api = anthropic")
    for field in ("context_tokens", "max_output_tokens"):
        if (tokens := getattr(settings, field)) is not None and not 0 < tokens < 1 << 31:
            raise ConfigError(f"{where}.{field}: must be a number of tokens above 0, got {tokens}")
    for field in ("default_params", "forced_params", "dropped_params"):
        for parameter in getattr(settings, field):
            if parameter in _FIXED_PARAMS:
                raise ConfigError(f"{where}.{field}: cannot change {parameter}; remove it")
    for header in (*settings.headers, *settings.header_env):
        if header.lower() in _TRANSPORT_HEADERS or not _HEADER_NAME.fullmatch(header):
            raise ConfigError(f"{where}: the header {header!r} cannot be set; remove it")
    for header, value in settings.headers.items():
        if _SECRET_HEADER.search(header):
            raise ConfigError(f"{where}.headers: inline secrets are not allowed; put {header} in header_env")
        if not _HEADER_VALUE.fullmatch(value):
            raise ConfigError(f"{where}.headers: the value of {header} must be printable ASCII")


def _checked_pool(name: str, values: Mapping[str, Any]) -> ModelSettings:
    """Validate a section that lists servers or keys. An entry that is listed twice counts once."""
    lists: dict[str, tuple[Any, ...]] = {}
    for field, what in _LISTABLE.items():
        if not isinstance(given := values.get(field), list | tuple):
            lists[field] = (given,)
        elif given and all(isinstance(one, str) for one in given):
            lists[field] = tuple({one.rstrip("/"): one for one in given}.values())
        else:
            raise ConfigError(f"models.{name}.{field}: must be a {what}, or a list of one or more {what}s")
    if values.get("key_file") is not None:  # which takes precedence
        lists["key_env"] = lists["key_env"][:1]
    first, *others = [
        checked(name, {**values, **{field: one for field, one in zip(lists, choice, strict=True) if one is not None}})
        for choice in product(*lists.values())
    ]
    if not others:
        return first
    bases, key_files, key_envs = lists.values()
    return PoolSettings(**msgspec.structs.asdict(first), bases=bases, key_files=key_files, key_envs=key_envs)


def _check_group(name: str, settings: ModelSettings, values: Mapping[str, Any]) -> None:
    """Validate a model group (`any_of`)."""
    for field in values:
        if field not in _GROUP_FIELDS:
            raise ConfigError(
                f"models.{name}.{field}: set this on {settings.any_of[0]}: {name} has no server of its own"
            )
    if name in settings.any_of or len({*settings.any_of}) < len(settings.any_of):
        raise ConfigError(f"models.{name}.any_of: must not contain duplicates or the model itself")
    if settings.floor is not None and not 0 < settings.floor <= 1:
        raise ConfigError(f"models.{name}.floor: must be above 0 and at most 1, got {settings.floor}")
    if settings.floor is not None and settings.examples is None:
        raise ConfigError(f"models.{name}.examples: a quality floor needs examples to measure; specify a data file")
    if settings.second_usd < 0:
        raise ConfigError(f"models.{name}.second_usd: must be 0 or more, got {settings.second_usd}")
