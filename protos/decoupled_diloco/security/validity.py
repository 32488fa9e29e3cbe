"""For how long certificates are valid, and when it is time to say that they end."""

from __future__ import annotations

import datetime
import logging
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from cryptography import x509

from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.telemetry.metrics import MetricSpec, Sheet, gauge

logger = logging.getLogger(__name__)

SOON_SHARE: Final = 0.2
"""Of its time: who renews does so at a third, so that less than this is a renewal that failed."""

SOON_AT_MOST: Final = datetime.timedelta(days=30)
"""Of authorities, which last for years."""


class Subject(StrEnum):
    """Whose validity it is; the value is a label of the metrics."""

    OWN = "own"
    AUTHORITY = "authority"


_WHICH: Final = {
    Subject.OWN: "the certificate of this process (tls_cert)",
    Subject.AUTHORITY: "the certificate of an authority (tls_ca)",
}


class Validity(NamedTuple):
    """From when until when a certificate is valid, UTC."""

    not_before: datetime.datetime
    not_after: datetime.datetime

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Validity:
        """Reads it off a certificate."""
        return cls(certificate.not_valid_before_utc, certificate.not_valid_after_utc)

    @property
    def warn_at(self) -> datetime.datetime:
        """From when on it ends soon."""
        lifetime = self.not_after - self.not_before
        return self.not_after - min(lifetime * SOON_SHARE, SOON_AT_MOST)


class ExpiryWatch:
    """Warns of certificates that end soon, and says when they have ended; each of it once."""

    def __init__(self) -> None:
        self._says = ChangeLogger(logger)

    def look(self, validities: Mapping[Subject, Validity], now: datetime.datetime) -> None:
        """Says what has changed.

        Args:
            validities: of the certificates that are in use.
            now: time, UTC.
        """
        for subject, validity in validities.items():
            if now < validity.warn_at:
                self._says.forget(subject)
                continue
            has_ended = now > validity.not_after
            verb = "has ended" if has_ended else "ends"
            self._says.log(
                subject,
                f"{verb} on {validity.not_after:%Y-%m-%d %H:%M:%S} UTC",
                f"{_WHICH[subject]}; replace the file, nothing needs a restart",
                level=logging.ERROR if has_ended else logging.WARNING,
            )


class ValidityMetrics:
    """The metrics of the certificates of a process.

    Args:
        prefix: of their names.

    Attributes:
        expiry: until when a certificate is valid.
        not_before: from when on.
    """

    def __init__(self, prefix: str) -> None:
        self.expiry = gauge(
            f"{prefix}certificate_expiry_timestamp_seconds",
            "Until when a certificate is valid, Unix time: own, or the authority that ends first.",
            "certificate",
        )
        self.not_before = gauge(
            f"{prefix}certificate_not_before_timestamp_seconds",
            "From when on it is valid.",
            "certificate",
        )

    @property
    def specs(self) -> tuple[MetricSpec, ...]:
        """Both, for a table."""
        return self.expiry, self.not_before

    def put(self, sheet: Sheet, validities: Mapping[Subject, Validity]) -> None:
        """Puts the values on a sheet that has these metrics."""
        for subject, validity in validities.items():
            for spec, when in (
                (self.expiry, validity.not_after),
                (self.not_before, validity.not_before),
            ):
                sheet.put(spec.name, when.timestamp(), certificate=str(subject))
