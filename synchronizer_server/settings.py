"""Settings of one synchronizer process. Those shared with learners are in `RunSettings`."""

from dataclasses import dataclass
from math import inf
from pathlib import Path

from decoupled_diloco.codecs import MAX_PARTS
from decoupled_diloco.config.fields import Group, check_limits, choice, setting
from decoupled_diloco.errors import UsageError, conflict, invalid
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.rpc.channel import is_loopback, parse_address
from decoupled_diloco.security.settings import SecuritySettings
from decoupled_diloco.telemetry.logs import LOG_FORMATS
from decoupled_diloco.values.urls import Url
from synchronizer_server.rpc.limits import OWN_STREAMS, STREAMS_PER_RANK, PeerBounds
from synchronizer_server.tape.levels import TAPE_LEVELS


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSettings(SecuritySettings):
    """Addresses, storage paths and limits of one synchronizer process.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    address: str = setting("127.0.0.1:50051", "host:port to listen on; port 0 picks a free port")
    store: Path = setting(Path("store"), "store directory; it holds one run and has one writer")
    snapshots: Path | Url | None = setting(
        None,
        "directory or URL, such as s3://bucket/run, of the fleet's snapshots, shared by all "
        "synchronizers of a run [default: in the store]",
        Group.SAVING,
    )
    durability: str = choice(
        "disk",
        "when a round is published. disk: after fsync; standby: after a standby acknowledges it, "
        "or else after fsync; async: without fsync, so a power cut may lose rounds",
        Group.SAVING,
        of=("disk", "standby", "async"),
    )
    checkpoint_every: int = setting(
        16,
        "merges of a fragment between two of its checkpoints; a lower value writes more, but needs "
        "less disk space and restarts faster",
        Group.SAVING,
        bounds=(1, inf),
    )
    redis: str | None = setting(
        None,
        "Redis for membership and the leader lease: redis://[user:password@]host:port, "
        "redis+sentinel://host:port,host:port/service or redis+cluster://host:port,host:port, with "
        "rediss for TLS; required with peers [default: membership is kept in memory]",
        Group.STANDBYS,
        secret=True,
    )
    slow_standby: str = choice(
        "wait",
        "what the leader does about a standby that slows the rounds. wait: keeps it in sync, and "
        "warns; drop: merges without it until it keeps up, so that it cannot take over meanwhile",
        Group.STANDBYS,
        of=("wait", "drop"),
    )
    redis_min_replicas: int | None = setting(
        None,
        "Redis replicas that must acknowledge the leader lease and the in-sync set [default: 1 "
        "with Sentinel; otherwise 1 while the primary has a connected replica]",
        Group.STANDBYS,
        bounds=(0, inf),
    )
    redis_password_file: Path | None = setting(
        None,
        "file with the password of the Redis user, as in rediss://user@host:port; reloaded when "
        "it changes",
        Group.STANDBYS,
    )
    redis_sentinel_password_file: Path | None = setting(
        None,
        "file with the Sentinels' password, if they require another one than Redis",
        Group.STANDBYS,
    )
    redis_ca: Path | None = setting(
        None, "CA certificates trusted for rediss:// [default: the system's]", Group.STANDBYS
    )
    redis_cert: Path | None = setting(
        None, "client certificate, if Redis requires one", Group.STANDBYS
    )
    redis_key: Path | None = setting(None, "private key of redis_cert", Group.STANDBYS)
    peers: str = setting(
        "", "comma-separated addresses of the run's other synchronizers", Group.STANDBYS
    )
    shard_addresses: str = setting(
        "",
        "comma-separated addresses of this synchronizer's shards, always in the same order "
        "[default: it holds the model itself]",
        Group.SHARDS,
    )
    advertise: str = setting(
        "", "host:port that learners and peers connect to [default: the address]", Group.STANDBYS
    )
    key_file: Path | None = setting(
        None,
        "file with the secret that signs leadership claims; the same for all synchronizers",
        Group.STANDBYS,
    )
    journal: Path | None = setting(
        None, "file to write events to as JSON lines [default: none]", Group.MONITORING
    )
    tape: str = choice(
        "on",
        "on: record what an exact replay needs; full: also record every input of the core, which "
        "is many times larger; off: record no tape",
        Group.MONITORING,
        of=TAPE_LEVELS,
    )
    tape_dir: Path | None = setting(
        None, "directory of the tape [default: in the store]", Group.MONITORING
    )
    tape_max_mb: int = setting(
        256,
        "maximum size of the tape in MiB, capped at a twentieth of its volume; beyond that, the "
        "middle of the run is dropped",
        Group.MONITORING,
        bounds=(1, inf),
    )
    health_address: str | None = setting(
        None,
        "host:port of an extra plaintext port that serves only health checks",
        Group.MONITORING,
    )
    http_address: str | None = setting(
        None, "host:port of the read-only status page and metrics, in plain HTTP [default: none]"
    )
    http_insecure: bool = setting(
        False,
        "let other machines and accounts read the plain HTTP status page, but not call gRPC",
        Group.SECURITY,
    )
    authority: Path | None = setting(
        None,
        "folder with ca.crt and ca.key, created if missing, from which this process issues its own "
        "certificate and those of sites that join [default: in the store, for an address beyond "
        "loopback without tls_cert or insecure]",
        Group.SECURITY,
    )
    tls_hosts: str = setting(
        "",
        "comma-separated further names and addresses in the certificate that this process issues "
        "for itself",
        Group.SECURITY,
    )
    certificate_days: float = setting(
        30.0,
        "validity of a site's certificate, which the site renews after a third of that time",
        Group.SECURITY,
        bounds=(1e-5, inf),
    )
    known_tokens: Path | None = setting(
        None,
        "file of accepted bearer tokens; if set, clients authenticate with a token instead of a "
        "certificate",
        Group.SECURITY,
    )
    drain_s: float = setting(
        10.0,
        "seconds that rounds in flight get to finish after SIGTERM",
        Group.LIMITS,
        bounds=(0.0, inf),
    )
    max_staged_mb: int = setting(
        2048, "maximum MiB of pushes in flight; further pushes wait", Group.LIMITS, bounds=(1, inf)
    )
    max_peer_mb: int = setting(
        512,
        "maximum MiB of pushes in flight from one learner, and of updates in flight to it; a "
        "single larger transfer is allowed on its own",
        Group.LIMITS,
        bounds=(1, inf),
    )
    max_peer_streams: int | None = setting(
        None,
        "maximum open calls and streams per peer, identified by certificate or token; raised to "
        "at least 4 x overlap + 32, which its pushes may need; an island needs 16 plus 4 for each "
        f"rank that connects [default: {PeerBounds().max_island_streams} for a learner or "
        f"synchronizer, {PeerBounds().max_peer_streams} for other roles]",
        Group.LIMITS,
        bounds=(1, inf),
    )
    peer_message_rate: float = setting(
        1000.0,
        "maximum messages read per second from one peer, excluding tensor chunks; bursts of ten "
        "times as many are allowed, and most calls count as 20 messages",
        Group.LIMITS,
        bounds=(10.0, inf),
    )
    stream_timeout_s: float = setting(
        120.0,
        "seconds that a peer may leave a message unread before its stream is closed",
        Group.LIMITS,
        bounds=(1.0, inf),
    )
    denied_file: Path | None = setting(
        None,
        "file of peers to refuse even with valid credentials, one role/name per line; reloaded "
        "when it changes [default: denied, beside tls_cert]",
        Group.SECURITY,
    )
    threads: int = setting(
        0,
        "threads for merging; with too few, rounds skip the flattening; 0 takes the available "
        "cores under the recipe fast, and otherwise one",
        Group.MERGING,
        bounds=(0, inf),
    )
    log_format: str = choice("text", "format of the log", Group.MONITORING, of=LOG_FORMATS)

    @property
    def peer_addresses(self) -> tuple[str, ...]:
        """Addresses of the other synchronizers."""
        return tuple(x.strip() for x in self.peers.split(",") if x.strip())

    @property
    def shards(self) -> tuple[str, ...]:
        """Addresses of this synchronizer's shards."""
        return tuple(x.strip() for x in self.shard_addresses.split(",") if x.strip())

    @property
    def needs_authority(self) -> bool:
        """Whether other machines can connect, and nothing says how to protect that."""
        chosen = (self.authority, self.tls_cert, self.tls_key, self.tls_ca, self.insecure)
        return not any(chosen) and not is_loopback(self.address)

    @property
    def max_parts(self) -> int:
        """The most ranks of one island that may connect to this process.

        The ranks share one identity, and so its streams. Plaintext peers have no such limit.
        """
        if self.tls_cert is None:
            return MAX_PARTS
        streams = self.max_peer_streams or PeerBounds().max_island_streams
        return min(max((streams - OWN_STREAMS) // STREAMS_PER_RANK, 1), MAX_PARTS)

    def peer_bounds(self, overlap: int) -> PeerBounds:
        """Returns the per-peer limits for a run with ``overlap`` rounds in flight."""
        given = self.max_peer_streams
        default = PeerBounds()
        least = 4 * overlap + 32
        return PeerBounds(
            max_peer_streams=max(given or default.max_peer_streams, least),
            max_island_streams=max(given or default.max_island_streams, least),
            peer_message_rate=self.peer_message_rate,
            stream_timeout_s=self.stream_timeout_s,
        )

    def __post_init__(self) -> None:
        optional = (self.advertise or None, self.health_address, self.http_address)
        for address in (self.address, *self.peer_addresses, *optional):
            if address is not None:
                parse_address(address)
        self._check_shards()
        self._check_security()
        check_limits(self)

    def _check_shards(self) -> None:
        try:
            shards = [str(parse_address(address)) for address in self.shards]
        except UsageError:
            raise invalid(
                f"shard_addresses is {self.shard_addresses!r}; expected host:port for each shard, "
                "separated by commas"
            ) from None
        if len(shards) == 1 or len(shards) > MAX_SHARDS:
            raise invalid(
                f"shard_addresses names {len(shards)}; give 2 to {MAX_SHARDS}, or none for a "
                "synchronizer that holds the model itself"
            )
        for index, address in enumerate(shards):
            if address in (*shards[:index], self.address, *self.peer_addresses):
                raise conflict(
                    f"shard_addresses names {address}, which is another shard or a synchronizer; "
                    "give each shard an address of its own"
                )

    def _check_security(self) -> None:
        has_tokens = self.known_tokens is not None
        if has_tokens and self.tls_cert is None:
            raise conflict(
                "known_tokens is given without tls_cert: tokens are accepted only over TLS"
            )
        if has_tokens and (self.peers or self.shards) and self.token_file is None:
            raise conflict(
                "known_tokens and peers or shards are given without token_file: each synchronizer "
                "needs a token to connect to them"
            )
        if has_tokens and self.authority is not None:
            raise conflict(
                "known_tokens and authority are both given, but a port takes either tokens or "
                "certificates; leave one of them out"
            )
        has_tls = self.tls_cert or self.authority or self.needs_authority
        if self.denied_file is not None and not has_tls:
            raise conflict(
                "denied_file is given without tls_cert: plaintext connections carry no peer name, "
                "so no peer would be refused"
            )
        if (self.redis_cert is None) != (self.redis_key is None):
            raise conflict("redis_cert and redis_key go together: give both")
