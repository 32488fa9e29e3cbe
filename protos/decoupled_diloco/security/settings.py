"""Settings of security that every process has."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.config.fields import setting
from decoupled_diloco.security.credentials import Security


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySettings:
    """Where certificates, key and token are; without them, plaintext."""

    tls_cert: Path | None = setting(
        None, "certificate of this process, PEM; read again when it changes, as all of these"
    )
    tls_key: Path | None = setting(None, "private key of tls_cert")
    tls_ca: Path | None = setting(
        None, "certificates of the authorities whose certificates are trusted"
    )
    token_file: Path | None = setting(
        None,
        "file with the bearer token of this process, in place of a certificate of its own; needs "
        "tls_ca",
    )
    insecure: bool = setting(False, "allow plaintext beyond loopback")

    def security(self) -> Security:
        """Reads the files.

        Raises:
            UsageError: CONFIG_CONFLICT, CONFIG_INVALID.
        """
        return Security(
            cert=self.tls_cert,
            key=self.tls_key,
            ca=self.tls_ca,
            token_file=self.token_file,
            insecure=self.insecure,
        )
