"""A node's typed configuration, merged from four sources in increasing precedence:

    defaults < TOML file < `MESHNODE_…` environment < flags or arguments

`Config(...)` reads arguments and the environment. `Config.load` also reads a file, as the command line does.
`Config.sources` reports where each value came from.
"""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal, TypeVar

from pydantic import ByteSize, Field, PrivateAttr, ValidationError, ValidationInfo, field_validator
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, NoDecode, PydanticBaseSettingsSource, SettingsConfigDict

from meshnode.core.addresses import BASE_PORT, has_port, join_address, split_address
from meshnode.core.config.controllers import read as read_controllers
from meshnode.core.config.limits import read_limits
from meshnode.core.config.models import checked, read_models, urls_by_model
from meshnode.core.config.parsing import normalize_setting
from meshnode.core.config.sources import SourcedValue, find_file, read_environment, read_file, unknown_setting_message
from meshnode.core.config.state_url import read_url
from meshnode.core.config.vendors import VENDORS
from meshnode.core.text.redaction import HIDDEN, hide_secrets
from meshnode.errors import ConfigError

T = TypeVar("T")

__all__ = ["BASE_PORT", "Config", "join_address", "split_address"]

#: Passed from `Config.load` to the constructor: the file's values, and the display name of each argument.
_file: ContextVar[Mapping[str, SourcedValue]] = ContextVar("_file", default=MappingProxyType({}))
_name_of: ContextVar[Callable[[str], str]] = ContextVar("_name_of", default=lambda _: "argument")
#: The file and environment values for the Config under construction.
_base_values: ContextVar[Mapping[str, SourcedValue]] = ContextVar("_below", default=MappingProxyType({}))
_SWITCHES = ("http", "page_edits", "spans", "insecure", "discover_models", "direct_links", "outbound_only")


