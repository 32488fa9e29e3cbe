"""The operator's actions that depend on how a fleet is deployed, and the commands that do not."""

import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.process import DILOCO, Process
from decoupled_diloco.security.credentials import Security
from tests.support.story import script

SYNCHRONIZERS = ("synchronizer-0", "synchronizer-1")
EVALUATE_EVERY = 20


class Deployment(ABC):
    """A hub of two synchronizers and an evaluator, and sites whose one learner is ``SITE-0``.

    Attributes:
        folder: the operator's working directory, which has the certificates.
        shared: a folder with ``script.py``, in which every process may write.
        addresses: those at which the operator reaches `SYNCHRONIZERS`, once the hub has started.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.shared = folder / "shared"
        self.shared.mkdir()
        shutil.copy(script.__file__, self.shared)
        self.addresses: list[str] = []

    def security(self, identity: str = "operator/operator") -> Security:
        own = self.folder / "certs" / identity
        return Security(cert=own / "tls.crt", key=own / "tls.key", ca=own / "ca.crt")

    def tls_variables(self, identity: str = "operator/operator") -> dict[str, str]:
        files = {"CERT": "tls.crt", "KEY": "tls.key", "CA": "ca.crt"}
        own = self.folder / "certs" / identity
        return {f"DILOCO_TLS_{name}": str(own / file) for name, file in files.items()}

    def diloco(self, *arguments: str) -> str:
        """Returns the output of an operator's command, which must succeed."""
        log = self.folder / f"diloco-{arguments[0]}.log"
        log.unlink(missing_ok=True)
        with ExitStack() as stack:
            command = (*DILOCO, *arguments)
            return Process(stack, command, log, self.tls_variables(), cwd=self.folder).finish()

    def issue_hub_certificates(self) -> None:
        hosts = {f"--host={x.rpartition(':')[0]}" for x in self.addresses}
        self.diloco("certs", "fleet", *(f"--synchronizer={x}" for x in SYNCHRONIZERS), *hosts)

    @abstractmethod
    def wait_until[T](self, condition: Callable[[], T | None], what: str) -> T:
        """Polls a condition, and fails once a process has failed."""

    @abstractmethod
    def start_hub(self, **settings: object) -> None:
        """Starts the hub of a new run."""

    @abstractmethod
    def start_site(self, site: str, pace_s: float) -> None:
        """Starts a site that has its certificate, or starts a stopped one again."""

    @abstractmethod
    def kill(self, synchronizer: str) -> None:
        """Kills a synchronizer, and starts it again."""

    @abstractmethod
    def remove_drained(self, site: str) -> None:
        """Waits until a site has ended as a drained one does, and removes it."""

    @abstractmethod
    def change_settings(self, **settings: object) -> None:
        """Restarts the hub with some other settings, while the sites train on."""

    @abstractmethod
    def stop_sites(self) -> None:
        """Stops all sites in good order."""

    @abstractmethod
    def roll_back(self, snapshot: str) -> None:
        """Restarts the hub from a snapshot, without the data of the discarded rounds."""

    @abstractmethod
    def finish(self) -> Path:
        """Waits until the sites and the evaluator have succeeded; returns the latter's export."""
