"""Converts the export of a torchtitan run into the names and layout of Hugging Face.

    diloco export runs/llama --out export
    python torchtitan_to_hf.py export hf --module llama3 --config llama3_8b

The arguments after the two folders are those that the run was trained with.
"""

import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torchtitan.config import ConfigManager

source, target = map(Path, sys.argv[1:3])
config = ConfigManager().parse_args(sys.argv[3:])
spec = config.model_spec
spec.model.update_from_config(config=config)

weights = {k: x for file in source.glob("*.safetensors") for k, x in load_file(file).items()}
with torch.device("meta"):
    model = spec.model.build()
model.load_state_dict(weights, assign=True)  # raises if a tensor is missing or left over

converted = spec.state_dict_adapter(spec.model, config.hf_assets_path).to_hf(weights)
target.mkdir(parents=True, exist_ok=True)
save_file({k: x.contiguous() for k, x in converted.items()}, target / "model.safetensors")
print(f"{len(weights)} tensors loaded, {len(converted)} written to {target}")
