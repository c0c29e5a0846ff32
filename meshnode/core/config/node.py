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
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal

from pydantic import ByteSize, Field, PrivateAttr, ValidationError, ValidationInfo, field_validator
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from meshnode.core.addresses import BASE_PORT, has_port, join_address, split_address
from meshnode.core.config.controllers import read as read_controllers
from meshnode.core.config.flags import Flag, Unset
from meshnode.core.config.limits import read_limits
from meshnode.core.config.models import checked, read_models, urls_by_model
from meshnode.core.config.parsing import normalize_setting, split_list
from meshnode.core.config.sources import SourcedValue, find_file, read_environment, read_file, unknown_setting_message
from meshnode.core.config.state_url import read_url
from meshnode.core.config.vendors import VENDORS
from meshnode.core.node_names import MAX_NODE_NAME_CHARS
from meshnode.core.text.redaction import HIDDEN, hide_secrets
from meshnode.core.text.suggestions import did_you_mean
from meshnode.errors import ConfigError

__all__ = ["BASE_PORT", "Config", "join_address", "split_address"]

#: Passed from `Config.load` to the constructor: the file's values, and the display name of each argument.
_file: ContextVar[Mapping[str, SourcedValue]] = ContextVar("_file", default=MappingProxyType({}))
_name_of: ContextVar[Callable[[str], str]] = ContextVar("_name_of", default=lambda _: "argument")
#: The file and environment values for the Config under construction.
_base_values: ContextVar[Mapping[str, SourcedValue]] = ContextVar("_below", default=MappingProxyType({}))


