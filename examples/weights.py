"""Converts a model from the Hugging Face Hub or a folder to GGUF for llama.cpp.

Supports SmolLM2-style models: Llama architecture with bfloat16 weights in one file. Weights are quantized to 8 bits,
which halves their size and doubles inference speed.

Formats: https://github.com/ggml-org/ggml/blob/master/docs/gguf.md, https://huggingface.co/docs/safetensors
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from huggingface_hub import snapshot_download
from huggingface_hub.utils import disable_progress_bars

FILES = ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors")
#: SmolLM2's pre-tokenizers, as named in tokenizer.json.
PRE_TOKENIZERS = ["Digits", "ByteLevel"]


class Unfit(Exception):
    """The model is unavailable or unsupported."""


def fetch(model: str, file: Path) -> None:
    """Write the model, a name on the hub or a folder, to `file`. Raises Unfit."""
    folder = Path(model)
    if not folder.is_dir():
        if not sys.stderr.isatty():
            disable_progress_bars()
        try:
            folder = Path(snapshot_download(model, allow_patterns=FILES))
        except (OSError, ValueError) as error:  # Hub errors and invalid model names
            why = str(error).strip().partition("\n")[0].removeprefix("Got: ")
            raise Unfit(f"{model} can't be fetched from the hub: {why}") from None
    if missing := [name for name in FILES if not (folder / name).exists()]:
        raise Unfit(f"{model} has no {' and no '.join(missing)}; use a SmolLM2-style model or a .gguf file")
    file.parent.mkdir(parents=True, exist_ok=True)
    partial = file.with_name(file.name + ".partial")
    _convert(folder, partial)
    partial.replace(file)


def _convert(folder: Path, file: Path) -> None:
    config, tokenizer, chat = (json.loads((folder / name).read_text()) for name in FILES[:3])
    pre_tokenizers = [step["type"] for step in (tokenizer["pre_tokenizer"] or {}).get("pretokenizers", [])]
    if config["architectures"] != ["LlamaForCausalLM"] or pre_tokenizers != PRE_TOKENIZERS:
        raise Unfit(f"{folder} has an unsupported architecture; use a SmolLM2-style model or a .gguf file")
    writer = gguf.GGUFWriter(file, "llama")
    _describe(writer, config)
    _add_tokens(writer, tokenizer, config, chat["chat_template"])
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    for name, weights in _tensors(folder / FILES[3]):
        if name.endswith("q_proj.weight"):
            weights = _interleave(weights, config["num_attention_heads"])
        elif name.endswith("k_proj.weight"):
            weights = _interleave(weights, config["num_key_value_heads"])
        kind = gguf.GGMLQuantizationType.Q8_0 if weights.ndim == 2 else gguf.GGMLQuantizationType.F32
        writer.add_tensor(names.get_name(name, (".weight",)), gguf.quantize(weights, kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _describe(writer: gguf.GGUFWriter, config: dict[str, Any]) -> None:
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q8_0)
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_rope_dimension_count(config["hidden_size"] // config["num_attention_heads"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_vocab_size(config["vocab_size"])


def _add_tokens(writer: gguf.GGUFWriter, tokenizer: dict[str, Any], config: dict[str, Any], template: str) -> None:
    special_ids = {token["id"] for token in tokenizer["added_tokens"] if token["special"]}
    tokens = sorted(tokenizer["model"]["vocab"].items(), key=lambda item: item[1])
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list([token for token, _ in tokens])
    writer.add_token_types([gguf.TokenType.CONTROL if at in special_ids else gguf.TokenType.NORMAL for _, at in tokens])
    merges = tokenizer["model"]["merges"]
    writer.add_token_merges([merge if isinstance(merge, str) else " ".join(merge) for merge in merges])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)
    writer.add_chat_template(template)


def _tensors(file: Path) -> Iterator[tuple[str, np.ndarray[Any, Any]]]:
    """Yield each tensor's name and float32 values."""
    data = np.memmap(file, np.uint8, "r")
    begin = 8 + int(data[:8].view("<u8")[0])
    for name, header in json.loads(data[8:begin].tobytes()).items():
        if name == "__metadata__":
            continue
        if header["dtype"] != "BF16":
            raise Unfit(f"{file} contains {header['dtype']}, not BF16; use another model or a .gguf file")
        first, end = header["data_offsets"]
        halves = np.frombuffer(data[begin + first : begin + end].tobytes(), "<u2")
        yield name, (halves.astype("<u4") << 16).view("<f4").reshape(header["shape"])


def _interleave(weights: np.ndarray[Any, Any], heads: int) -> np.ndarray[Any, Any]:
    """Reorder rows for RoPE: llama.cpp rotates adjacent pairs, while Hugging Face pairs the two halves."""
    rows, columns = weights.shape
    return weights.reshape(heads, 2, rows // heads // 2, columns).swapaxes(1, 2).reshape(rows, columns)
