"""Flags for node settings, and their conversion to a Config whose errors name the flag."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from meshnode.cli.common.options import pairs_of

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

C = TypeVar("C", bound=Callable[..., Any])
PATH = click.Path(path_type=Path)
_OPTIONS = (
    click.option("--seed", "seeds", metavar="HOST:PORT", multiple=True, help="A member to join through; repeatable."),
    click.option("--name", help="The node's name [the host's name and an id]."),
    click.option("--bind", metavar="ADDR", help="The address to listen on [127.0.0.1]."),
    click.option("--port", metavar="N", type=int, help="The base port [7700]; 0 picks free ports."),
    click.option(
        "--advertise",
        metavar="HOST[:PORT]",
        help="The address at which peers reach this node, if it is not the bind address.",
    ),
    click.option(
        "--tag", "tags", metavar="K=V", multiple=True, help="A capability that tasks can require; repeatable."
    ),
    click.option("--app", metavar="MODULE:ATTR", help="The app to run, from the current directory or installed."),
    click.option(
        "--accept-apps",
        metavar="DIR",
        type=PATH,
        help="Run jobs and pushed apps, and store them in DIR. Anyone with the mesh key can then run code here.",
    ),
    click.option("--job-slots", metavar="N", type=int, help="How many jobs may run here concurrently [4]."),
    click.option("--workers", metavar="N", type=int, help="How many worker processes to run [1]."),
    click.option("--worker-threads", metavar="N", type=int, help="Concurrent tasks per worker [8]."),
    click.option("--role", metavar="node|client", help="A client runs no work and never votes [node]."),
    click.option(
        "--voter",
        metavar="auto|always|never",
        help="Whether this node votes on shared state [auto: unless the mesh has a steadier host].",
    ),
    click.option(
        "--data-dir",
        metavar="DIR",
        type=PATH,
        help="The directory for identity and state. Without it, each start is a new node.",
    ),
    click.option(
        "--mesh-key", "key_file", metavar="FILE", type=PATH, help="The mesh's key, made by `meshnode keygen`."
    ),
    click.option(
        "--certificate",
        "certificate_file",
        metavar="FILE",
        type=PATH,
        help="The node's certificate, made by `meshnode ca sign`.",
    ),
    click.option("--insecure", count=True, help="Disable encryption. Pass it twice for a non-loopback address."),
    click.option("--log-level", metavar="L", help="debug, info, warning or error [info]."),
    click.option(
        "--gossip-profile",
        metavar="lan|wan|local",
        help="Gossip timing [lan]. It must be the same on every node.",
    ),
    click.option(
        "--gossip-transport", metavar="udp|tcp", help="Use tcp on every node if the network blocks UDP [udp]."
    ),
    click.option(
        "--outbound-only",
        is_flag=True,
        default=None,
        help="Accept no connections, and use one TCP port of a member as a relay [detected at join].",
    ),
    click.option(
        "--direct-links",
        is_flag=True,
        default=None,
        help="Lower the latency of small calls and writes with direct TCP links.",
    ),
    click.option(
        "--bootstrap-expect",
        metavar="N",
        type=int,
        help="Bootstrap a new mesh of N nodes, each with the others as seeds.",
    ),
    click.option(
        "--join-timeout",
        "join_timeout_s",
        metavar="S",
        type=float,
        help="How long to retry joining the seeds, in seconds [30].",
    ),
    click.option(
        "--http-bind",
        metavar="ADDR",
        help="The HTTP listen address [127.0.0.1]. Beyond loopback, add --http-read token.",
    ),
    click.option("--http-read", metavar="open|token", help="Whether reads over HTTP need a credential [open]."),
    click.option(
        "--http-host",
        "http_hosts",
        metavar="NAME",
        multiple=True,
        help="A host name that requests without a credential may use, such as a browser's; repeatable.",
    ),
    click.option(
        "--tls-cert", "tls_cert_file", metavar="FILE", type=PATH, help="Serve HTTPS with this PEM certificate chain."
    ),
    click.option("--tls-key", "tls_key_file", metavar="FILE", type=PATH, help="The private key of --tls-cert."),
    click.option(
        "--token-file",
        metavar="FILE",
        type=PATH,
        help="A file with the token for changes over HTTP [a new token at each start].",
    ),
    click.option(
        "--page-edits", is_flag=True, default=None, help="Let the dashboard change variables, with the token."
    ),
    click.option("--otlp", metavar="URL", help="Send spans to this OpenTelemetry collector; requires the otel extra."),
    click.option(
        "--lm-cache",
        metavar="SIZE",
        help="This node's part of the shared response cache, such as 1GiB [64MiB, for DSPy only].",
    ),
    click.option(
        "--models",
        "models_file",
        metavar="FILE",
        type=PATH,
        help="A TOML file with the models to offer: [models.NAME].",
    ),
    click.option(
        "--model",
        "model_urls",
        metavar="NAME=URL",
        multiple=True,
        help="Offer a model from an OpenAI-compatible server; repeatable, also with the same NAME.",
    ),
    click.option(
        "--provider",
        "providers",
        metavar="VENDOR",
        multiple=True,
        help="Offer all of a vendor's models, with the key in its usual variable: openai, anthropic, …; repeatable.",
    ),
    click.option(
        "--discover-models",
        is_flag=True,
        default=None,
        help="Offer the models of local vLLM, llama.cpp and Ollama servers.",
    ),
    click.option(
        "--model-key-file",
        metavar="FILE",
        type=PATH,
        help="A file with the gateway's shared API key, or the word off [a per-user key].",
    ),
    click.option(
        "--model-origin",
        "model_origins",
        metavar="URL",
        multiple=True,
        help="A browser origin that may call the gateway, such as http://localhost:3000; repeatable.",
    ),
    click.option(
        "--variables",
        "variables_url",
        metavar="URL",
        help="The state backend, the same on every node: redis://HOST:6379/0 [the mesh itself].",
    ),
    click.option("--ready-file", metavar="FILE", type=PATH, help="Write this JSON file when the node is ready."),
    click.option("--config", "file", metavar="FILE", type=PATH, help="A TOML file of settings. Flags override it."),
)


def settings_options(command: C) -> C:
    """Add the node settings flags, whose values can be passed directly to `load`."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def load(
    file: Path | None,
    *,
    seeds: Sequence[str] | None = None,
    tags: Sequence[str] = (),
    model_urls: Sequence[str] = (),
    providers: Sequence[str] | None = None,
    model_origins: Sequence[str] | None = None,
    http_hosts: Sequence[str] | None = None,
    insecure: int = 0,
    **settings: Any,
) -> Config:
    """The effective configuration: defaults, file, environment, flags. Raises ConfigError."""
    from meshnode.core.config.node import Config

    return Config.load(
        file,
        name_of=_flag,
        seeds=seeds or None,
        tags=_pairs(tags, "--tag", "gpu=yes") if tags else None,
        model_urls=_model_urls(model_urls) if model_urls else None,
        providers=providers or None,
        model_origins=model_origins or None,
        http_hosts=http_hosts or None,
        insecure=min(insecure, 2) or None,
        **settings,
    )


def _flag(field: str) -> str:
    from meshnode.core.config.sources import FLAGS

    return f"--{FLAGS.get(field, field.replace('_', '-'))}"


def _model_urls(pairs: Sequence[str]) -> dict[str, str | tuple[str, ...]]:
    from meshnode.core.config.models import urls_by_model

    example = "small=http://127.0.0.1:8000/v1"
    return urls_by_model(item for pair in pairs for item in pairs_of([pair], "--model", example).items())


def _pairs(pairs: Sequence[str], flag: str, example: str) -> dict[str, str]:
    return {key.strip(): value.strip() for key, value in pairs_of(pairs, flag, example).items()}
