"""A node's settings as flags, and from flags to a Config; its errors name the flag rather than the field."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from meshnode.cli.options import pairs_of

if TYPE_CHECKING:
    from meshnode.core.config.node import Config

C = TypeVar("C", bound=Callable[..., Any])
PATH = click.Path(path_type=Path)
_OPTIONS = (
    click.option("--seed", "seeds", metavar="HOST:PORT", multiple=True, help="A member to join by; repeat for more."),
    click.option("--name", help="The node's name [the host's name and an id]."),
    click.option("--bind", metavar="ADDR", help="The address to listen on [127.0.0.1]."),
    click.option("--port", metavar="N", type=int, help="The base port [7700]; 0 takes free ones."),
    click.option(
        "--advertise",
        metavar="HOST[:PORT]",
        help="The address by which others reach this node, if it is not the bind address.",
    ),
    click.option(
        "--tag", "tags", metavar="K=V", multiple=True, help="A capability that work can ask for; repeat for more."
    ),
    click.option("--app", metavar="MODULE:ATTR", help="The app to run, from the current directory or installed."),
    click.option(
        "--accept-apps",
        metavar="DIR",
        type=PATH,
        help="Let whoever has the mesh's key send apps (`meshnode app push`), and so run code here. DIR keeps them.",
    ),
    click.option("--workers", metavar="N", type=int, help="How many worker processes to run [1]."),
    click.option("--worker-threads", metavar="N", type=int, help="How many tasks each worker runs at once [8]."),
    click.option("--role", metavar="node|client", help="A client runs no work and never votes [node]."),
    click.option(
        "--data-dir",
        metavar="DIR",
        type=PATH,
        help="The folder that keeps identity and state. Without it each start is a new node.",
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
    click.option("--insecure", count=True, help="Use no encryption. Say it twice if others can reach this address."),
    click.option("--log-level", metavar="L", help="debug, info, warning or error [info]."),
    click.option(
        "--gossip-profile",
        metavar="lan|wan|local",
        help="How patient gossip is [lan]. It must be the same on every node.",
    ),
    click.option(
        "--gossip-transport", metavar="udp|tcp", help="Take tcp on every node if the network blocks UDP [udp]."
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
        help="Begin a new mesh together with others: N nodes, each with the others as seeds.",
    ),
    click.option(
        "--join-timeout", "join_timeout_s", metavar="S", type=float, help="How many seconds to try the seeds [30]."
    ),
    click.option(
        "--http-bind",
        metavar="ADDR",
        help="The address on which HTTP listens [127.0.0.1]. Whoever reaches it can read.",
    ),
    click.option(
        "--token-file",
        metavar="FILE",
        type=PATH,
        help="A file with the token for changes over HTTP. Without it each start has a new one.",
    ),
    click.option("--page-edits", is_flag=True, default=None, help="Let the page change variables, with the token."),
    click.option("--otlp", metavar="URL", help="Send spans to this OpenTelemetry collector; needs the extra otel."),
    click.option(
        "--lm-cache", metavar="SIZE", help="How much to hold of the shared cache of models' answers: 64MiB [0]."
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
        help="Offer a model server's model; repeat for more.",
    ),
    click.option(
        "--discover-models",
        is_flag=True,
        default=None,
        help="Offer what vLLM, llama.cpp and Ollama serve on this host.",
    ),
    click.option(
        "--model-key-file",
        metavar="FILE",
        type=PATH,
        help="A file with the key that clients of the models bear here [your own].",
    ),
    click.option(
        "--model-origin",
        "model_origins",
        metavar="URL",
        multiple=True,
        help="A page that may ask models from the browser: http://localhost:3000. Repeat for more.",
    ),
    click.option(
        "--variables",
        "variables_url",
        metavar="URL",
        help="Where shared variables are, the same on every node: redis://HOST:6379/0 [in the mesh].",
    ),
    click.option(
        "--ready-file", metavar="FILE", type=PATH, help="A file that is written, as JSON, once the node serves."
    ),
    click.option("--config", "file", metavar="FILE", type=PATH, help="A TOML file of settings. Flags go before it."),
)


def settings_options(command: C) -> C:
    """The flags of a node's settings; `load` takes them as they come."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def load(
    file: Path | None,
    *,
    seeds: Sequence[str] | None = None,
    tags: Sequence[str] = (),
    model_urls: Sequence[str] = (),
    model_origins: Sequence[str] | None = None,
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
        model_urls=_pairs(model_urls, "--model", "small=http://127.0.0.1:8000/v1") if model_urls else None,
        model_origins=model_origins or None,
        insecure=min(insecure, 2) or None,
        **settings,
    )


def _flag(field: str) -> str:
    from meshnode.core.config.sources import FLAGS

    return f"--{FLAGS.get(field, field.replace('_', '-'))}"


def _pairs(pairs: Sequence[str], flag: str, example: str) -> dict[str, str]:
    return {key.strip(): value.strip() for key, value in pairs_of(pairs, flag, example).items()}
