"""The kustomize manifests of release 0.8.0, and the documented move from them to the chart."""

from pathlib import Path
from typing import Final

import yaml

from benchmarks.harness.released import extract
from tests.support.deploy.manifests import K8S
from tests.support.documents import blocks
from tests.support.programs import report_missing

COMMIT: Final = "bebd2650"
"""Release 0.8.0, the last one with these manifests."""

_PAGE: Final = (K8S / "README.md").read_text(encoding="utf-8")
SECTION: Final = _PAGE.partition("## Moving from the kustomize manifests\n")[2].partition("\n## ")[
    0
]
[COMMANDS] = blocks(SECTION, "sh")
[LOCAL_VALUES] = map(yaml.safe_load, blocks(SECTION, "yaml"))


def extract_manifests(folder: Path) -> Path:
    """Writes the release into a folder, and returns its ``k8s/``. Ends the test without history."""
    try:
        extract(folder, COMMIT, also=("k8s",))
    except FileNotFoundError as error:
        report_missing("history", f"this clone lacks {COMMIT} ({error}); run git fetch --unshallow")
    return folder / "k8s"
