"""Settings of one synchronizer process; what learners must agree on is in `RunSettings`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.config.fields import setting
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.security.settings import SecuritySettings
from synchronizer_server.rpc.limits import PeerBounds
from synchronizer_server.tape.levels import TAPE_HELP, TAPE_LEVELS


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings(SecuritySettings):
    """Where a synchronizer listens and keeps its things.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting("127.0.0.1:50051", "host:port to listen on; port 0 takes any")
    store: Path = setting(Path("store"), "directory of the durable store; one run, one writer")
    snapshots: Path | None = setting(
        None,
        "directory of the fleet's snapshots, shared by all synchronizers of a run "
        "[default: within the store]",
    )
    durability: str = setting(
        "disk",
        "disk: fsync before publish; standby: acknowledged by a standby, else as disk; async: a "
        "power cut may lose rounds",
    )
    redis: str | None = setting(
        None,
        "redis://[user:password@]host:port of membership and lease, rediss:// for TLS; needed with "
        "peers; without it, in memory",
        secret=True,
    )
    redis_password_file: Path | None = setting(
        None,
        "file with the password of the user in redis, as in rediss://user@host:port; read again "
        "when it changes",
    )
    redis_ca: Path | None = setting(
        None, "authorities trusted for rediss:// [default: those of the system]"
    )
    redis_cert: Path | None = setting(None, "certificate shown to a Redis that asks for one")
    redis_key: Path | None = setting(None, "private key of redis_cert")
    peers: str = setting("", "addresses of the other synchronizers of the run, separated by commas")
    advertise: str = setting(
        "", "host:port at which others reach this synchronizer [default: the address]"
    )
    key_file: Path | None = setting(
        None, "file with the secret that signs claims of leadership; the same for all synchronizers"
    )
    journal: Path | None = setting(None, "file of events as JSON lines; none without it")
    tape: str = setting("on", TAPE_HELP)
    tape_dir: Path | None = setting(None, "directory of the tape [default: within the store]")
    tape_max_mb: int = setting(
        256,
        "MiB of tape that are kept, and never more than a twentieth of its volume; beyond that "
        "the middle of the run goes",
    )
    health_address: str | None = setting(
        None, "host:port of a plaintext port for health checks alone"
    )
    http_address: str | None = setting(
        None, "host:port of the status page, plain HTTP that only shows; none without it"
    )
    http_insecure: bool = setting(
        False, "allow the status page beyond loopback where everything else has TLS"
    )
    known_tokens: Path | None = setting(
        None,
        "table of the bearer tokens that are taken; with it clients show tokens, and none is asked "
        "for a certificate",
    )
    drain_s: float = setting(10.0, "how long rounds in flight may take after SIGTERM")
    max_staged_mb: int = setting(2048, "MiB of pushes under way; more are told to come later")
    max_peer_mb: int = setting(
        512,
        "MiB of pushes under way of one learner, and of updates on their way to it; one that is "
        "larger goes alone",
    )
    max_peer_streams: int = setting(
        64,
        "calls and streams of one peer, by its certificate or token, that are open at once; never "
        "fewer than its pushes may take, 4 x overlap + 32",
    )
    peer_message_rate: float = setting(
        1000.0,
        "messages of one peer that are read per second, chunks aside, after a burst of ten "
        "times as many; most calls count as 20",
    )
    stream_timeout_s: float = setting(
        120.0, "how long a peer may leave a message of 1 MiB unread before its stream is ended"
    )
    denied_file: Path | None = setting(
        None,
        "file of peers that are refused whatever they show, one role/name per line; read again "
        "when it changes",
    )
    threads: int = setting(1, "torch threads for merging")
    log_format: str = setting("text", "text or json")

    @property
    def peer_addresses(self) -> tuple[str, ...]:
        """Addresses of the other synchronizers."""
        return tuple(x.strip() for x in self.peers.split(",") if x.strip())

    def peer_bounds(self, overlap: int) -> PeerBounds:
        """What one peer may do in a run that has so many rounds in flight."""
        return PeerBounds(
            max_peer_streams=max(self.max_peer_streams, 4 * overlap + 32),
            peer_message_rate=self.peer_message_rate,
            stream_timeout_s=self.stream_timeout_s,
        )

    def __post_init__(self) -> None:
        parse_address(self.address)
        for address in (*self.peer_addresses, *([self.advertise] if self.advertise else [])):
            parse_address(address)
        for plain in (self.health_address, self.http_address):
            if plain is not None:
                parse_address(plain)
        self._check_security()
        for name, allowed in (
            ("durability", ("disk", "standby", "async")),
            ("tape", TAPE_LEVELS),
            ("log_format", ("text", "json")),
        ):
            value = getattr(self, name)
            if value not in allowed:
                raise UsageError(
                    Reason.CONFIG_INVALID, f"{name} is {value!r}; one of {', '.join(allowed)}"
                )
        for name, low in (
            ("drain_s", 0.0), ("max_staged_mb", 1), ("max_peer_mb", 1), ("max_peer_streams", 1),
            ("peer_message_rate", 10.0), ("stream_timeout_s", 1.0), ("threads", 1),
            ("tape_max_mb", 1),
        ):  # fmt: skip
            if not getattr(self, name) >= low:
                raise UsageError(
                    Reason.CONFIG_INVALID, f"{name} is {getattr(self, name)}; at least {low}"
                )

    def _check_security(self) -> None:
        if self.known_tokens is not None and self.tls_cert is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "known_tokens is given without tls_cert: tokens are taken over TLS only",
            )
        if self.known_tokens is not None and self.peers and self.token_file is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "known_tokens and peers are given without token_file: synchronizers show tokens to "
                "each other, too",
            )
        if self.denied_file is not None and self.tls_cert is None:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "denied_file is given without tls_cert: in plaintext nobody is known by a name, so "
                "that nobody would be refused",
            )
        if (self.redis_cert is None) != (self.redis_key is None):
            raise UsageError(
                Reason.CONFIG_CONFLICT, "redis_cert and redis_key go together: give both"
            )
