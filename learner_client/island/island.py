"""``Island``: a whole torchrun job that acts as one learner.

Only rank 0 has a `Session`, which talks to the synchronizer. In every collective method, the ranks
meet, rank 0 calls its session, and the others follow its orders meanwhile. Rank 0 then broadcasts
the learner's state. All ranks read only that broadcast, so they see the run end at the same step.

The base class's ``_root`` is rank 0's session. The `rpc` package explains the methods of ``ranks``.
"""

import contextlib
import itertools
import logging
import os
import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple

import msgspec
from torch import Tensor
from torch import distributed as dist
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import DilocoError, Reason, conflict
from decoupled_diloco.rpc.settings_proto import settings_from_proto, settings_to_proto
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.nodes import NODES_LABEL
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.checkpoint.stateful import Stateful
from learner_client.config.automatic import describe
from learner_client.config.environment import (
    FROM_ROOT,
    HELLO,
    LAUNCHER_VARIABLE,
    LINKED_KEY,
    MAX_NODES_VARIABLE,
    TO_ROOT,
    choose_mode,
)
from learner_client.data.record import EncodedPosition
from learner_client.island.connections import search_of
from learner_client.island.data import IslandData
from learner_client.island.data_parallel import combine_steps, find_batch_groups
from learner_client.island.parameters import IslandParameters
from learner_client.island.registry import IslandRegistry
from learner_client.island.replicas import ReplicaCheck
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.model.deepspeed import describe_engine
from learner_client.model.inner_state import InnerState, OptimizerState
from learner_client.model.parts import Model, own_names, parts_of
from learner_client.model.placed import blocks_in, placed
from learner_client.model.placement import PlacementProvider
from learner_client.model.weight_copies import WeightCopiesAdapter
from learner_client.monitoring.metrics import LearnerCollector
from learner_client.monitoring.progress import log_line
from learner_client.monitoring.status import LearnerStatus
from learner_client.options import LearnerOptions
from learner_client.participant import Participant, Step
from learner_client.services import termination
from learner_client.services.hooks import StepHooks
from learner_client.services.schedule import GlobalSchedule
from learner_client.services.script import ScriptWarning
from learner_client.session import CLOSE_S, Session
from learner_client.state.grants import View

_LOG = logging.getLogger(__name__)


class _RankStep(NamedTuple):
    """One rank's message to rank 0 after an inner step. It travels as a JSON list.

    Attributes:
        step: its tokens, loss and samples.
        is_terminated: whether it has received SIGTERM.
        loader_starts: how its loaders began their epochs; None if unchanged, because it is large.
        loader_places: how far they have been read.
        warnings: about the script, for rank 0 to report.
        replicas: the result of `ReplicaCheck.after_step`.
        has_batches: whether it has called ``batches``.
    """

    step: Step
    is_terminated: bool
    loader_starts: str | None
    loader_places: str
    warnings: Sequence[ScriptWarning]
    replicas: object
    has_batches: bool


