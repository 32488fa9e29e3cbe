"""Builds the images of the cluster tests, and unpacks them once for all nodes.

Run as a module, it brings STORE up to date. A node starts with links into that store, so it
imports nothing, and all nodes share one copy of PyTorch in memory.
"""

import json
import re
import shutil
import tempfile
from pathlib import Path

from tests.deploy.k8s.cluster import wait_for
from tests.support.clusters.host import HERE, ROOT, STATE, background, run
from tests.support.deploy.adoption import COMMIT
from tests.support.deploy.readme_image import build_readme_image

STORE = STATE / "images"
TAG = "k8s-test"
LEARNER, SYNCHRONIZER, TRAIN, NEXT_TRAIN, PAUSE, COREDNS = (
    f"decoupled-diloco/{name}:{TAG}"
    for name in ("learner", "synchronizer", "train", "next-train", "pause", "coredns")
)
RELEASED = tuple(f"decoupled-diloco/{name}:{COMMIT}" for name in ("learner", "synchronizer"))
"""The images of the previous release."""
REDIS = "redis:7-bookworm"
ROUTER = "haproxy:3.2"
PROMETHEUS = "prom/prometheus:v3.5.0"
ALL = (
    *(LEARNER, SYNCHRONIZER, TRAIN, NEXT_TRAIN, PAUSE, COREDNS, REDIS, ROUTER, PROMETHEUS),
    *RELEASED,
)


def extract_release(parent: Path) -> Path:
    """Writes the whole tree of the previous release into a new folder, and returns that folder."""
    (folder := parent / COMMIT).mkdir()
    run("bash", "-o", "pipefail", "-c", 'git archive "$0" | tar -xC "$1"', COMMIT, folder)
    return folder


def build() -> None:
    """Builds the images of this checkout, and those others that Docker does not have yet."""
    run("scripts/build-images.sh", TAG)
    build_readme_image(TRAIN, LEARNER)
    run("docker", "tag", TRAIN, NEXT_TRAIN)
    known = set(run("docker", "images", "--format={{.Repository}}:{{.Tag}}").split())
    with tempfile.TemporaryDirectory(dir=STATE) as name:
        folder = Path(name)
        if PAUSE not in known:
            run("gcc", "-static", "-Os", "-o", folder / "pause", HERE / "pause.c")
            _pack(PAUSE, folder / "pause")
        if COREDNS not in known:
            _pack(COREDNS, Path(str(shutil.which("coredns"))))
        if not known.issuperset(RELEASED):
            tree = extract_release(folder)
            for wheel in ROOT.glob("wheels/*.whl"):
                (tree / "wheels" / wheel.name).hardlink_to(wheel)
            # The wheel is built for this checkout's Python, which is newer than the release's.
            base = re.findall(r"^ARG (BASE=.+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
            run("env", *base, tree / "scripts/build-images.sh", COMMIT)


def _pack(image: str, program: Path) -> None:
    """Makes an image of one static program."""
    script = 'tar -chC "$0" "$1" | docker import --change "$2" - "$3"'
    entrypoint = f'ENTRYPOINT ["/{program.name}"]'
    run("bash", "-o", "pipefail", "-c", script, program.parent, program.name, entrypoint, image)


def unpack() -> None:
    """Imports the images that have changed in more than their labels."""
    STORE.mkdir(exist_ok=True)
    index = STORE / "index.json"
    stored = json.loads(index.read_text()) if index.exists() else {}
    described = json.loads(run("docker", "image", "inspect", *ALL))
    current = {
        name: [image["RootFS"], image["Config"] | {"Labels": None}]
        for name, image in zip(ALL, described, strict=True)
    }
    changed = [name for name in ALL if stored.get(name) != current[name]]
    if not changed:
        return
    with tempfile.TemporaryDirectory() as folder:
        socket, config = Path(folder, "socket"), Path(folder, "config.toml")
        config.write_text('version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n')
        flags = (f"--config={config}", f"--root={STORE}", f"--state={folder}", f"-a={socket}")
        with background(STATE / "import.log", "containerd", *flags) as daemon:
            wait_for(socket.exists, "containerd listens", timeout_s=60)
            script = 'docker save "$@" | ctr --address "$0" --namespace k8s.io images import -'
            run("bash", "-o", "pipefail", "-c", script, socket, *changed)
            daemon.terminate()
            daemon.wait()
    index.write_text(json.dumps(current))


def link_store(target: Path) -> None:
    """Gives a node all images: links to the layers, which never change, and its own databases."""
    for path in (*STORE.glob("*/snapshots/*"), *STORE.glob("*/blobs/*/*"), *STORE.glob("*/*.db")):
        copy = target / path.relative_to(STORE)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".db":
            shutil.copyfile(path, copy)
        else:
            copy.symlink_to(path)


if __name__ == "__main__":
    build()
    unpack()
