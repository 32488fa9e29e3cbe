"""The connection security of one process: certificates, a token, or plaintext."""

import logging
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import grpc

from decoupled_diloco.errors import UsageError, conflict
from decoupled_diloco.security.certificates import (
    Certificate,
    KeyPair,
    check_pair,
    load_certificates,
)
from decoupled_diloco.security.files import WatchedFiles
from decoupled_diloco.security.identity import bearer
from decoupled_diloco.security.tokens import read_token
from decoupled_diloco.security.validity import Subject, Validity
from decoupled_diloco.telemetry.logs import ChangeLogger

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Material:
    """A consistent set of contents of the TLS files.

    Attributes:
        pair: certificate chain and key, if given.
        authorities: certificates of the trusted authorities, if given.
        certificate: the parsed certificate, if given.
        validities: validity of the certificate and of the authority that expires first.
        for_channels: the credentials of a client, if there are authorities.
    """

    pair: KeyPair | None
    authorities: bytes | None
    certificate: Certificate | None
    validities: Mapping[Subject, Validity]
    for_channels: grpc.ChannelCredentials | None


class Security:
    """Credentials for all gRPC connections of one process. Any TLS file enables TLS.

    Changed files are reloaded and apply to new connections. Open streams continue, and no restart
    is needed. Thread-safe.

    Args:
        cert: certificate of this process, PEM; None without one.
        key: its private key.
        ca: certificates of the trusted authorities; None if no peer certificate is verified.
        token_file: file with the bearer token that this process presents.
        insecure: allows plaintext to other machines and accounts.

    Raises:
        UsageError: CONFIG_CONFLICT for conflicting settings, CONFIG_INVALID for invalid files.
    """

    def __init__(
        self,
        *,
        cert: Path | None = None,
        key: Path | None = None,
        ca: Path | None = None,
        token_file: Path | None = None,
        insecure: bool = False,
    ) -> None:
        self.insecure = insecure
        self.cert = cert
        self.key = key
        _check(cert, key, ca, token_file, insecure=insecure)
        self._ca = ca
        self._lock = threading.Lock()
        self._expiry_log = ChangeLogger(logger)
        self._token: WatchedFiles[str] | None = None
        if token_file is not None:
            self._token = WatchedFiles([token_file], lambda read: read_token(read[0], token_file))
        paths = [path for path in (cert, key, ca) if path is not None]
        self._files = WatchedFiles(paths, self._parse) if paths else None

    def _parse(self, contents: Sequence[bytes]) -> Material:
        """Takes the contents of the certificate, key and authority files, where they are given."""
        left = list(contents)
        pair = None
        certificate = None
        validities: dict[Subject, Validity] = {}
        if self.cert is not None:
            pair = KeyPair(left.pop(0), left.pop(0))
            certificate = check_pair(pair, f"tls_cert {self.cert}", f"tls_key {self.key}")
            until = f"{certificate.not_after:%Y-%m-%d %H:%M}"
            logger.info("certificate of %s, valid until %s UTC", certificate.owner, until)
            validities[Subject.OWN] = Validity.of(certificate.parsed)
        authorities = left.pop(0) if self._ca is not None else None
        if authorities is not None:
            trusted = map(Validity.of, load_certificates(authorities, f"tls_ca {self._ca}"))
            validities[Subject.AUTHORITY] = min(trusted, key=lambda found: found.not_after)
        return Material(
            pair=pair,
            authorities=authorities,
            certificate=certificate,
            validities=validities,
            for_channels=self._for_channels(authorities, pair) if authorities else None,
        )

    def _for_channels(self, authorities: bytes, pair: KeyPair | None) -> grpc.ChannelCredentials:
        tls = grpc.ssl_channel_credentials(authorities, pair and pair.key, pair and pair.cert)
        if (token := self._token) is None:
            return tls

        def add_token(_: object, callback: grpc.AuthMetadataPluginCallback) -> None:
            callback((bearer(token.current()),), None)

        by_token = grpc.metadata_call_credentials(add_token, "token")  # type: ignore[arg-type]
        return grpc.composite_channel_credentials(tls, by_token)

    @property
    def is_tls(self) -> bool:
        """Whether connections are encrypted."""
        return self._files is not None

    @property
    def material(self) -> Material | None:
        """The current contents of the files; None in plaintext."""
        return None if self._files is None else self._files.current()

    def look(self, now: datetime | None = None) -> Mapping[Subject, Validity]:
        """Logs a warning if a certificate expires soon. Call it periodically.

        Args:
            now: time in UTC; None uses the system clock.

        Returns:
            The validity of the current certificates; empty in plaintext.
        """
        if (material := self.material) is None:
            return {}
        with self._lock:
            for subject, validity in material.validities.items():
                validity.warn(self._expiry_log, subject, now or datetime.now(UTC))
        return material.validities

    def channel_credentials(self) -> grpc.ChannelCredentials | None:
        """Returns credentials for a new connection; the same object until the files change.

        Returns:
            None in plaintext.

        Raises:
            UsageError: CONFIG_CONFLICT if no authority is configured.
        """
        if (material := self.material) is None:
            return None
        if material.for_channels is None:
            raise conflict(
                "tls_ca is not given, so the synchronizer's certificate cannot be verified; give "
                "--tls-ca"
            )
        return material.for_channels

    def server_credentials(self, *, by_token: bool = False) -> grpc.ServerCredentials | None:
        """Credentials of a port.

        Args:
            by_token: True if clients authenticate with tokens. No client is then asked for a
                certificate, because gRPC asks either all clients or none.

        Returns:
            None in plaintext.

        Raises:
            UsageError: CONFIG_CONFLICT where certificate, key or authorities are missing, or the
                certificate is for clients alone.
        """
        if (files := self._files) is None:
            return None
        last = files.current()

        def changed() -> grpc.ServerCertificateConfiguration | None:
            """Called for every new connection. Returning None keeps the current configuration."""
            nonlocal last
            if (material := files.current()) is not last:
                last = material
                try:
                    return self._configure(material, by_token=by_token)
                except UsageError as error:
                    logger.warning("%s; keeping the previous contents", error.message)
            return None

        return grpc.dynamic_ssl_server_credentials(
            self._configure(last, by_token=by_token),
            changed,  # type: ignore[arg-type] # the stubs leave out that it may return None
            require_client_authentication=not by_token,
        )

    def _configure(self, material: Material, by_token: bool) -> grpc.ServerCertificateConfiguration:
        pair = material.pair
        certificate = material.certificate
        if pair is None or certificate is None or not (material.authorities or by_token):
            raise conflict(
                "a port with TLS needs tls_cert and tls_key, and tls_ca to check the certificates "
                "of clients (unless known_tokens is set)"
            )
        if not certificate.for_servers:
            raise conflict(
                f"tls_cert {self.cert} belongs to {certificate.owner} and is not for servers "
                "(extended key usage), so clients would reject it; give a synchronizer's "
                "certificate"
            )
        return grpc.ssl_server_certificate_configuration(
            [(pair.key, pair.cert)], root_certificates=None if by_token else material.authorities
        )


def _check(
    cert: Path | None, key: Path | None, ca: Path | None, token_file: Path | None, *, insecure: bool
) -> None:
    files = {"tls_cert": cert, "tls_key": key, "tls_ca": ca, "token_file": token_file}
    given = [name for name, path in files.items() if path is not None]
    if insecure and given:
        raise conflict(
            f"insecure asks for plaintext, {' and '.join(given)} for TLS; leave one of them out"
        )
    if (cert is None) != (key is None):
        missing = "tls_key" if key is None else "tls_cert"
        raise conflict(f"{given[0]} is given without {missing}")
    if token_file is not None and ca is None:
        raise conflict(
            "token_file is given without tls_ca: an impostor or eavesdropper could steal the "
            "token; give --tls-ca"
        )
    if ca is not None and cert is None and token_file is None:
        raise conflict(
            "tls_ca is given, but this process has no credentials; give tls_cert and tls_key, or "
            "token_file"
        )


PLAINTEXT: Final = Security()
"""Plaintext, allowed only on loopback."""