class Config(BaseSettings):
    """Settings of one node. docs/settings.md and `meshnode start --help` describe them.

    Each field is a setting's only declaration: its flag, its help and its row in the reference are generated from it.
    """

    model_config = SettingsConfigDict(extra="forbid", frozen=True)

    name: Annotated[str | None, Flag("NAME"), Unset("the host's name and an id")] = Field(
        None, min_length=1, max_length=MAX_NODE_NAME_CHARS, description="The node's unique name."
    )
    seeds: Annotated[tuple[str, ...], Flag("HOST:PORT", "--seed")] = Field(
        (),
        description="Members to join through. Without any, the node founds a mesh or resumes from its data directory.",
    )
    bind: Annotated[str, Flag("ADDR")] = Field(
        "127.0.0.1", min_length=1, description="The address to listen on; 0.0.0.0 or :: for all interfaces."
    )
    port: Annotated[int, Flag("N")] = Field(
        BASE_PORT,
        ge=0,
        le=65530,
        description="The base port. Gossip uses it, the channels the next four, and HTTP the fifth; 0 picks free "
        "ports.",
    )
    advertise: Annotated[str | None, Flag("HOST[:PORT]"), Unset("detected")] = Field(
        None, description="The address at which peers reach this node, if it is not the bind address."
    )
    role: Annotated[Literal["node", "client"], Flag()] = Field(
        "node", description="A client runs no work. It votes only in a mesh that it founded, until nodes join."
    )
    tags: Annotated[dict[str, str], Flag("K=V", "--tag")] = Field(
        {}, description="Capabilities that tasks can require."
    )
    app: Annotated[str | None, Flag("MODULE:ATTR")] = Field(
        None, description="The app to run, from the current directory or installed."
    )
    accept_apps: Annotated[Path | None, Flag("DIR"), Unset("both are rejected")] = Field(
        None,
        description="Run jobs and pushed apps, and store them in this directory. Anyone with the mesh key can then "
        "run code here.",
    )
    job_slots: Annotated[int, Flag("N")] = Field(
        4, ge=1, le=256, description="How many jobs may run here concurrently."
    )
    job_disk: ByteSize = Field(ByteSize(20 << 30), ge=1 << 20, description="The most that one job may write.")
    workers: Annotated[int, Flag("N")] = Field(1, ge=0, le=256, description="How many worker processes to run.")
    worker_threads: Annotated[int, Flag("N")] = Field(8, ge=1, le=256, description="Concurrent tasks per worker.")
    worker_memory_mb: Annotated[int | None, Unset("no limit")] = Field(
        None, ge=16, description="A worker above this limit is killed, and its tasks are retried."
    )
    lm_cache: Annotated[ByteSize | None, Flag("SIZE"), Unset("64MiB on a node with programs, for DSPy only")] = Field(
        None, ge=0, description="This node's part of the shared response cache, such as 1GiB; 0 switches it off."
    )
    lm_cache_timeout_s: float = Field(
        0.5, gt=0, description="Seconds to wait for the shared cache before calling the model."
    )
    models: dict[str, Any] = Field({}, description="The models that this node offers, as [models.NAME] sections.")
    models_file: Annotated[Path | None, Flag("FILE", "--models")] = Field(
        None, description="A TOML file with [models.NAME] sections to offer. `meshnode models reload` reads it again."
    )
    model_urls: Annotated[dict[str, str | tuple[str, ...]], Flag("NAME=URL", "--model")] = Field(
        {}, description="Offer a model from an OpenAI-compatible server. A name may have several servers."
    )
    providers: Annotated[tuple[str, ...], Flag("VENDOR", "--provider")] = Field(
        (),
        description="Offer all of a vendor's models, with the key in its usual variable: openai, anthropic and others.",
    )
    limits: dict[str, Any] = Field(
        {}, description="Rate limits and budgets for users and programs, such as [limits.user.NAME] sections."
    )
    discover_models: Annotated[bool, Flag()] = Field(
        False, description="Offer the models of local vLLM, llama.cpp and Ollama servers on their default ports."
    )
    controllers: Annotated[dict[str, Any], Unset("all advise")] = Field(
        {}, description="The modes and bounds of the controllers, as [controllers.NAME] sections."
    )
    model_key_file: Annotated[Path | None, Flag("FILE"), Unset("a per-user key")] = Field(
        None, description="A file with the gateway's shared API key, or the word off. Changes apply without a restart."
    )
    model_origins: Annotated[tuple[str, ...], Flag("URL", "--model-origin")] = Field(
        (), description="Browser origins that may call the gateway, such as http://localhost:3000."
    )
    variables_url: Annotated[str | None, Flag("URL", "--variables"), Unset("the mesh itself")] = Field(
        None, description="The state backend for variables and sessions, the same on every node: redis://HOST:6379/0."
    )
    data_dir: Annotated[Path | None, Flag("DIR")] = Field(
        None, description="The directory for identity and state. Without it, each start is a new node."
    )
    key_file: Annotated[Path | None, Flag("FILE", "--mesh-key"), Unset("on loopback, your Unix user's key")] = Field(
        None, description="The mesh's key, from `meshnode keygen`. Without it, `up` makes one."
    )
    certificate_file: Annotated[
        Path | None, Flag("FILE", "--certificate"), Unset("identity.cert in the data directory")
    ] = Field(None, description="The node's certificate, made by `meshnode ca sign`, if the mesh requires one.")
    insecure: Annotated[int, Flag()] = Field(
        0,
        ge=0,
        le=2,
        description="Use no key, so that anyone can join. A non-loopback address needs level 2: pass the flag twice.",
    )
    voters: int = Field(5, ge=1, le=15, description="How many nodes vote on shared state; it must be odd.")
    voter: Annotated[Literal["auto", "always", "never"], Flag()] = Field(
        "auto",
        description="Whether this node votes on shared state; with auto it does unless the mesh has a steadier host.",
    )
    bootstrap_expect: Annotated[int | None, Flag("N"), Unset("the first seed founds the mesh")] = Field(
        None, ge=1, le=99, description="Bootstrap a new mesh of this many nodes, each with the others as seeds."
    )
    join_timeout_s: Annotated[float, Flag("S", "--join-timeout")] = Field(
        30.0, gt=0, description="Seconds to keep trying the seeds."
    )
    drain_timeout_s: float = Field(120.0, ge=0, description="Seconds for running work to finish after SIGTERM.")
    leave_timeout_s: float = Field(
        5.0, ge=0, description="Seconds allowed for each step of leaving, such as the cleanup of `hold` blocks."
    )
    call_timeout_s: float = Field(30.0, gt=0, description="The timeout of a handler call, in seconds.")
    task_timeout_s: float = Field(120.0, gt=0, description="The timeout of one program run, in seconds.")
    gossip_profile: Annotated[Literal["lan", "wan", "local"], Flag()] = Field(
        "lan",
        description="Gossip timing, the same on every node: wan has longer timeouts, and local is for one machine.",
    )
    gossip_transport: Annotated[Literal["udp", "tcp"], Flag()] = Field(
        "udp", description="Use tcp on every node if the network blocks UDP."
    )
    direct_links: Annotated[bool, Flag()] = Field(
        False,
        description="Lower the latency of small calls and writes with direct TCP links to peers that also enable them.",
    )
    outbound_only: Annotated[bool, Flag(), Unset("detected at join")] = Field(
        False, description="Accept no connections, and use one TCP port of a member as a relay."
    )
    http: bool = Field(True, description="Serve the dashboard, health checks, metrics and the model gateway.")
    http_bind: Annotated[str, Flag("ADDR")] = Field("127.0.0.1", min_length=1, description="The HTTP listen address.")
    http_read: Annotated[Literal["open", "token"], Flag()] = Field(
        "token",
        description="Unless open, reads over HTTP need the node token or a personal key with read access.",
    )
    http_hosts: Annotated[tuple[str, ...], Flag("NAME", "--http-host")] = Field(
        (), description="Further host names that requests without a credential may use, such as a browser's."
    )
    tls_cert_file: Annotated[Path | None, Flag("FILE", "--tls-cert")] = Field(
        None, description="Serve only HTTPS, with this PEM certificate chain."
    )
    tls_key_file: Annotated[Path | None, Flag("FILE", "--tls-key")] = Field(
        None, description="The private key of the TLS certificate."
    )
    token_file: Annotated[Path | None, Flag("FILE"), Unset("a new token at each start")] = Field(
        None, description="A file with the token for changes over HTTP."
    )
    page_edits: Annotated[bool, Flag()] = Field(
        False, description="Let the dashboard change variables, with the token."
    )
    spans: bool = Field(
        True,
        description="Record a span of each operation for `meshnode tap` and OpenTelemetry; they are sampled under "
        "load.",
    )
    otlp: Annotated[str | None, Flag("URL")] = Field(
        None, description="Send spans to this OpenTelemetry collector; requires the otel extra."
    )
    log_level: Annotated[Literal["debug", "info", "warning", "error"], Flag()] = Field(
        "info", description="The lowest level that is logged."
    )
    ready_file: Annotated[Path | None, Flag("FILE")] = Field(
        None, description="Write this JSON file when the node is ready."
    )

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
        name = info.field_name or ""
        # pydantic coerces true to 1, but `port = true` must be rejected.
        if isinstance(value, bool) and cls.model_fields[name].annotation is not bool and name != "insecure":
            raise ValueError("this setting does not take true or false")
        return normalize_setting(name, value)

    @field_validator("seeds", "providers", "model_origins", "http_hosts", mode="before")
    @classmethod
    def _split_list(cls, value: Any) -> Any:
        return split_list(value) if isinstance(value, str) else value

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
            section = one if info.field_name == "models" else {"base": one}
            _with_value_error(partial(checked, needs_server=not section), name, section)
        return value

    @field_validator("providers")
    @classmethod
    def _check_providers(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if unknown := [name for name in value if name not in VENDORS]:
            hint = did_you_mean(unknown[0], VENDORS, end=" ")
            raise ValueError(f"{unknown[0]!r} is not a known vendor; {hint}choose from {', '.join(VENDORS)}")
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


def _with_value_error[T](check: Callable[..., T], *args: Any) -> T:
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
