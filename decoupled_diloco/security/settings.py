"""Security settings that are common to all processes."""

from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.config.fields import Group, setting
from decoupled_diloco.security.credentials import Security


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySettings:
    """Paths of the certificates, key and token. Without them, connections are plaintext."""

    tls_cert: Path | None = setting(
        None,
        "certificate of this process (PEM); all TLS and token files are reloaded on change",
        Group.SECURITY,
    )
    tls_key: Path | None = setting(None, "private key of tls_cert", Group.SECURITY)
    tls_ca: Path | None = setting(
        None, "certificates of the trusted certificate authorities (PEM)", Group.SECURITY
    )
    token_file: Path | None = setting(
        None,
        "file with this process's bearer token, used instead of a certificate; requires tls_ca",
        Group.SECURITY,
    )
    insecure: bool = setting(False, "admit anybody, in plaintext", Group.SECURITY)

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
