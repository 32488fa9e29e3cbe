"""How commands protect their connections: flags, else the environment; neither within a machine."""

from pathlib import Path

import pytest

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.identity import Role
from diloco_fleet.admin.target import security_of
from tests.support.tls_files import Authority

ADDRESS = "hub.example.org:50051"


@pytest.fixture
def files(tmp_path: Path) -> dict[str, str]:
    authority = Authority(tmp_path)
    security = authority.security(Role.OPERATOR, "ada")
    return {
        "tls_cert": str(security.cert), "tls_key": str(security.key), "tls_ca": str(authority.ca)
    }  # fmt: skip


def test_flags_come_before_the_environment(
    files: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Authority(tmp_path, "other")
    for name, value in files.items():
        monkeypatch.setenv(f"DILOCO_{name.upper()}", value)
    monkeypatch.setenv("DILOCO_QUORUM", "2")  # of a process that shares the environment
    security = security_of({}, is_run_dir=False)
    assert security.is_tls
    assert security.material.authorities == Path(files["tls_ca"]).read_bytes()
    security = security_of({"tls_ca": other.ca}, is_run_dir=False)
    assert security.material.authorities == other.ca.read_bytes()
    with pytest.raises(UsageError, match="insecure asks for plaintext") as caught:
        security_of({"insecure": True}, is_run_dir=False)
    assert caught.value.reason is Reason.CONFIG_CONFLICT


def test_local_fleet_uses_plaintext_regardless_of_the_environment(
    files: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in files.items():
        monkeypatch.setenv(f"DILOCO_{name.upper()}", value)
    assert not security_of({"insecure": True}, is_run_dir=True).is_tls
    with pytest.raises(UsageError, match="give --address") as caught:
        security_of({"tls_ca": Path(files["tls_ca"])}, is_run_dir=True)
    assert caught.value.reason is Reason.CONFIG_CONFLICT
