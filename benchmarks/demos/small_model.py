"""SmolLM2 as a chat model, fast enough for one CPU core. Needs torch, safetensors and tokenizers<1.

Decoding is greedy and unconstrained. Conversations that differ only in their last message run as a batch, and their
common prefix is computed once. Responses are saved, so a benchmark can be resumed.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import torch
from huggingface_hub import snapshot_download
from safetensors.torch import load_file
from tokenizers import Tokenizer
from torch.nn import functional

BATCH = 40
CACHE_BYTES = 2 << 30  # of recent prefixes
MAX_OUTPUT_TOKENS = 48
PART_TOKENS = 512  # a prompt is computed in parts that fit in the CPU's cache
ROWS_PER_STEP = 16  # a step with fewer rows is no faster, so a small batch fills it with guessed tokens

Tokens = list[int]
Cache = list[torch.Tensor]  # for each layer: keys and values, then the batch, the heads, the tokens and the width


class Response(NamedTuple):
    text: str
    prompt_tokens: int
    completion_tokens: int


class Llama:
    """The forward pass of a Llama model with tied embeddings."""

    def __init__(self, folder: Path) -> None:
        torch.set_num_threads(1)
        config = json.loads((folder / "config.json").read_text())
        self._weights = load_file(folder / "model.safetensors")
        self._embeddings = self._weights["model.embed_tokens.weight"].float()
        self._output = torch.ops.mkldnn._reorder_linear_weight(self._embeddings, 128)
        self._heads = config["num_attention_heads"]
        self._kv_heads = config["num_key_value_heads"]
        self._width = config["hidden_size"] // self._heads
        self._epsilon = config["rms_norm_eps"]
        self._frequencies = config["rope_theta"] ** -(torch.arange(0, self._width, 2) / self._width)
        self._layers = [self._layer(f"model.layers.{number}.") for number in range(config["num_hidden_layers"])]

    def _layer(self, prefix: str) -> list[torch.Tensor]:
        def fused(*names: str) -> torch.Tensor:
            matrix = torch.cat([self._weights[f"{prefix}{name}_proj.weight"] for name in names])
            return torch.ops.mkldnn._reorder_linear_weight(matrix.float(), 128)

        norms = [self._weights[f"{prefix}{name}_layernorm.weight"].float() for name in ("input", "post_attention")]
        attention = [fused("self_attn.q", "self_attn.k", "self_attn.v"), fused("self_attn.o")]
        return [*norms, *attention, fused("mlp.gate", "mlp.up"), fused("mlp.down")]

    def _norm(self, rows: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        return functional.rms_norm(rows, weight.shape, weight.float(), self._epsilon)

    def new_cache(self, batch: int, tokens: int) -> Cache:
        return [torch.zeros(2, batch, self._kv_heads, tokens, self._width) for _ in self._layers]

    def likeliest(self, hidden: torch.Tensor) -> Tokens:
        return _linear(self._norm(hidden, self._weights["model.norm.weight"]), self._output).argmax(1).tolist()

    def extend(self, prefix: Cache, own: Cache, starts: Sequence[int], added: Sequence[Tokens]) -> torch.Tensor:
        """Write each sequence's added tokens to its own cache, from its start on, and return their hidden states.

        prefix: what precedes all sequences; may be empty.
        """
        sequence = torch.tensor([number for number, tokens in enumerate(added) for _ in tokens])
        step = torch.cat([torch.arange(len(tokens)) for tokens in added])
        offset = torch.tensor(starts)[sequence] + step
        angles = (offset + (prefix[0].shape[3] if prefix else 0))[:, None, None] * self._frequencies
        cos = angles.cos().repeat(1, 1, 2)
        sin = torch.cat([-angles.sin(), angles.sin()], 2)
        steps = int(step.max()) + 1
        length = int(offset.max()) + 1
        is_hidden = torch.arange(length) > (torch.tensor(starts)[:, None] + torch.arange(steps))[:, None, :, None]
        mask = torch.zeros(is_hidden.shape).masked_fill(is_hidden, -torch.inf)
        padded = torch.zeros(len(added), self._heads, steps, self._width)
        hidden = self._embeddings[[token for tokens in added for token in tokens]]
        for number, (first_norm, second_norm, qkv, output, gate_up, down) in enumerate(self._layers):
            heads = _linear(self._norm(hidden, first_norm), qkv).view(len(hidden), -1, self._width)
            rotated, values = heads.split([self._heads + self._kv_heads, self._kv_heads], 1)
            rotated = rotated * cos + rotated.roll(self._width // 2, 2) * sin
            queries, keys = rotated.split([self._heads, self._kv_heads], 1)
            own[number][0][sequence, :, offset] = keys
            own[number][1][sequence, :, offset] = values
            padded[sequence, :, step] = queries
            mixed, log_sum = _attend(padded, own[number][:, :, :, :length], mask)
            mixed = mixed[sequence, :, step]
            if prefix:  # the two attentions are weighted by their softmax denominators
                earlier, earlier_log_sum = _attend(queries.transpose(0, 1)[None], prefix[number], None)
                weight = torch.sigmoid(earlier_log_sum[0].T - log_sum[sequence, :, step])
                mixed = mixed.lerp(earlier[0].transpose(0, 1), weight[:, :, None])
            hidden += _linear(mixed.flatten(1), output)
            gate, up = _linear(self._norm(hidden, second_norm), gate_up).chunk(2, 1)
            hidden += _linear(functional.silu(gate) * up, down)
        return hidden


class ChatModel:
    """Responds to conversations in the model's chat template. size: such as "360M"."""

    def __init__(self, folder: Path, size: str) -> None:
        name = f"HuggingFaceTB/SmolLM2-{size}-Instruct"
        files = Path(snapshot_download(name, allow_patterns=["*.json", "model.safetensors"]))
        self._tokenizer = Tokenizer.from_file(str(files / "tokenizer.json"))
        self._end = self._tokenizer.token_to_id("<|im_end|>")
        self._network = Llama(files)
        self._prefixes: list[tuple[Tokens, Cache]] = []
        path = folder / f"responses-{size}.db"
        self._saved = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=60)
        self._saved.execute("CREATE TABLE IF NOT EXISTS responses (prompt PRIMARY KEY, text, tokens)")

    def respond(self, earlier: Sequence[Mapping[str, str]], last: Sequence[str]) -> list[Response]:
        """Respond to each last message, after the same earlier ones."""
        turns = "".join(f"<|im_start|>{one['role']}\n{one['content']}<|im_end|>\n" for one in earlier)
        prefix = self._encode(f"{turns}<|im_start|>user")
        endings = [self._encode(f"\n{text}<|im_end|>\n<|im_start|>assistant\n") for text in last]
        missing = [ending for ending in endings if self._lookup(prefix + ending) is None]
        for start in range(0, len(missing), BATCH):
            batch = missing[start : start + BATCH]
            for ending, written in zip(batch, self._write(prefix, batch), strict=True):
                row = (_key(prefix + ending), self._tokenizer.decode(written), len(written))
                self._saved.execute("INSERT OR IGNORE INTO responses VALUES (?, ?, ?)", row)
        return [self._lookup(prefix + ending) for ending in endings]

    def _encode(self, text: str) -> Tokens:
        return self._tokenizer.encode(text).ids

    def _lookup(self, prompt: Tokens) -> Response | None:
        row = self._saved.execute("SELECT text, tokens FROM responses WHERE prompt = ?", (_key(prompt),)).fetchone()
        return row and Response(row[0], len(prompt), row[1])

    def _cache_of(self, prefix: Tokens) -> Cache:
        """Compute a prefix, from the recent one that shares the most tokens with it."""
        matches = ((_common_length(prefix, tokens), cache) for tokens, cache in self._prefixes)
        shared, nearest = max(matches, key=lambda match: match[0], default=(0, []))
        cache = [layer[:, :, :, :shared] for layer in nearest] if shared else []
        for start in range(shared, len(prefix), PART_TOKENS):
            part = prefix[start : start + PART_TOKENS]
            rest = self._network.new_cache(1, len(part))
            self._network.extend(cache, rest, [0], [part])
            cache = [torch.cat(layers, 3) for layers in zip(cache, rest, strict=True)] if cache else rest
        others = [one for one in self._prefixes if one[0] != prefix]
        sizes = accumulate(sum(layer.nbytes for layer in layers) for _, layers in others)
        self._prefixes = [(prefix, cache), *others[: sum(size <= CACHE_BYTES for size in sizes)]]
        return cache

    @torch.inference_mode()
    def _write(self, prefix: Tokens, endings: Sequence[Tokens]) -> list[Tokens]:
        """Continue each ending. A step also verifies tokens guessed from the prompt (prompt lookup decoding)."""
        shared = self._cache_of(prefix)
        own = self._network.new_cache(len(endings), max(map(len, endings)) + MAX_OUTPUT_TOKENS + ROWS_PER_STEP)
        count = max(1, PART_TOKENS // max(map(len, endings)))
        last_states = []
        for start in range(0, len(endings), count):
            part = endings[start : start + count]
            hidden = self._network.extend(shared, [one[:, start : start + count] for one in own], [0] * len(part), part)
            last_states += [hidden[end - 1] for end in accumulate(map(len, part))]
        written = [[token] for token in self._network.likeliest(torch.stack(last_states))]
        while active := [number for number, tokens in enumerate(written) if not self._has_ended(tokens)]:
            starts = [len(ending) + len(tokens) - 1 for ending, tokens in zip(endings, written, strict=True)]
            added: list[Tokens] = [[] for _ in endings]
            for number in active:
                guess = _continuation(prefix + endings[number] + written[number], ROWS_PER_STEP // len(active))
                added[number] = [written[number][-1], *guess]
            following = iter(self._network.likeliest(self._network.extend(shared, own, starts, added)))
            for tokens, tried in zip(written, added, strict=True):
                for given, token in [(one, next(following)) for one in tried]:
                    if given != tokens[-1] or self._has_ended(tokens):
                        break
                    tokens.append(token)
        return written

    def _has_ended(self, written: Tokens) -> bool:
        return written[-1] == self._end or len(written) == MAX_OUTPUT_TOKENS


def _linear(rows: torch.Tensor, matrix: torch.Tensor) -> torch.Tensor:
    return torch.ops.mkldnn._linear_pointwise(rows, matrix, None, "none", [], "")


def _attend(queries: torch.Tensor, cached: torch.Tensor, mask: torch.Tensor | None) -> tuple[torch.Tensor, ...]:
    """Return the attention's result, and the logarithm of its softmax denominator."""
    return torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(queries, *cached, attn_mask=mask)


def _continuation(tokens: Tokens, count: int) -> Tokens:
    """Return what followed the last three tokens when they last occurred."""
    for end in range(len(tokens) - 1, 2, -1) if count else ():
        if tokens[end - 3 : end] == tokens[-3:]:
            return tokens[end : end + count]
    return []


def _common_length(one: Tokens, other: Tokens) -> int:
    return next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))


def _key(prompt: Tokens) -> bytes:
    return hashlib.sha256(repr(prompt).encode()).digest()
