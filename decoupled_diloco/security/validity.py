"""Certificate validity periods, expiry warnings and expiry metrics."""

import datetime
import logging
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from cryptography import x509

from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.telemetry.metrics import MetricSpec, Sheet, gauge

SOON_SHARE: Final = 0.2
"""Fraction of the lifetime left at which to warn. Renewal is due at a third, so it has failed."""

SOON_AT_MOST: Final = datetime.timedelta(days=30)
"""Longest warning period; it matters for authorities, which last for years."""


class Subject(StrEnum):
    """The certificate that a validity refers to; the value is a metric label."""

    OWN = "own"
    AUTHORITY = "authority"


_WHICH: Final = {
    Subject.OWN: "the certificate of this process (tls_cert)",
    Subject.AUTHORITY: "the certificate of an authority (tls_ca)",
}


class Validity(NamedTuple):
    """The validity period of a certificate, in UTC."""

    not_before: datetime.datetime
    not_after: datetime.datetime

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Validity:
        """Reads it off a certificate."""
        return cls(certificate.not_valid_before_utc, certificate.not_valid_after_utc)

    @property
    def warn_at(self) -> datetime.datetime:
        """The time at which expiry warnings start."""
        lifetime = self.not_after - self.not_before
        return self.not_after - min(lifetime * SOON_SHARE, SOON_AT_MOST)

    def warn(self, log: ChangeLogger, subject: Subject, now: datetime.datetime) -> None:
        """Logs once when the certificate is about to expire, and once when it has expired."""
        if now < self.warn_at:
            log.forget(subject)
            return
        has_expired = now > self.not_after
        log.log(
            subject,
            f"{'expired' if has_expired else 'expires'} on {self.not_after:%Y-%m-%d %H:%M:%S} UTC",
            f"{_WHICH[subject]}; replace the file; no restart is needed",
            level=logging.ERROR if has_expired else logging.WARNING,
        )


def validity_metrics(prefix: str) -> tuple[MetricSpec, MetricSpec]:
    """Declares the metrics of the end and of the start of the certificates of a process."""
    expiry = "Expiry of a certificate in Unix time: own, or the authority that expires first."
    start = "Start of a certificate's validity in Unix time."
    return (
        gauge(f"{prefix}certificate_expiry_timestamp_seconds", expiry, "certificate"),
        gauge(f"{prefix}certificate_not_before_timestamp_seconds", start, "certificate"),
    )


def put_validities(sheet: Sheet, prefix: str, validities: Mapping[Subject, Validity]) -> None:
    """Puts the values on a sheet that has the `validity_metrics` with this prefix."""
    expiry, not_before = validity_metrics(prefix)
    for subject, validity in validities.items():
        sheet.put(expiry.name, validity.not_after.timestamp(), certificate=subject)
        sheet.put(not_before.name, validity.not_before.timestamp(), certificate=subject)