class Island(Participant):
    """Connects all ranks of a distributed job to a run as one learner. Use it like ``Learner``.

    ::

        with Island(model, address="127.0.0.1:50051", learner_id="island-0") as island:
            while not (island.finished or island.draining):
                ...  # your own step, in any parallelism
                island.step(num_tokens=batch.numel(), loss=loss)  # this rank's

    Every rank must create it, enter it and make the same calls in the same order. All ranks get the
    same results and errors. If a rank dies, the others raise ``UNAVAILABLE``. ``async with`` is not
    supported.

    ``step`` waits for the other ranks, but never for the synchronizer. ``batches``, ``state_dict``,
    ``record_loss`` and the properties are not collectives. Properties return the state as of the
    last call, which is the same on all ranks. Otherwise ranks could see the run end at
    different steps and hang.

    Args:
        model: this rank's model under DDP, FSDP2, tensor or expert parallelism, or its pipeline
            stage, or a list of its stages. Parameters have the names of the whole model. A
            DeepSpeed engine provides its own ``placement`` and ``inner_state``.
        optimizer: as for ``Learner``.
        learner_id: stable id of the whole island. Defaults to ``DILOCO_LEARNER_ID``.
        tokens_per_step: as for ``Learner``, counting only the tokens of this rank's batch.
        data_parallel: this rank's data-parallel rank, and the number of such ranks. Ranks with the
            same value share a batch. The default follows from the model's wrappers and meshes.
        tied_weights: groups of names that mean one parameter on different pipeline stages, the
            same on all ranks. The first name of a group is the first in the whole model.
        placement: describes the parameters that are neither DTensors nor replicas, such as the
            shards of hand-made tensor parallelism. It is called with each parameter's name and the
            parameter, and returns a `Placement` or None.
        scheduler: as for ``Learner``. It is stepped on every rank.
        scheduler_steps: as for ``Learner``.
        embedding_names: as for ``Learner``, with the names of the whole model.
        frozen_weights: as for ``Learner``.
        weight_copies: as for ``Learner``, for this rank.
        check_updates: as for ``Learner``. False also stops comparing the ranks' replicas.
        inner_state: as for ``Learner``, for this rank.
        stateful: as for ``Learner``, for this rank.
        labels: as for ``Learner``. The number of ranks is added.
        rank_timeout_s: seconds to wait for another rank.
        **options: other ``Learner`` arguments, except ``training_state``. All ranks connect with
            ``security``, ``connections`` and ``connect``, and need the same ``automatic``. Only
            rank 0 uses the others, so callbacks run only there.

    Attributes:
        rank: this process's rank. Only rank 0 joins and reports.
        world_size: number of ranks.
        data_parallel: this rank's data-parallel rank, and the number of such ranks.
        data: this rank's leased samples.

    Raises:
        UsageError: the model or the arguments are invalid, or there is no process group.
    """

    _registry: IslandRegistry | None = None
    _replicas: ReplicaCheck | None = None
    _shared_view: View | None = None
    _status: LearnerStatus
    _sent_settings: RunSettings | None = None
    _sent_starts = ""
    _saves_at_stop = False

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        *,
        learner_id: str | None = None,
        tokens_per_step: int | Callable[[], int | Tensor] | None = None,
        data_parallel: tuple[int, int] | None = None,
        tied_weights: Iterable[Sequence[str]] = (),
        placement: PlacementProvider | None = None,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        scheduler_steps: int | None = None,
        embedding_names: Collection[str] | None = None,
        frozen_weights: Literal["auto", "shared", "fixed", "local"] | None = None,
        weight_copies: WeightCopiesAdapter | None = None,
        check_updates: bool | Literal["strict"] | None = None,
        inner_state: InnerState | None = None,
        stateful: Mapping[str, Stateful] | None = None,
        labels: Mapping[str, str] | None = None,
        rank_timeout_s: float = 1800.0,
        **options: Any,  # noqa: ANN401 - see LearnerOptions
    ) -> None:
        if options.pop("training_state", None):
            raise conflict(
                "training_state describes a single process; leave it out, and pass the island its "
                "optimizer, and further objects as stateful"
            )
        self._ranks = ranks = Ranks(rank_timeout_s)
        self.rank = ranks.rank
        self.world_size = ranks.world_size
        link_launchers(ranks)
        labels = {**announce_size(ranks), **(labels or {})}
        options |= {"learner_id": learner_id, "frozen_weights": frozen_weights}
        # Only rank 0 needs the address, so a rank without one cannot decide to train alone.
        if "fleet" in ranks.share(choose_mode(options)) and options.get("mode") is None:
            options["mode"] = "fleet"
        resolved = ranks.on_each(
            lambda: LearnerOptions(
                stateful=stateful, labels=labels, check_updates=check_updates, **options
            )
        )
        _check_same_behaviors(ranks, resolved)
        placement = placement or getattr(inner_state, "placement", None)
        # Unless the script describes its weights itself, a DeepSpeed engine may do so.
        if not (placement or weight_copies or getattr(inner_state, "weight_copies", None)):
            placement, inner_state = ranks.on_each(
                lambda: describe_engine(model, inner_state, is_hooked=optimizer is not None)
            )
        module = ranks.on_each(lambda: placed(model, placement))
        if placement is not None and isinstance(inner_state, OptimizerState):
            inner_state.use_model(module)
        declared_groups = data_parallel and find_batch_groups(ranks, parts=(), given=data_parallel)
        hooks = StepHooks(module, optimizer, tokens_per_step, inner_state, weight_copies)
        super().__init__(
            resolved,
            hooks,
            GlobalSchedule(scheduler, scheduler_steps),
            model=parts_of(model)[0],
            rank=ranks.rank,
        )
        self._own_module = module
        self._versions: dict[int, Version] = {}
        self._positions_by_rank = [EncodedPosition()] * ranks.world_size
        with contextlib.ExitStack() as on_failure:
            self._calls = on_failure.enter_context(contextlib.closing(Calls(ranks)))
            self._parameters = IslandParameters(
                ranks,
                self._calls,
                module,
                embedding_names=own_names(module, embedding_names),
                tied_weights=tied_weights,
                batch_groups=declared_groups,
                search=search_of(resolved),
                frozen_weights=resolved.frozen_weights,
                check_updates=check_updates,
                optimizers=hooks.optimizers,
                weight_copies=hooks.weight_copies,
            )
            self._batch_groups = groups = declared_groups or find_batch_groups(
                ranks, parts_of(model), given=None, blocks=blocks_in(module)
            )
            self.data = IslandData(ranks, groups, lambda: self._root.data, self._share_state)
            self.data_parallel = self._data_parallel = self.data.group
            self._passes = self._create_passes(self.data)
            if (state := hooks.inner_state) is not None:
                own = module, state, stateful, self._position, hooks.weight_copies
                self._registry = IslandRegistry(ranks, self._calls, self._parameters, *own)
            self._attach_to(self._parameters.own, self._parameters.own, self._registry)
            if "equal_replicas" in resolved.behaviors and not resolved.is_local:
                # It notes which replicas begin with different weights, which the join overwrites.
                self._replicas = ReplicaCheck(self._parameters, parts_of(model), self._script.warn)
            self._calls.serve()
            self._has_checkpoints = ranks.on_root(
                lambda: self._open_session(self._parameters, self._registry)
            )
            on_failure.pop_all()  # Nothing has failed, so the channel stays open.

    @property
    def metrics(self) -> LearnerCollector | None:
        """The Prometheus collector on rank 0, and None on other ranks."""
        return None if self._session is None else self._session.metrics

    @property
    def status(self) -> LearnerStatus:
        """The island's state and counters as of the last call."""
        _ = self._view  # Raises before the join.
        return replace(self._status, versions=dict(self._versions))

    def close(self, reason: str = "done", timeout_s: float = CLOSE_S) -> None:
        """Leaves like ``Learner.close``. All ranks must call it."""
        try:
            self._meet_at_end(reason)
        except BaseException:
            self._leave("failed at its last sync", timeout_s)
            raise
        self._parameters.settle()
        self._stop_comparing()
        # The last checkpoint needs all ranks, so they follow rank 0's orders while it closes.
        if self._saves_at_stop:
            try:
                self._ranks.meet("close")
                with self.paused():
                    self._ranks.on_root(lambda: self._root.close(reason, timeout_s), may_wait=True)
            except (DilocoError, ValueError) as error:  # ValueError: the groups are destroyed.
                _LOG.warning("rank %d: no last checkpoint was written: %s", self.rank, error)
        self._calls.wait_for_root()  # Rank 0 may need this rank to finish an upload.
        self._leave(reason, timeout_s)
        if termination.is_requested():
            # After SIGTERM the ranks exit together, or a launcher might kill the slower ones.
            termination.end_together(self._meet_at_exit)

    def _meet_at_exit(self) -> None:
        with contextlib.suppress(DilocoError):  # A rank has ended already.
            self._ranks.meet("exit")

    def _leave(self, reason: str, timeout_s: float = CLOSE_S) -> None:
        self._saves_at_stop = False
        self._stop_comparing()
        try:
            super()._leave(reason, timeout_s)
        finally:
            self._calls.close()
            if self._registry is not None:
                self._registry.close()

    def _join(self) -> None:
        try:
            super()._join()
        except BaseException:
            self._leave("gave up joining")
            raise
        self._saves_at_stop = self._has_checkpoints

    def _note_failure(self) -> None:
        self.data.note_failure()

    def _adopt_if_complete(self) -> None:
        # The script may have destroyed its process groups inside the block.
        if self.finished and dist.is_initialized():
            self._adopt_final()

    @property
    def _view(self) -> View:
        if self._shared_view is None:
            raise conflict("the island has not joined; enter it first")
        return self._shared_view

    def _call[T](self, name: str, work: Callable[[Session], T]) -> T:
        """Runs ``work`` on rank 0's session, and returns its result on all ranks. A collective."""
        self._ranks.meet(name)
        self._parameters.settle()
        result, state = self._ranks.on_root(
            lambda: (work(self._root), self._encode_state()), may_wait=True
        )
        self._adopt_state(state)
        self._after_call()
        return result

    def _send_step(self, step: Step) -> bool:
        """Has rank 0 count all ranks' steps as one. Returns whether SIGTERM stops the island."""
        self._parameters.settle()
        encoded = self._position.encoded
        starts = None if encoded.starts == self._sent_starts else encoded.starts
        self._sent_starts = encoded.starts
        own_step = _RankStep(
            step=step,
            is_terminated=termination.is_requested(),
            loader_starts=starts,
            loader_places=encoded.places,
            warnings=self._script.take_unsent(),
            replicas=None if self._replicas is None else self._replicas.after_step(),
            has_batches=self._has_batches,
        )
        # ``reduce`` gathers the steps on rank 0, and broadcasts the result of `_step_on_root`.
        is_terminated = self._adopt_state(self._ranks.reduce("step", own_step, self._step_on_root))
        self._after_call()
        return is_terminated

    def _after_call(self) -> None:
        """Samples the weights with which the next step begins, as the call may write updates."""
        if self._replicas is not None and self._shared_view is not None:
            self._replicas.look_ahead()

    def _stop_comparing(self) -> None:
        if self._replicas is not None:
            self._replicas.close()
            self._replicas = None

    def _step_on_root(self, received: Sequence[_RankStep]) -> dict[str, Any] | None:
        """Passes all ranks' steps to the session as one, and returns the state to broadcast."""
        rows = [_RankStep(*row) for row in received]  # JSON has turned them into lists.
        if self._replicas is not None:
            if message := self._replicas.judge([row.replicas for row in rows]):
                self._script.warn(Reason.STATE_NOT_MERGED, message)
            if self._replicas.is_undecided:  # The next step may refuse the model.
                self._root.exchange.withhold_step()
        self._have_all_ranks_batches = all(row.has_batches for row in rows)
        for rank, row in enumerate(rows):
            starts = row.loader_starts or self._positions_by_rank[rank].starts
            self._positions_by_rank[rank] = EncodedPosition(starts, row.loader_places)
        # SIGTERM reaches the ranks at different times, or only some, but all stop at one step.
        if any(row.is_terminated for row in rows):
            termination.request()
        self._script.relay(itertools.chain.from_iterable(row.warnings for row in rows))
        self._step_session(
            combine_steps([row.step for row in rows], self._batch_groups), self._positions_by_rank
        )
        if termination.is_requested():
            self._root.drain()
        return self._encode_state()

    def _share_state(self) -> None:
        """Brings the properties up to date on all ranks. A collective."""
        self._adopt_state(self._ranks.on_root(self._encode_state))

    def _encode_state(self) -> dict[str, Any] | None:
        """Returns the JSON state that rank 0 broadcasts after every call; None before the join.

        Versions and settings are included only if they have changed.
        """
        if self._root.exchange.last_grant is None:
            return None
        view = self._root.view
        status = self._root.status
        changed = {k: x for k, x in status.versions.items() if x != self._versions.get(k)}
        settings = None
        if view.settings is not self._sent_settings:  # A restarted leader may have others.
            self._sent_settings = view.settings
            settings = settings_to_proto(view.settings).SerializeToString().hex()
        return {
            "view": view._asdict() | {"settings": settings},
            "status": msgspec.to_builtins(replace(status, versions=changed), str_keys=True),
            "have_all_ranks_batches": self._have_all_ranks_batches,
            "is_terminated": (view.draining or view.finished) and termination.is_requested(),
        }

    def _adopt_state(self, state: Mapping[str, Any] | None) -> bool:
        """Stores the result of `_encode_state`, and returns whether the job got SIGTERM."""
        if state is None:
            return False
        view = state["view"]
        self._status = msgspec.convert(state["status"], LearnerStatus, str_keys=True)
        self._versions |= self._status.versions
        self._have_all_ranks_batches = state["have_all_ranks_batches"]
        if view["settings"] is None:  # Unchanged since the last broadcast.
            settings = self._view.settings
        else:
            message = types_pb2.RunSettings.FromString(bytes.fromhex(view["settings"]))
            settings = settings_from_proto(message)
        incarnation = Incarnation(*view["incarnation"])
        progress = RunProgress(*view["progress"])
        self._shared_view = View(
            **view | {"settings": settings, "progress": progress, "incarnation": incarnation}
        )
        if self._registry is not None:
            # A restore can end only after the join, and must end before the scheduler is stepped.
            self._registry.finish_restore()
        if state["is_terminated"]:
            termination.request()
        return bool(state["is_terminated"])


