"""Runs a Ray Train job as one island of a run.

Ray starts the training function on a side thread of processes that it owns. They inherit neither
the driver's variables nor its signals, and Ray restarts them after any error. `SiteTrainer` makes
the driver behave like any other learner's process.

An *island*, or *site*, is the job's workers, which the run sees as one learner. The driver and the
workers share a queue of *endings*: exceptions after which the job must not restart. Once it holds
one, running workers stop after their step, restarted workers return at once, and the driver raises
it.

A *termination* is requested by SIGTERM or by `_watch_for_stop`, and ends the loop after its step.
"""

import contextlib
import copy
import functools
import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import ray
from ray.exceptions import RayActorError
from ray.train import Result, RunConfig, TrainingFailedError
from ray.train.torch import TorchTrainer
from ray.util.queue import Queue
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from decoupled_diloco.config.fields import settings_of
from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import EXIT_STORAGE, EXIT_TERMINATED, EXIT_TOLD_TO_LEAVE, DilocoError
from decoupled_diloco.threads import Thread
from learner_client.config.environment import ScriptSettings, read_environment
from learner_client.private_names import has_names, private_name
from learner_client.services import termination

_LOG: Final = logging.getLogger("learner_client")

_POLL_S: Final = 1.0
_CHECKPOINTS: Final = f"{ENV_PREFIX}CHECKPOINTS"
_FORK_SUPPORT: Final = "GRPC_ENABLE_FORK_SUPPORT"


class SiteTrainer(TorchTrainer):
    """A ``TorchTrainer``, with the same arguments, whose training function enters an ``Island``.

    The workers get the driver's ``DILOCO_*`` settings. Their checkpoints go to ``diloco/`` under
    the ``storage_path`` and ``name`` of the ``RunConfig``, unless those settings name a location.

    SIGTERM to the driver and the preemption of a worker's node both end the loop after its step,
    with a last checkpoint. After a preemption, Ray starts new workers and counts no failure.
    """

    train_loop_per_worker: Callable[..., object]

    def __init__(
        self,
        train_loop_per_worker: Callable[..., object],
        *,
        run_config: RunConfig | None = None,
        **arguments: Any,  # noqa: ANN401 - those of TorchTrainer
    ) -> None:
        config = copy.copy(run_config) if run_config else RunConfig()
        variables = _worker_variables(config)
        config.worker_runtime_env = {**config.worker_runtime_env, "env_vars": variables}
        self._stop_timeout_s = read_environment(variables).stop_timeout_s
        if datasets := arguments.get("datasets"):
            _LOG.warning(
                "Ray gives every site all rows of the datasets %s, and begins them again after a "
                "restart; read training data through ShardedDataset instead",
                list(datasets),
            )
        super().__init__(train_loop_per_worker, run_config=config, **arguments)

    def fit(self) -> Result:
        """Runs the training function to its end, with the restarts of the ``FailureConfig``.

        Raises:
            DilocoError: a worker met one that a restart cannot cure, such as a wrong setting.
            SystemExit: the driver got SIGTERM, or a worker exited with the code for a drain.
            TrainingFailedError: the ``FailureConfig`` allows no further restart.
        """
        train = self.train_loop_per_worker
        with _open_endings() as endings, _forward_sigterm(endings, self._stop_timeout_s):
            self.train_loop_per_worker = _supervise(train, endings)
            try:
                result = super().fit()
            except TrainingFailedError:
                if endings.empty():
                    raise
            finally:
                self.train_loop_per_worker = train
            if not endings.empty():
                raise endings.get()
        return result


# -- the driver --------------------------------------------------------------------------------


def _worker_variables(config: RunConfig) -> dict[str, str]:
    """Returns the workers' variables. Paths are absolute, because Ray changes their directory."""
    settings = read_environment(os.environ)
    # Ray may import grpc before this library can turn off its fork handlers.
    variables = {_FORK_SUPPORT: os.environ.get(_FORK_SUPPORT, "0")}
    for field in settings_of(ScriptSettings):
        name = ENV_PREFIX + field.name.upper()
        value = getattr(settings, field.name)
        if name in os.environ:
            variables[name] = str(value.absolute()) if isinstance(value, Path) else os.environ[name]
    variables |= config.worker_runtime_env.get("env_vars", {})
    if _CHECKPOINTS in variables:
        return variables
    if config.storage_filesystem is not None or "?" in config.storage_path:
        _LOG.warning(
            "checkpoints cannot use a storage_filesystem or the options of a storage_path, so they "
            "are off unless the island names a place; set %s",
            _CHECKPOINTS,
        )
        return variables
    return variables | {_CHECKPOINTS: f"{config.storage_path.rstrip('/')}/{config.name}/diloco"}


