"""Real Redis servers on loopback in the layouts of a deployment: replicas, Sentinel and Cluster."""

import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.polling import wait_for
from tests.support.synchronizer.redis_server import (
    RedisServer,
    find_redis_server,
    free_port,
    running_command,
    running_redis,
)

SERVICE = "diloco"
NUM_SLOTS = 16384


class RedisLayout(contextlib.ExitStack):
    """Starts servers, each in a directory of its own, and ends them on exit."""

    def __init__(self, root: Path) -> None:
        super().__init__()
        self._root = root
        self._numbers = itertools.count()

    def server(self, *options: str, **arguments) -> RedisServer:
        options = ("--repl-diskless-sync-delay", "0", *options)
        return self.enter_context(running_redis(self._directory(), options=options, **arguments))

    def replicated(self, num_replicas: int) -> list[RedisServer]:
        """Returns a primary, then its replicas."""
        primary = self.server()
        follow = ("--replicaof", "127.0.0.1", str(primary.port))
        replicas = [self.server(*follow) for _ in range(num_replicas)]
        wait_for_replicas(primary, num_replicas)
        return [primary, *replicas]

    def sentinel(self, primary_port: int, *lines: str, down_after_ms: int = 30_000) -> RedisServer:
        directory, port = self._directory(), free_port()
        config = [
            f"port {port}",
            "bind 127.0.0.1",
            f"dir {directory}",
            f"sentinel monitor {SERVICE} 127.0.0.1 {primary_port} 2",
            f"sentinel down-after-milliseconds {SERVICE} {down_after_ms}",
            f"sentinel failover-timeout {SERVICE} 3000",
            *lines,
        ]
        path = directory / "sentinel.conf"
        path.write_text("\n".join(config) + "\n")
        command = [find_redis_server(), str(path), "--sentinel"]
        return self.enter_context(running_command(command, directory, port))

    def three_nodes(self, down_after_ms: int) -> tuple[list[RedisServer], list[RedisServer]]:
        """Returns three servers, the primary first, and three Sentinels that can fail over."""
        servers = self.replicated(2)
        sentinels = [self.sentinel(servers[0].port, down_after_ms=down_after_ms) for _ in servers]

        def knows_all(sentinel: RedisServer) -> bool:
            lists = (sentinel.execute("SENTINEL", x, SERVICE) for x in ("REPLICAS", "SENTINELS"))
            return all(len(listed) == 2 for listed in lists)

        wait_for(lambda: all(map(knows_all, sentinels)), "the Sentinels to meet")
        return servers, sentinels

    def cluster(self) -> list[RedisServer]:
        """Returns a primary with all slots, its replica, and a primary without slots."""
        buses = [str(free_port()) for _ in range(3)]
        nodes = [self.server("--cluster-enabled", "yes", "--cluster-port", bus) for bus in buses]
        nodes[0].execute("CLUSTER", "ADDSLOTS", *range(NUM_SLOTS))
        for node, (other, bus) in itertools.permutations(zip(nodes, buses, strict=True), 2):
            node[0].execute("CLUSTER", "MEET", "127.0.0.1", other.port, bus)
        wait_for(lambda: all(map(is_cluster_ready, nodes)), "the cluster to form")
        nodes[1].execute("CLUSTER", "REPLICATE", nodes[0].execute("CLUSTER", "MYID"))
        wait_for_replicas(nodes[0], 1)
        return nodes

    def _directory(self) -> Path:
        directory = self._root / f"redis-{next(self._numbers)}"
        directory.mkdir()
        return directory


@contextlib.contextmanager
def frozen(*servers: RedisServer) -> Iterator[None]:
    for server in servers:
        server.freeze()
    try:
        yield
    finally:
        for server in servers:
            server.thaw()


def is_cluster_ready(node: RedisServer) -> bool:
    return b"cluster_state:ok" in node.execute("CLUSTER", "INFO")


def wait_for_replicas(primary: RedisServer, number: int) -> None:
    """Waits until the primary streams its writes, which begins with a replica's first ack."""

    def is_streaming() -> bool:
        primary.execute("PUBLISH", "probe", "")
        _, _, replicas = primary.execute("ROLE")
        return sum(int(offset) > 0 for *_, offset in replicas) == number

    wait_for(is_streaming, "the replicas")


def sentinel_url(sentinels: list[RedisServer], login: str = "") -> str:
    return f"redis+sentinel://{login}{','.join(x.address for x in sentinels)}/{SERVICE}"
