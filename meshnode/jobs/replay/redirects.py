"""Decides where a request goes that the hooks in a job's Python have redirected to its gateway.

| its URL | destination |
|---|---|
| a vendor's own, with the attempt's key in place of a real one | the mesh's model of that vendor |
| the same with any key, under `meshnode exec` | the mesh's model, if it has that one |
| on loopback, with no server there but the mesh's own | the mesh's self-hosted model of that name |
| any other | that URL, with the script's own credential |
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import msgspec

from meshnode.core.config.vendors import MESH_KEY_PREFIX, VENDORS, vendor_of
from meshnode.core.decode_errors import UNDECODABLE
from meshnode.errors import InvalidInput, Unreachable
from meshnode.jobs.replay.named_servers import NamedCall
from meshnode.jobs.startup._meshnode_apis import ModelRequest, recognize
from meshnode.jobs.startup._meshnode_redirect import is_loopback
from meshnode.models.endpoints.ollama_server import other_spelling
from meshnode.models.http_client.client_settings import ClientSettings
from meshnode.models.json_bodies import fields_of, with_fields
from meshnode.models.request_types import PATHS, Call, with_changes
from meshnode.models.service import Models

VENDOR_HOSTS = {
    "api.openai.com": "",
    "api.anthropic.com": "",
    "generativelanguage.googleapis.com": "",
    "api.together.xyz": "together_ai/",
    **{urlsplit(one.compatible_base).netloc: f"{one.name}/" for one in VENDORS.values() if one.compatible_base},
}
MIN_KEY_LENGTH = 8
_FORMAT_HEADERS = ("anthropic-version", "anthropic-beta", "openai-beta")
_CONNECTION_HEADERS = frozenset(
    {
        "connection",
        "keep-alive",
        "te",
        "upgrade",
        "expect",
        "transfer-encoding",
        "content-length",
        "proxy-authorization",
    }
)
_SIGNATURE = re.compile(r"signature|digest|sha256|md5", re.I)
_SECRET_PARAMETER = re.compile(r"key|token|sig|secret|auth|credential|password|^code$|^x-amz-", re.I)
_CREDENTIAL = re.compile(r"^authorization$|^key$|api[-_]?key$|token$", re.I)
_NO_KEY = "no-key-was-given-to-this-job"


class Target(msgspec.Struct, frozen=True):
    """The content of `x-meshnode-target`. is_vacant: the URL is on loopback, and nothing listens there.

    model: the one that a checked request names.
    """

    url: str
    is_vacant: bool = False
    client: ClientSettings = ClientSettings()
    model: str = ""

    @classmethod
    def parse(cls, header: bytes) -> Target:
        """Raises InvalidInput."""
        try:
            target = msgspec.json.decode(header, type=cls)
            parts = urlsplit(target.url)
            if (
                parts.scheme in ("http", "https")
                and parts.hostname
                and parts.port != 0
                and " " not in target.url
                and target.url.isprintable()
            ):
                return target
        except (*UNDECODABLE, ValueError):
            pass
        raise InvalidInput("this route is for the hooks in the job's Python; use OPENAI_BASE_URL")

    @property
    def identity(self) -> str:
        """The URL without its credentials, which may differ between attempts."""
        parts = urlsplit(self.url)
        query = [pair for pair in parse_qsl(parts.query) if not _SECRET_PARAMETER.search(pair[0])]
        return parts._replace(netloc=parts.netloc.rpartition("@")[2], query=urlencode(query)).geturl()


class Redirects:
    """Turns redirected requests into calls. address, key: the gateway's. is_in_place: see `Attempt.shell`."""

    def __init__(self, models: Models, address: str, key: str, *, is_in_place: bool = False) -> None:
        self._is_in_place = is_in_place
        self._address = address
        self._models = models
        self._key = key
        self._self_hosted: set[str] = set()
        self._offered = {offer.model for _, offer in models.offers()}

    def self_hosted(self) -> set[str]:
        """Return the names of the mesh's self-hosted models, including those whose hosts have since gone down."""
        self._self_hosted |= {offer.model for _, offer in self._models.offers() if offer.is_self_hosted}
        return self._self_hosted

    def self_hosted_name(self, model: str) -> str | None:
        """Return the mesh's name for a self-hosted model. As in Ollama, a name without a tag means `:latest`."""
        names = (model, other_spelling(model))
        offered = self._self_hosted if model in self._self_hosted else self.self_hosted()
        return next((name for name in names if name in offered), None)

    def call_for(self, target: Target, headers: Mapping[str, str], body: bytes) -> Call:
        """Return a request for a model of the mesh, or a NamedCall. Raises InvalidInput or Unreachable."""
        url = urlsplit(target.url)
        if (request := recognize(target.url, url.path, body)) is None:
            raise InvalidInput("this route takes only model requests; send others to their own server")
        # BAML repeats its base URL in a header. That is not a credential, and it differs between attempts.
        headers = {name: value for name, value in headers.items() if not value.startswith(f"http://{self._address}/")}
        lacks_key = self._key in target.url or any(self._key in value for value in headers.values())
        prefix = VENDOR_HOSTS.get(url.netloc) if url.scheme == "https" else None
        keys = credentials_in(target.url, headers) if self._is_in_place else ()
        if any(key.startswith(MESH_KEY_PREFIX) and key != self._key for key in keys):
            prefix = ""  # the URL is a node's gateway, where the request would be charged a second time
        if prefix is not None and (lacks_key or (self._is_in_place and self._is_offered(prefix + request.model))):
            call = _mesh_call(request, prefix + request.model, url.path, headers, body)
        elif is_loopback(url.hostname or "") and (name := self._local_model(target, request.model)) is not None:
            call = _mesh_call(request, name, url.path, headers, body)
            call = call and with_changes(call, is_local=True)
        else:
            call = None
        if call is None and target.is_vacant and not self._is_in_place:
            names = ", ".join(sorted(self.self_hosted())[:20]) or "none"
            raise Unreachable(
                f"nothing listens at {url.netloc} on the job's host, and the mesh has no self-hosted model "
                f"{request.model!r} for this API (it has: {names}); offer it on any host"
            )
        if call is not None:
            return call
        named = self._named_call(target, request, headers, body, lacks_key=lacks_key)
        if self._is_in_place and prefix is not None and url.netloc in VENDOR_HOSTS:
            return with_changes(named, in_mesh=_mesh_call(request, prefix + request.model, url.path, headers, body))
        return named

    def forwarded_headers(self, target: Target, headers: Mapping[str, str]) -> dict[str, str]:
        """Return a request's headers for its own server."""
        url, authorization = urlsplit(target.url), headers.get("authorization", "").lower()
        dropped = set(_CONNECTION_HEADERS)
        if "accept-encoding" not in authorization:  # unless it is signed, since the gateway reads the response
            dropped.add("accept-encoding")
        if headers.get("host") in (url.netloc.rpartition("@")[2], self._address):
            dropped.add("host")
        return {
            name: value.replace(self._key, _NO_KEY)
            for name, value in headers.items()
            if name not in dropped and not name.startswith("x-meshnode-")
        }

    def _is_offered(self, model: str) -> bool:
        """Return whether the mesh has had a model during this attempt. An outage must not change who pays."""
        self._offered |= {offer.model for _, offer in self._models.offers()}
        return model in self._offered or ((vendor := vendor_of(model)) is not None and vendor.wildcard in self._offered)

    def _local_model(self, target: Target, model: str) -> str | None:
        if target.is_vacant:
            return self.self_hosted_name(model)
        port = urlsplit(target.url).port
        for name in (model, other_spelling(model)):
            if (own := self._models.own.get(name)) is not None and own.offer().is_self_hosted:
                servers = [one for one in own.settings.servers() if one.model in (None, model, name)]
                bases = [urlsplit(one.base or "") for one in servers]
                if any(base.port == port and is_loopback(base.hostname or "") for base in bases):
                    return name
        return None

    def _named_call(
        self, target: Target, request: ModelRequest, headers: Mapping[str, str], body: bytes, *, lacks_key: bool
    ) -> NamedCall:
        url, authorization = urlsplit(target.url), headers.get("authorization", "").lower()
        passed = self.forwarded_headers(target, headers)
        has_plain_key = authorization.partition(" ")[0] in ("", "bearer", "basic")
        form: Any = request.api.form
        return NamedCall(
            request.model or url.netloc.rpartition("@")[2],
            form,
            body,
            request.stream,
            passed,
            url=target.url.replace(self._key, _NO_KEY),
            family=request.api.family,
            client=target.client,
            is_signed=not has_plain_key or _SIGNATURE.search(" ".join([*passed, url.query])) is not None,
            lacks_key=lacks_key,
        )


def credentials_in(url: str, headers: Mapping[str, str]) -> list[str]:
    """Return the keys of a request, except placeholders such as "ollama"."""
    pairs = [*headers.items(), *parse_qsl(urlsplit(url).query)]
    keys = (value.rpartition(" ")[2] for name, value in pairs if _CREDENTIAL.search(name))
    return [key for key in keys if len(key) >= MIN_KEY_LENGTH]


def _mesh_call(request: ModelRequest, model: str, path: str, headers: Mapping[str, str], body: bytes) -> Call | None:
    """Return the request for a model of the mesh, or None if the mesh has no such format."""
    form: Any = request.api.form
    if request.api.family == "ollama":
        form, body = "ollama", with_fields(body, {"route": path.rstrip("/").rpartition("/")[2]})
    elif request.api.family == "gemini":
        method = re.split(":|%3A", path)[-1]
        form, body = "gemini", with_fields(body, {"model": model, "method": method, "stream": request.stream})
    elif request.api.family not in ("openai", "anthropic") or form not in PATHS or "model" not in fields_of(body):
        return None
    passed = {name: headers[name] for name in _FORMAT_HEADERS if name in headers}
    return Call(model, form, body, request.stream, passed, cache_control=headers.get("cache-control", ""))