@contextlib.contextmanager
def _open_endings() -> Iterator[Queue]:
    """Yields a queue for the exceptions that end the site. Workers stop once it holds one."""
    if not ray.is_initialized():
        ray.init()
    # On any other node, a preemption could take the queue with it.
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    endings = Queue(actor_options={"num_cpus": 0, "scheduling_strategy": here})
    try:
        yield endings
    finally:
        endings.shutdown(force=True)
        if termination.is_requested():
            # The process will end by its signal, and so without Ray's hook that stops a local Ray.
            ray.shutdown()


@contextlib.contextmanager
def _forward_sigterm(endings: Queue, timeout_s: float) -> Iterator[None]:
    """Replaces Ray's handler, which would kill the workers at once. A script's own one stays."""
    handler = signal.getsignal(signal.SIGTERM)
    is_main = threading.current_thread() is threading.main_thread()
    replaces = is_main and getattr(handler, "__module__", "").startswith("ray.")
    if replaces:
        # `Termination` would take Ray's handler for the script's own.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    stopping = termination.Termination(drain=lambda: endings.put(SystemExit(EXIT_TERMINATED)))
    stopping.timeout_s = timeout_s
    try:
        with stopping.handling():
            yield
    finally:
        if replaces and not termination.is_requested():
            signal.signal(signal.SIGTERM, handler)


# -- a worker ----------------------------------------------------------------------------------


def _supervise(train: Callable[..., object], endings: Queue) -> Callable[..., object]:
    @functools.wraps(train)  # Ray reads from the signature whether to pass a configuration.
    def run(*arguments: object) -> object:
        return _run_worker(functools.partial(train, *arguments), endings)

    return run


def _run_worker(train: Callable[[], object], endings: Queue) -> object:
    """Runs the training function, and turns its end into an ending, a failure or a preemption."""
    if not endings.empty():  # Ray has restarted this worker after an ending. A return stops that.
        return None
    result = None
    try:
        with termination.hosted(), _watch_for_stop(endings):
            result = train()
    except DilocoError as error:
        if error.is_permanent and error.exit_code != EXIT_STORAGE:  # A node's disk may recover.
            endings.put(error)
        raise
    except SystemExit as stop:
        if not termination.is_requested():
            if stop.code != EXIT_TOLD_TO_LEAVE:
                raise
            endings.put(stop)
    if termination.is_requested() and endings.empty():
        # Ray would take a return for the end of the training, and any other error for a failure.
        # It also counts a failure if the worker is still there when SIGTERM ends its node.
        raise RayActorError(error_msg="this worker has stopped for a preemption", preempted=True)
    return result


@contextlib.contextmanager
def _watch_for_stop(endings: Queue) -> Iterator[None]:
    """Stops the learner as SIGTERM would, once the site ends or a node is preempted."""
    is_preempted = _make_preemption_check()
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(_POLL_S):
            if (is_preempted() or not endings.empty()) and termination.is_training():
                termination.request()
                return

    Thread(target=watch, name="diloco-ray-stop", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _make_preemption_check() -> Callable[[], bool]:
    """Returns a function that tells whether Ray has announced a preemption.

    It reads private state, because the public ``get_preemption_info`` is a barrier, which would mix
    with that of ``report``.
    """
    without = "a preempted site writes no last checkpoint"
    path = "ray.train.v2._internal.execution.context:get_train_context"
    get_context = private_name(path, without=without)
    names = ["preemption_context.preemption_info"]
    if get_context is None or not has_names(get_context(), names, "ray", without=without):
        return lambda: False
    return lambda: get_context().preemption_context.preemption_info is not None
