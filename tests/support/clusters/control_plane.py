"""A Kubernetes control plane: etcd, the API server, the controller manager and the scheduler."""

import contextlib
import http.client
import json
import ssl
from collections.abc import Iterator
from pathlib import Path

from tests.deploy.k8s.cluster import Object, wait_for
from tests.support.clusters.host import GATEWAY, background, run


class ControlPlane:
    """The control plane of one cluster, with Kubernetes's default timeouts.

    One self-signed certificate is its authority, its server's and that of all its clients.

    Args:
        folder: a new folder for its files.
        name: the name of its context.
        number: from 1; it selects ports, and the cluster's network 10.NUMBER.0.0/16.
    """

    def __init__(self, folder: Path, name: str, number: int) -> None:
        self.folder, self.name = folder, name
        self.prefix = f"10.{number}"
        self.dns_address = f"{self.prefix}.200.10"
        self.certificate, self._key = folder / "tls.crt", folder / "tls.key"
        self.kubeconfig = folder / "kubeconfig"
        self._port = 6400 + 10 * number
        folder.mkdir()
        run(
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
            "-nodes", "-subj", "/O=system:masters/CN=admin", "-keyout", self._key,
            "-addext", f"subjectAltName=IP:{GATEWAY},IP:{self.prefix}.200.1",
            "-out", self.certificate,
        )  # fmt: skip
        self._tls = ssl.create_default_context(cafile=self.certificate)
        self._tls.load_cert_chain(self.certificate, self._key)
        admin = {"client-certificate": str(self.certificate), "client-key": str(self._key)}
        self.write_kubeconfig(self.kubeconfig, admin)

    def write_kubeconfig(self, path: Path, user: Object) -> None:
        """Writes a kubeconfig for this cluster with a user's credentials."""
        name, server = self.name, f"https://{GATEWAY}:{self._port}"
        cluster = {"server": server, "certificate-authority": str(self.certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": name,
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
            "clusters": [{"name": name, "cluster": cluster}],
            "users": [{"name": name, "user": user}],
        }
        path.write_text(json.dumps(config))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs its four processes."""
        certificate, key = self.certificate, self._key
        etcd = f"http://127.0.0.1:{self._port + 1}"
        with contextlib.ExitStack() as stack:

            def start(program: str, *flags: str) -> None:
                stack.enter_context(background(self.folder / f"{program}.log", program, *flags))

            start(
                "etcd", "--unsafe-no-fsync", f"--data-dir={self.folder}/etcd",
                f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}",
                f"--listen-peer-urls=http://127.0.0.1:{self._port + 2}",
            )  # fmt: skip
            start(
                "kube-apiserver", f"--etcd-servers={etcd}", f"--secure-port={self._port}",
                f"--bind-address={GATEWAY}", f"--advertise-address={GATEWAY}",
                f"--tls-cert-file={certificate}", f"--tls-private-key-file={key}",
                f"--client-ca-file={certificate}", "--authorization-mode=RBAC",
                f"--service-cluster-ip-range={self.prefix}.200.0/24",
                f"--service-account-key-file={certificate}",
                f"--service-account-signing-key-file={key}",
                "--service-account-issuer=https://kubernetes.default.svc",
                f"--kubelet-client-certificate={certificate}", f"--kubelet-client-key={key}",
                "--kubelet-preferred-address-types=InternalIP",
            )  # fmt: skip
            wait_for(self._is_ready, f"the API server is ready; see {self.folder}", timeout_s=90)
            common = (f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0")
            start("kube-scheduler", *common)
            start(
                "kube-controller-manager", *common, f"--root-ca-file={certificate}",
                f"--service-account-private-key-file={key}",
                f"--flex-volume-plugin-dir={self.folder}/volume-plugins",
            )  # fmt: skip
            yield

    def _is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz") == b"ok"
        except OSError:
            return False

    def request(self, method: str, path: str, body: Object | None = None) -> bytes:
        """Calls the API without the cost of starting kubectl. Raises OSError if that fails."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = http.client.HTTPSConnection(GATEWAY, self._port, context=self._tls, timeout=60)
        with contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), {"Content-Type": kind})
            response = connection.getresponse()
            content = response.read()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {content.decode()}")
        return content

    def items(self, kind: str, group: str = "/api/v1") -> list[Object]:
        """Lists the resources of one kind in all namespaces."""
        return list(json.loads(self.request("GET", f"{group}/{kind}"))["items"])
