"""When a process makes an authority, and what it then issues."""

import socket
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from decoupled_diloco.errors import Reason
from decoupled_diloco.security.authority import make_missing_authority, open_authority
from synchronizer_server.node import own_certificates
from synchronizer_server.node.own_certificates import OwnCertificates
from synchronizer_server.settings import ServerSettings
from tests.support.messages import raises


def opened(folder, **changes):
    return OwnCertificates(ServerSettings(store=folder / "store", **changes), "run")


def test_a_hub_beyond_loopback_makes_an_authority_once(tmp_path):
    changes = {"address": "0.0.0.0:1", "advertise": "hub.example:2"}
    first = opened(tmp_path, **changes).settings.security().material
    again = opened(tmp_path, **changes)
    assert again.settings.security().material.authorities == first.authorities
    assert {"hub.example", "localhost"} < set(first.certificate.hosts)
    assert "0.0.0.0" not in first.certificate.hosts
    assert again.announce(1) == ("hub.example:2",)
    assert (tmp_path / "store/operator/address").read_text() == "127.0.0.1:1"


@pytest.mark.parametrize(
    "changes",
    [{}, {"address": "0.0.0.0:1", "insecure": True}],
)
def test_other_processes_make_none(tmp_path, changes):
    assert not opened(tmp_path, **changes).settings.security().is_tls
    assert not [*tmp_path.iterdir()]


def test_a_hub_with_a_standby_makes_no_authority_but_keeps_the_one_that_it_has(tmp_path):
    with raises(Reason.CONFIG_CONFLICT, "--authority"):
        opened(tmp_path, address="0.0.0.0:1", peers="b:1")
    alone = opened(tmp_path, address="0.0.0.0:1")
    assert (
        opened(tmp_path, address="0.0.0.0:1", peers="b:1").settings.authority
        == alone.settings.authority
    )


def test_an_authority_excludes_other_credentials(tmp_path):
    with raises(Reason.CONFIG_CONFLICT, "insecure", "authority"):
        opened(tmp_path, authority=tmp_path, insecure=True)


def test_an_authority_whose_key_is_elsewhere_is_not_replaced(tmp_path):
    make_missing_authority(tmp_path)
    before = (tmp_path / "ca.crt").read_bytes()
    (tmp_path / "ca.key").unlink()
    with raises(Reason.CONFIG_INVALID, "ca.key"):
        opened(tmp_path, authority=tmp_path)
    assert (tmp_path / "ca.crt").read_bytes() == before


def test_processes_that_start_together_get_the_same_authority(tmp_path):
    def start(_):
        make_missing_authority(tmp_path / "shared")
        return open_authority(tmp_path / "shared").current()

    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(start, range(8)))) == 1


@pytest.mark.parametrize(
    ("extra", "expected"), [({}, "192.168.1.5"), ({"a": "8.1.1.1"}, "8.1.1.1")]
)
def test_a_code_prefers_a_public_address_and_then_that_of_the_default_route(
    tmp_path, monkeypatch, extra, expected
):
    links = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "192.168.1.5", **extra}
    listed = {k: [SimpleNamespace(family=socket.AF_INET, address=v)] for k, v in links.items()}
    monkeypatch.setattr(own_certificates.psutil, "net_if_addrs", lambda: listed)
    monkeypatch.setattr(own_certificates, "_gateway_link", lambda: "eth0")
    assert opened(tmp_path, address="0.0.0.0:1").announce(1) == (f"{expected}:1",)
