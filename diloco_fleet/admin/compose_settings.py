"""Refuses the variables of a Compose fleet's settings file that would have no effect."""

import difflib
from collections.abc import Mapping
from typing import Final

from decoupled_diloco.config.loading import ENV_PREFIX, check_environ, given_variables
from decoupled_diloco.errors import Reason, UsageError, conflict

FIXED: Final = frozenset(
    """
    address advertise denied_file drained_exit_code health_address http_address http_insecure
    insecure journal key_file known_tokens learner_id learner_id_file learner_id_pool
    metrics_address once peers redis redis_ca redis_cert redis_key redis_password_file
    redis_sentinel_password_file run_dir shard_addresses site store tls_ca tls_cert tls_key tls_pool
    token_file trainer_json
    """.split()  # noqa: SIM905 - a list would take a line for each
)
"""Settings that the Compose files decide for each service."""

ELSEWHERE: Final = {
    "evaluate_command": "EVALUATE_COMMAND",
    "evaluate_every": "EVALUATE_EVERY",
    "every": "EVALUATE_EVERY",
    "integration": "LEARNER_INTEGRATION",
    "merge_threads": "MERGE_THREADS",
    "pace": "PACE",
    "port": "SYNCHRONIZER_PORT",
    "shards": "the overlay shards.yaml",
    "sites": "COMPOSE_PROFILES",
    "threads": "MERGE_THREADS or OMP_NUM_THREADS",
} | dict.fromkeys(
    """
    directory finish_s gpus_per_learner max_restarts restart restart_wait_s slow_learner standby
    """.split(),  # noqa: SIM905
    "a Compose file of your own",
)
"""Settings that mean nothing in Compose, and what takes their place."""

OWN: Final = frozenset(
    """
    CERTIFICATE_DAYS DATA_DIR EVALUATE_COMMAND EVALUATE_EVERY GRAFANA_PORT HUB_NETWORK IMAGE_TAG
    LEARNER_B_CPUS LEARNER_COMMAND LEARNER_IMAGE LEARNER_INTEGRATION LEARNER_MAX_STEP_S LINK_LATENCY
    LINK_RATE MAX_LEARNERS MERGE_THREADS PACE PROMETHEUS_PORT STANDBY_PORT STANDBY_STATUS_PORT
    STATUS_PORT STORE_SIZE SYNCHRONIZER_PORT TORCH_INDEX
    """.split()  # noqa: SIM905
)
"""The variables of the Compose files themselves."""

_TYPO: Final = 0.92
"""Similarity from which a name is taken for a typo. Other names may be meant for the script."""


def check_compose_variables(environ: Mapping[str, str]) -> None:
    """Checks the environment of the service `prepare`, which holds the whole settings file.

    Raises:
        UsageError: CONFIG_UNKNOWN_KEY for a typo, CONFIG_CONFLICT for a setting without effect.
    """
    check_environ(environ, ())
    for variable in given_variables(environ):
        name = variable.removeprefix(ENV_PREFIX).lower()
        if name in FIXED or name in ELSEWHERE:
            other = ELSEWHERE.get(name, "a Compose file of your own, for one service")
            raise conflict(
                f"{variable} does not apply to a whole Compose fleet; remove it, and use {other}"
            )
    for variable in environ.keys() - OWN:
        for near in difflib.get_close_matches(variable, OWN, n=1, cutoff=_TYPO):
            raise UsageError(
                Reason.CONFIG_UNKNOWN_KEY, f"unknown variable {variable}; did you mean {near}?"
            )