def _check_same_behaviors(ranks: Ranks, options: LearnerOptions) -> None:
    """Raises unless all ranks agree on ``automatic``, whose collectives would otherwise hang."""
    values = ranks.share(describe(options.behaviors))
    if (other := next((i for i, x in enumerate(values) if x != values[0]), None)) is not None:
        raise conflict(
            f"automatic is {values[0]} on rank 0 and {values[other]} on rank {other}; give all "
            "ranks the same arguments and DILOCO_* variables"
        )


# Connects the launchers of an island's machines with each other, so that they end as one.
#
# A *launcher* is the process of this library that starts one machine's ranks and judges how they
# end. The ranks make the connections, and hand them over through a Unix socket. The launchers
# therefore need no address or port, and only those whose ranks really form an island depend on each
# other.


def link_launchers(ranks: Ranks) -> None:
    """Connects the launcher of rank 0 with every other one, if there are any. A collective."""
    name, _, token = os.environ.get(LAUNCHER_VARIABLE, "").partition(":")
    # A torchrun that restarts its ranks is meant to survive the loss of another machine.
    restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    launcher = _connect(name, token) if name and not restarts else None
    # An all-gather. An empty name means that a rank has no launcher to link.
    launcher_names = ranks.share(name if launcher else "")
    # Under each other launcher, the lowest rank hands over its own connection to rank 0.
    first_ranks = [
        launcher_names.index(x) for x in set(launcher_names) - {"", launcher_names[ROOT_RANK]}
    ]
    if launcher_names[ROOT_RANK] and first_ranks:
        star = ranks.new_star()  # A TCP connection between rank 0 and each other rank.
        if launcher and ranks.is_root:
            # Marks the island as one that ends as a whole, and admits no replacement machine.
            ranks.group.get_group_store().set(LINKED_KEY, "")
            for rank in first_ranks:
                socket.send_fds(launcher, [token.encode() + FROM_ROOT], [star.descriptor(rank)])
        elif launcher and ranks.rank in first_ranks:
            socket.send_fds(launcher, [token.encode() + TO_ROOT], [star.descriptor(ROOT_RANK)])
    if launcher:
        launcher.detach()  # It stays open, so the launcher sees this process end.


def announce_size(ranks: Ranks) -> dict[str, str]:
    """Returns the labels that state the island's size, and logs it if it may change."""
    labels = {"ranks": str(ranks.world_size)}
    max_nodes = os.environ.get(MAX_NODES_VARIABLE)
    num_nodes = os.environ.get("GROUP_WORLD_SIZE")
    if max_nodes and num_nodes:
        labels[NODES_LABEL] = f"{num_nodes}/{max_nodes}"
        if ranks.is_root:
            log_line(f"diloco: the island trains on {num_nodes} of {max_nodes} nodes")
    return labels


def _connect(name: str, token: str) -> socket.socket | None:
    """Returns a connection to the launcher, or None if this rank cannot reach it."""
    launcher = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(OSError):
        # The leading zero byte selects Linux's abstract namespace, which needs no file.
        launcher.connect(f"\0{name}")
        launcher.send(token.encode() + HELLO, socket.MSG_NOSIGNAL)
        return launcher
    launcher.close()
    return None
