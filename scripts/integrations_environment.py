#!/usr/bin/env python3
"""Makes an environment for the integrations: a layer over the one whose Python runs this.

The layer holds one lock and sees the environment below it, torch included, through a .pth file.
Nothing is installed into that one, and no second torch is fetched.
"""

import argparse
import importlib.metadata
import site
import subprocess
import sysconfig
import venv
from pathlib import Path

from setup_environment import ROOT, install_with_uv, pip, say
from write_lock import LAYERS, wanted_by_layer


def make_layer(folder: Path) -> Path:
    """Creates an empty environment whose packages go before those of this one; its Python."""
    venv.create(folder, clear=True, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    # Unlike a plain path, addsitedir follows the .pth files there: the project is one of them.
    lines = [f"import site; site.addsitedir({below!r})\n" for below in site.getsitepackages()]
    (packages / "environment-below.pth").write_text("".join(lines))
    return folder / "bin" / "python"


def main() -> None:
    """Installs the lock, or writes it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--venv", type=Path, required=True, help="folder of the layer; emptied")
    parser.add_argument("--layer", choices=LAYERS, default="integrations", help="which lock")
    parser.add_argument("--lock", action="store_true", help="resolve anew and write the lock")
    args = parser.parse_args()
    python = make_layer(args.venv)
    lock = LAYERS[args.layer]
    if args.lock:
        pip(python, f"torch=={importlib.metadata.version('torch')}", *wanted_by_layer(args.layer))
        subprocess.run([python, ROOT / "scripts" / "write_lock.py", f"--{args.layer}"], check=True)
    else:
        say(f"installing {lock.name} into {args.venv}")
        if not install_with_uv(python, lock):
            pip(python, "--no-deps", "--ignore-installed", "--requirement", str(lock))


if __name__ == "__main__":
    main()
