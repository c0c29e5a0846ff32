"""SmolLM2 with a few-shot prompt, fast enough for one CPU core. Needs torch, safetensors and tokenizers<1.

A model server would compute each prompt on its own. Here the prompts of a batch form a tree of tokens, so that a shared
prefix is computed once. Answers are saved for each model, so a benchmark can be resumed.
"""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import torch
from huggingface_hub import snapshot_download
from safetensors.torch import load_file
from tokenizers import Tokenizer
from torch.nn import functional

from benchmarks.demos.public_tasks import Example, Problem

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH = 32
CACHED_PREFIXES = 96
SPARE_TOKENS = 512  # in a cache, which each step of writing would otherwise copy
MAX_ANSWER_TOKENS = 20
MAX_CHAT_TOKENS = 40

Tokens = tuple[int, ...]
Cache = list[tuple[torch.Tensor, torch.Tensor]]  # the keys and values of each layer
Tree = dict[Tokens, list[int]]  # the positions of each continuation's tokens in a cache


class Llama:
    """The forward pass of a Llama model with tied embeddings."""

    def __init__(self, folder: Path) -> None:
        torch.set_num_threads(1)
        config = json.loads((folder / "config.json").read_text())
        self._dtype = torch.bfloat16 if torch.cpu._is_avx512_bf16_supported() else torch.float32
        self._weights = load_file(folder / "model.safetensors")
        self.embeddings = self._weights["model.embed_tokens.weight"].float()
        self._output = torch.ops.mkldnn._reorder_linear_weight(self.embeddings.to(self._dtype), 128)
        self._heads, self._kv_heads = config["num_attention_heads"], config["num_key_value_heads"]
        self._width, self._epsilon = config["hidden_size"] // self._heads, config["rms_norm_eps"]
        self._frequencies = config["rope_theta"] ** -(torch.arange(0, self._width, 2) / self._width)
        self._layers = [self._layer(f"model.layers.{number}.") for number in range(config["num_hidden_layers"])]

    def _layer(self, prefix: str) -> list[torch.Tensor]:
        def fused(*names: str) -> torch.Tensor:
            matrix = torch.cat([self._weights[f"{prefix}{name}_proj.weight"] for name in names])
            return torch.ops.mkldnn._reorder_linear_weight(matrix.to(self._dtype), 128)

        norms = [self._weights[f"{prefix}{name}_layernorm.weight"].float() for name in ("input", "post_attention")]
        attention = [fused("self_attn.q", "self_attn.k", "self_attn.v"), fused("self_attn.o")]
        return [*norms, *attention, fused("mlp.gate", "mlp.up"), fused("mlp.down")]

    def _linear(self, rows: torch.Tensor, matrix: torch.Tensor) -> torch.Tensor:
        return torch.ops.mkldnn._linear_pointwise(rows.to(self._dtype), matrix, None, "none", [], "")

    def _norm(self, rows: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        return functional.rms_norm(rows, weight.shape, weight, self._epsilon)

    def likeliest(self, hidden: torch.Tensor) -> list[int]:
        return self._linear(hidden, self._output).argmax(1).tolist()

    @torch.inference_mode()
    def extend(self, cache: Cache, branches: Sequence[Tokens], tree: Tree) -> tuple[torch.Tensor, Cache]:
        """Return the last hidden state of each continuation, and a cache that goes on with the first of them.

        tree: the continuations that the cache already ends with. It gains the new ones.
        """
        is_continued = bool(tree)
        known = (cache[0][0].shape[1] if cache else 0) - len(tree)
        steps = dict.fromkeys(branch[: end + 1] for branch in branches for end in range(len(branch)))
        paths = [path for path in steps if path not in tree]
        row_of = {path: row for row, path in enumerate(paths)}
        visible = torch.arange(known + len(tree) + len(paths)).repeat(len(paths), 1) < known
        for path, row in row_of.items():
            tree[path] = [*tree.get(path[:-1], ()), known + len(tree)]
            visible[row, tree[path]] = True
        angles = torch.tensor([known + len(path) - 1 for path in paths])[:, None] * self._frequencies
        cos, sin = angles.cos().repeat(1, 2), torch.cat([-angles.sin(), angles.sin()], 1)
        hidden, extended = self.embeddings[[path[-1] for path in paths]], []
        for number, (first_norm, second_norm, qkv, output, gate_up, down) in enumerate(self._layers):
            heads = self._linear(self._norm(hidden, first_norm), qkv).view(len(paths), -1, self._width).transpose(0, 1)
            rotated, values = heads.split([self._heads + self._kv_heads, self._kv_heads])
            rotated = (rotated * cos + rotated.roll(self._width // 2, 2) * sin).to(self._dtype)
            queries, keys = rotated.split([self._heads, self._kv_heads])
            if cache:
                keys = _appended(cache[number][0], keys, is_own=is_continued)
                values = _appended(cache[number][1], values, is_own=is_continued)
            extended.append((keys, values))
            mixed = functional.scaled_dot_product_attention(
                queries[None], keys[None], values[None], visible, enable_gqa=True
            )
            hidden += self._linear(mixed[0].transpose(0, 1).flatten(1), output)
            gate, up = self._linear(self._norm(hidden, second_norm), gate_up).chunk(2, 1)
            hidden += self._linear(functional.silu(gate) * up, down)
        ends = hidden[[row_of[branch] for branch in branches]]
        return self._norm(ends, self._weights["model.norm.weight"].float()), extended


class SmallModel:
    """Gives each text its likeliest label, or without labels a greedily decoded line.

    calls, tokens: the prompts so far, and their tokens.
    """

    draft_tokens = 4

    def __init__(self, answers: Path, name: str = MODEL) -> None:
        self._name = name
        folder = Path(snapshot_download(name, allow_patterns=["*.json", "model.safetensors"]))
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        self._encode = lru_cache(20_000)(lambda text: tuple(tokenizer.encode(text).ids))
        self._decode = tokenizer.decode
        self._network = Llama(folder)
        self._caches: dict[Tokens, Cache] = {}
        self._saved = sqlite3.connect(answers, isolation_level=None, check_same_thread=False, timeout=60)
        self._saved.execute("PRAGMA journal_mode = WAL")
        self._saved.execute("PRAGMA synchronous = OFF")
        self._saved.execute("CREATE TABLE IF NOT EXISTS answers (prompt PRIMARY KEY, label)")
        self.calls = self.tokens = 0

    def token_of(self, label: str) -> int:
        return self._encode(f" {label}")[0]

    def answer(self, problem: Problem, demos: Sequence[Example], texts: Sequence[str]) -> list[str]:
        prefix = self._encode(
            f"{problem.instruction}\n\n" + "".join(f"{demo['text']} => {demo['answer']}\n" for demo in demos)
        )
        return self._respond(prefix, [f"{text} =>" for text in texts], problem.labels)

    def _respond(self, prefix: Tokens, endings: Sequence[str], labels: Sequence[str]) -> list[str]:
        prompts = [prefix + self._encode(ending) for ending in endings]
        self.calls += len(prompts)
        self.tokens += sum(map(len, prompts))
        missing = sorted({prompt for prompt in prompts if self._lookup(prompt) is None})
        for start in range(0, len(missing), BATCH):
            batch = missing[start : start + BATCH]
            for prompt, answer in zip(batch, self._complete(prefix, batch, labels), strict=True):
                self._saved.execute("INSERT OR IGNORE INTO answers VALUES (?, ?)", (self._key(prompt), answer))
        return [self._lookup(prompt) for prompt in prompts]

    def _complete(self, prefix: Tokens, prompts: Sequence[Tokens], labels: Sequence[str]) -> list[str]:
        """Run prompts on the cache that shares the most tokens with their prefix."""
        shared, nearest = max(((_common(prefix, one), one) for one in self._caches), default=(0, ()))
        branches, tree = [prompt[shared:] for prompt in prompts], {}
        hidden, cache = self._network.extend(_first(shared, self._caches.get(nearest, [])), branches, tree)
        self._caches.pop(prefix, None)
        self._caches[prefix] = _first(len(prefix), cache)
        if len(self._caches) > CACHED_PREFIXES:
            del self._caches[next(iter(self._caches))]
        if not labels:
            return self._write(hidden, cache, branches, tree)
        logits = hidden @ self._network.embeddings[list(map(self.token_of, labels))].T
        return [labels[best] for best in logits.argmax(1).tolist()]

    def _write(self, hidden: torch.Tensor, cache: Cache, branches: Sequence[Tokens], tree: Tree) -> list[str]:
        """Continue each branch greedily until a line break, a special token or the length limit.

        Each step also tries the tokens that follow in the input (prompt lookup decoding), which saves steps.
        """
        written: dict[Tokens, Tokens] = dict.fromkeys(branches, ())
        tried = list(branches)
        while True:
            following = dict(zip(tried, self._network.likeliest(hidden), strict=True))
            for one in branches:
                while one + written[one] in following and not self._has_ended(written[one]):
                    written[one] += (following[one + written[one]],)
            if not (branches := [one for one in branches if not self._has_ended(written[one])]):
                return list(map(self._text, written.values()))
            drafts = {one + written[one]: _after(written[one][-1], one[-MAX_ANSWER_TOKENS:-1]) for one in branches}
            tried = [path + draft[:end] for path, draft in drafts.items() for end in range(self.draft_tokens + 1)]
            hidden, cache = self._network.extend(cache, tried, tree)

    def _text(self, written: Tokens) -> str:
        return self._decode(written).partition("\n")[0].strip()

    def _has_ended(self, written: Tokens) -> bool:
        last = self._decode(written[-1:])
        return bool(written) and (not last or "\n" in last or len(written) == MAX_ANSWER_TOKENS)

    def _lookup(self, prompt: Tokens) -> str | None:
        row = self._saved.execute("SELECT label FROM answers WHERE prompt = ?", (self._key(prompt),)).fetchone()
        return row and row[0]

    def _key(self, prompt: Tokens) -> bytes:
        return hashlib.sha256(repr((self._name, prompt)).encode()).digest()


class ChatModel(SmallModel):
    """Responds to a conversation in the model's chat template, greedily and without constraints."""

    draft_tokens = 0

    def answer(self, _problem: Problem, demos: Sequence[Example], texts: Sequence[str]) -> list[str]:
        """demos: the earlier messages. texts: the last one of each conversation."""
        turns = "".join(f"<|im_start|>{one['role']}\n{one['content']}<|im_end|>\n" for one in demos)
        endings = [f"<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\n" for text in texts]
        return self._respond(self._encode(turns), endings, ())

    def _text(self, written: Tokens) -> str:
        return self._decode(written)

    def _has_ended(self, written: Tokens) -> bool:
        return bool(written) and (not self._decode(written[-1:]) or len(written) == MAX_CHAT_TOKENS)


def _appended(old: torch.Tensor, new: torch.Tensor, *, is_own: bool) -> torch.Tensor:
    """Concatenate along the tokens. is_own: no other cache goes on after `old`, so its spare room may be used."""
    heads, length, width = old.shape
    size = length + new.shape[1]
    if is_own and old.stride(1) == width and size * width <= old.stride(0):
        whole = old.as_strided((heads, size, width), old.stride())
        whole[:, length:] = new
        return whole
    return torch.cat([old, new, old.new_empty(heads, SPARE_TOKENS, width)], 1)[:, :size]


def _first(tokens: int, cache: Cache) -> Cache:
    return [(keys[:, :tokens], values[:, :tokens]) for keys, values in cache]


def _after(token: int, tokens: Tokens) -> Tokens:
    """Return the tokens after the last occurrence of one."""
    return tokens[len(tokens) - tokens[::-1].index(token) :] if token in tokens else ()


def _common(one: Tokens, other: Tokens) -> int:
    return next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))
