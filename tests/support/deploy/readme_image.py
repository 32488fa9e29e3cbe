"""Builds a user's image as docs/launching.md describes it, with the README's train.py."""

import re
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
COMMAND = "python /app/train.py"
SHAPES = {"0.weight": (256, 16), "3.weight": (256, 128), "3.bias": (256,)}
"""The tensors of that script's model."""


def _blocks(page: str, language: str) -> list[str]:
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"(?s)```{language}\n(.*?)```", text)


def readme_script() -> str:
    """The README's train.py."""
    return _blocks("README.md", "python")[0]


def build_readme_image(name: str, base: str) -> None:
    """Builds an image of that name on top of a learner's image."""
    _build(name, base, _blocks("docs/launching.md", "dockerfile")[0], readme_script())


def build_trainer_image(name: str, base: str, script: str) -> None:
    """Builds an image with another script, and with the libraries that the manual installs."""
    _build(name, base, "".join(_blocks("docs/launching.md", "dockerfile")), script)


def build_extra_image(name: str, base: str, extra: str, script: str, *files: str) -> None:
    """Builds an image with an extra of this package. The paths begin at the project's root."""
    recipe = "".join(_blocks("docs/launching.md", "dockerfile"))
    recipe = recipe.replace("transformers accelerate", f'"decoupled-diloco[{extra}]"')
    _build(name, base, f"{recipe}COPY . /app/\n", (ROOT / script).read_text(), *files)


def _build(name: str, base: str, recipe: str, script: str, *files: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(script)
        for file in files:
            shutil.copy(ROOT / file, folder)
        Path(folder, "Dockerfile").write_text(recipe.replace("decoupled-diloco/learner:dev", base))
        command = ("docker", "buildx", "build", "--load", "--quiet", "--tag", name, folder)
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
