"""Builds a user's image as docs/launching.md describes it, with the README's train.py."""

from __future__ import annotations

import re
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
COMMAND = "python /app/train.py"
SHAPES = {"0.weight": (256, 16), "3.weight": (256, 128), "3.bias": (256,)}
"""The tensors of that script's model."""


def _first_block(page: str, language: str) -> str:
    text = (ROOT / page).read_text(encoding="utf-8")
    return str(re.findall(rf"(?s)```{language}\n(.*?)```", text)[0])


def readme_script() -> str:
    """The README's train.py."""
    return _first_block("README.md", "python")


def build_readme_image(name: str, base: str) -> None:
    """Builds an image of that name on top of a learner's image."""
    recipe = _first_block("docs/launching.md", "dockerfile")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(readme_script())
        Path(folder, "Dockerfile").write_text(recipe.replace("decoupled-diloco/learner:dev", base))
        command = ("docker", "buildx", "build", "--load", "--quiet", "--tag", name, folder)
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