class Config(BaseSettings):
    """Settings of one node. Times are in seconds. docs/settings.md lists them all.

    name: the node's display name. None: the host name and the first digits of the node id.
    seeds: HOST:PORT addresses of members to join through.
    bind: the address to listen on. advertise: the HOST or HOST:PORT that peers connect to, if different.
    port: the base port. Gossip uses it (UDP), the channels the next four, HTTP the fifth. 0 picks free ports.
    role: a "node" runs tasks and votes. A "client" joins, calls and evaluates but runs no tasks. It votes only
        in a mesh that it bootstrapped, until nodes join.
    voters: the number of nodes that vote on shared state; must be odd.
    voter: whether this node is one of them. "auto": unless the mesh has a steadier host.
    bootstrap_expect: the number of nodes that bootstrap a mesh together, each with the others as seeds. None: a
        node bootstraps if it has no seeds or is its own first seed.
    worker_memory_mb: a worker process above this limit is killed and its tasks are retried. None: no limit.
    lm_cache: the size of this node's part of the shared response cache ("64MiB"). 0 disables it. None: a node
        that runs programs holds 64 MiB for DSPy's responses, and the gateway caches nothing.
    lm_cache_timeout_s: how long to wait for that cache before calling the model.
    models: the models that this node offers to the mesh, by name (`meshnode.core.config.models`).
    models_file: a TOML file with more models. `meshnode models reload` reads it again.
    model_urls: NAME=URL shorthand for OpenAI-compatible servers. A name may have several.
    providers: vendors whose models are all offered, with the keys in their usual variables.
    discover_models: offer the models of servers found on their default ports on this host.
    limits: rate limits and budgets for users and programs (`meshnode.core.config.limits`).
    controllers: the mode and bounds of each controller (`meshnode.core.config.controllers`).
    model_key_file: a file with the API key of this node's model gateway. None: a persistent per-user key.
    model_origins: browser origins that may call the gateway, such as http://localhost:3000.
    variables_url: the state backend for variables and sessions; must match on all nodes. None: the mesh itself.
    accept_apps: the directory for jobs, and for apps deployed with `meshnode app push`. None: both are rejected.
    job_slots: how many jobs run here concurrently. job_disk: the most that one of them may write.
    data_dir: the directory for identity and state. None: nothing is persisted, and each start is a new node.
    key_file: the mesh key (`meshnode keygen`). None: only a loopback address may be bound.
    certificate_file: this node's certificate, if the mesh requires one. None: identity.cert in data_dir.
    insecure: 1 disables encryption, even with a key. 2 also allows that on a non-loopback address.
    outbound_only: reach the mesh through one TCP port of a member, even if peers could dial this node.
    direct_links: send small calls and replicated writes over direct TCP links, to peers that also enable them.
    gossip_profile, gossip_transport: gossip timing, and "tcp" where UDP is blocked; must match on all nodes.
    http_bind: the HTTP listen address. http_read: "token" requires a credential for reads, as changes always do.
    http_hosts: further host names that requests without a credential may use.
    tls_cert_file, tls_key_file: a PEM certificate chain and its key, to serve HTTPS instead of HTTP.
    token_file: a file with the node token, which allows changes over HTTP. None: a new token at each start.
    page_edits: let the dashboard change variables, with the token.
    spans: record a span per operation for `meshnode tap` and OpenTelemetry; sampled under load.
    otlp: the URL of an OpenTelemetry collector for the spans; requires the `otel` extra.
    """

    model_config = SettingsConfigDict(extra="forbid", frozen=True)

    name: str | None = Field(None, min_length=1, max_length=64)
    seeds: Annotated[tuple[str, ...], NoDecode] = ()
    bind: str = Field("127.0.0.1", min_length=1)
    port: int = Field(BASE_PORT, ge=0, le=65530)
    advertise: str | None = None
    role: Literal["node", "client"] = "node"
    tags: Annotated[dict[str, str], NoDecode] = {}
    app: str | None = None
    accept_apps: Path | None = None
    job_slots: int = Field(4, ge=1, le=256)
    job_disk: ByteSize = Field(ByteSize(20 << 30), ge=1 << 20)
    workers: int = Field(1, ge=0, le=256)
    worker_threads: int = Field(8, ge=1, le=256)
    worker_memory_mb: int | None = Field(None, ge=16)
    lm_cache: ByteSize | None = Field(None, ge=0)
    lm_cache_timeout_s: float = Field(0.5, gt=0)
    models: dict[str, Any] = {}
    models_file: Path | None = None
    model_urls: Annotated[dict[str, str | tuple[str, ...]], NoDecode] = {}
    providers: Annotated[tuple[str, ...], NoDecode] = ()
    limits: dict[str, Any] = {}
    discover_models: bool = False
    controllers: dict[str, Any] = {}
    model_key_file: Path | None = None
    model_origins: Annotated[tuple[str, ...], NoDecode] = ()
    variables_url: str | None = None
    data_dir: Path | None = None
    key_file: Path | None = None
    certificate_file: Path | None = None
    insecure: int = Field(0, ge=0, le=2)
    voters: int = Field(5, ge=1, le=15)
    voter: Literal["auto", "always", "never"] = "auto"
    bootstrap_expect: int | None = Field(None, ge=1, le=99)
    join_timeout_s: float = Field(30.0, gt=0)
    drain_timeout_s: float = Field(120.0, ge=0)
    leave_timeout_s: float = Field(5.0, ge=0)
    call_timeout_s: float = Field(30.0, gt=0)
    task_timeout_s: float = Field(120.0, gt=0)
    gossip_profile: Literal["lan", "wan", "local"] = "lan"
    gossip_transport: Literal["udp", "tcp"] = "udp"
    direct_links: bool = False
    outbound_only: bool = False
    http: bool = True
    http_bind: str = Field("127.0.0.1", min_length=1)
    http_read: Literal["open", "token"] = "open"
    http_hosts: Annotated[tuple[str, ...], NoDecode] = ()
    tls_cert_file: Path | None = None
    tls_key_file: Path | None = None
    token_file: Path | None = None
    page_edits: bool = False
    spans: bool = True
    otlp: str | None = None
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    ready_file: Path | None = None

    _sources: dict[str, str] = PrivateAttr(default_factory=dict)

    def __init__(self, **values: Any) -> None:
        known = type(self).model_fields
        base_values = {**_file.get(), **read_environment(known)}
        name_of = _name_of.get()
        arguments = {name: SourcedValue(value, name_of(name)) for name, value in values.items()}
        # An argument replaces the value from other sources; pydantic-settings would merge dictionaries.
        token = _base_values.set({name: given for name, given in base_values.items() if name not in arguments})
        try:
            super().__init__(**values)
        except ValidationError as error:
            raise ConfigError(_one_line(error, {**base_values, **arguments})) from None
        finally:
            _base_values.reset(token)
        self._sources.update({name: given.source for name, given in {**base_values, **arguments}.items()})

    @property
    def sources(self) -> dict[str, str]:
        """The source of each setting's value: "default", "mesh.toml:3", "MESHNODE_PORT", "--port", "argument"."""
        return {name: self._sources.get(name, "default") for name in type(self).model_fields}

    @classmethod
    def settings_customise_sources(  # type: ignore[override] # called with keywords; other sources are unused
        cls, settings_cls: type[BaseSettings], *, init_settings: PydanticBaseSettingsSource, **_: Any
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Use arguments first, then the values from `meshnode.core.config.sources`, which tracks their origin."""
        return init_settings, _FileAndEnvironmentSource(settings_cls)

    @field_validator("*", mode="before")
    @classmethod
    def _check_kind(cls, value: Any, info: ValidationInfo) -> Any:
        # pydantic coerces true to 1, but `port = true` must be rejected.
        if isinstance(value, bool) and info.field_name not in _SWITCHES:
            raise ValueError("this setting does not take true or false")
        return normalize_setting(info.field_name or "", value)

    @field_validator("seeds", "providers", "model_origins", "http_hosts", mode="before")
    @classmethod
    def _split_list(cls, value: Any) -> Any:
        return tuple(part.strip() for part in value.split(",") if part.strip()) if isinstance(value, str) else value

    @field_validator("tags", "model_urls", mode="before")
    @classmethod
    def _split_pairs(cls, value: Any, info: ValidationInfo) -> Any:
        """Parse K=V,K=V or a JSON object from the environment, or a list ["K=V", "K=V"] from a file."""
        if isinstance(value, str) and value.lstrip().startswith("{"):
            return json.loads(value)  # raises a ValueError
        parts = value.split(",") if isinstance(value, str) else value
        if not isinstance(parts, list | tuple) or not all(isinstance(part, str) for part in parts):
            return value
        pairs = [pair.strip().partition("=") for pair in parts if pair.strip()]
        if not all(key and equals for key, equals, _ in pairs):
            raise ValueError(f"{info.field_name} must be K=V,K=V or a JSON object")
        found = [(key, text) for key, _, text in pairs]
        return urls_by_model(found) if info.field_name == "model_urls" else dict(found)

    @field_validator("models", "controllers", "limits", mode="before")
    @classmethod
    def _read_models(cls, value: Any) -> Any:
        """Parse a JSON object from an environment variable."""
        return json.loads(value) if isinstance(value, str) else value

    @field_validator("models", "model_urls")
    @classmethod
    def _check_models(cls, value: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        for name, one in value.items():
            if one == "":
                raise ValueError(f"{name} has no address; write {name}=http://HOST:PORT/v1")
            _with_value_error(checked, name, one if info.field_name == "models" else {"base": one})
        return value

    @field_validator("providers")
    @classmethod
    def _check_providers(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if unknown := [name for name in value if name not in VENDORS]:
            raise ValueError(f"{unknown[0]!r} is not a known vendor; choose from {', '.join(VENDORS)}")
        return value

    @field_validator("limits")
    @classmethod
    def _check_limits(cls, value: dict[str, Any]) -> dict[str, Any]:
        _with_value_error(read_limits, value)
        return value

    @field_validator("controllers")
    @classmethod
    def _check_controllers(cls, value: dict[str, Any]) -> dict[str, Any]:
        _with_value_error(read_controllers, value)
        return value

    @field_validator("models_file")
    @classmethod
    def _check_models_file(cls, value: Path | None) -> Path | None:
        if value is not None:
            _with_value_error(read_models, value)
        return value

    @field_validator("variables_url")
    @classmethod
    def _check_variables_url(cls, value: str | None) -> str | None:
        if value is not None and not _with_value_error(read_url, value).is_redis:
            raise ValueError("memory: is for scripts without a node; omit the setting to store variables in the mesh")
        return value

    @field_validator("seeds")
    @classmethod
    def _check_seeds(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for seed in value:
            _with_value_error(split_address, seed)
        return value

    @field_validator("model_origins")
    @classmethod
    def _check_origins(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for origin in value:
            scheme, separator, host = origin.partition("://")
            if not (separator and scheme and host) or "/" in host:
                raise ValueError(f"{origin!r} is not an origin; write SCHEME://HOST:PORT without a path")
        return value

    @field_validator("http_hosts")
    @classmethod
    def _check_http_hosts(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for host in value:
            if not re.fullmatch(r"[\w.-]+(:\d+)?", host, re.ASCII):
                raise ValueError(f"{host!r} is not a host name; write for example llm.example.com")
        return value

    @field_validator("advertise")
    @classmethod
    def _check_advertise(cls, value: str | None) -> str | None:
        if value is None:
            return None
        host = _with_value_error(split_address, value)[0] if has_port(value) else value.strip("[]")
        if not host or any(letter in host for letter in " /@,"):
            raise ValueError("advertise must be HOST or HOST:PORT")
        try:
            is_wildcard = ipaddress.ip_address(host).is_unspecified
        except ValueError:
            return value
        if is_wildcard:
            raise ValueError(f"others can't reach {host}, which is a wildcard; use a specific address")
        return value

    @field_validator("voters")
    @classmethod
    def _check_voters(cls, value: int) -> int:
        if value % 2 == 0:
            raise ValueError(f"an even number of voters tolerates no more failures than {value - 1}; use an odd number")
        return value

    @classmethod
    def load(cls, file: Path | None = None, *, name_of: Callable[[str], str] | None = None, **arguments: Any) -> Config:
        """Read a TOML file, the environment and the arguments. Arguments that are None are ignored.

        `file` defaults to MESHNODE_CONFIG_FILE, then ~/.config/meshnode/meshnode.toml, then
        /etc/meshnode/meshnode.toml. `name_of` gives an argument's name for messages, such as "--port" for `port`.

        Raises ConfigError naming the setting and its source.
        """
        path = find_file(file)
        given = {name: value for name, value in arguments.items() if value is not None}
        from_file = _file.set(read_file(path, cls.model_fields) if path is not None else {})
        token = _name_of.set(name_of or (lambda _: "argument"))
        try:
            return cls(**given)
        finally:
            _file.reset(from_file)
            _name_of.reset(token)


class _FileAndEnvironmentSource(PydanticBaseSettingsSource):
    """A pydantic-settings source for the values from the file and the environment."""

    def get_field_value(self, field: FieldInfo, field_name: str) -> tuple[Any, str, bool]:
        """The value of one setting."""
        del field
        given = _base_values.get().get(field_name)
        return (given.value if given is not None else None), field_name, False

    def __call__(self) -> dict[str, Any]:
        """Return the values of all settings from this source."""
        return {name: given.value for name, given in _base_values.get().items()}


def _with_value_error(check: Callable[..., T], *args: Any) -> T:
    """Call `check`, converting ConfigError to the ValueError that pydantic expects."""
    try:
        return check(*args)
    except ConfigError as error:
        raise ValueError(str(error)) from None


#: Replacements for pydantic messages that use Python's type names.
_IN_TOML = {
    "tuple_type": 'input should be a list: ["…", "…"]',
    "dict_type": 'input should be a table: {name = "…"}',
    "string_type": 'input should be a string: "…"',
}


def _one_line(error: ValidationError, given: Mapping[str, SourcedValue]) -> str:
    """Format a validation error on one line: setting, rule, value and source."""
    first = error.errors()[0]
    name = str(first["loc"][0]) if first["loc"] else ""
    where = given[name].source if name in given else "default"
    if first["type"] == "extra_forbidden":
        return unknown_setting_message(name, Config.model_fields)
    rule = _IN_TOML.get(first["type"]) or first["msg"].removeprefix("Value error, ")
    shown = hide_secrets({(last := str(first["loc"][-1])): first.get("input")})[last]
    source = "" if where == "argument" else f"from {where}"
    if name == "variables_url":  # redaction may miss the password in a malformed URL
        shown = HIDDEN
    if rule.startswith(f"{name}."):  # the message already names the field, so omit the section's value
        return f"{rule} ({source})" if source else rule
    details = ", ".join(filter(None, (f"got {shown!r}", source)))
    return f"{'.'.join(str(part) for part in first['loc'])}: {rule[:1].lower()}{rule[1:]} ({details})"
