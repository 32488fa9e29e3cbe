"""``Evaluator``: measures a run's shared model while it trains, with any script's own model."""

import contextlib
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, Self, SupportsFloat

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn

from decoupled_diloco.config.loading import ENV_PREFIX, load_settings
from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.layout import Role, TensorSpec
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.values.curves import check_names
from learner_client.config.environment import read_environment
from learner_client.config.settings import EvaluatorSettings
from learner_client.core.leadership import Move
from learner_client.island.rpc.frames import reaching_ranks
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.module_buffers import persistent_buffers
from learner_client.published.following import Follower
from learner_client.published.loading import Targets
from learner_client.published.model import PublishedModel
from learner_client.sync.observer import Published

_LOG = logging.getLogger(__name__)

_RANK_TIMEOUT_S: Final = 86400.0
"""A rank may wait for a whole evaluation of another. One that dies is noticed at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishedCopy:
    """A consistent copy of the shared model, which an `Evaluator` has loaded.

    Attributes:
        global_step: the last round in it.
        num_tokens: the tokens that the fleet had trained by then.
        is_final: whether the run is complete, so that an export holds the same model. A run
            without a length is complete once the scripts of ``diloco run`` have all ended.
        term: the term of the leader that published it.
    """

    global_step: int
    num_tokens: int
    is_final: bool
    term: int
    _send: Callable[[PublishedCopy, Mapping[str, float]], None] = field(repr=False, compare=False)

    def record(
        self, values: Mapping[str, SupportsFloat] | None = None, /, **named: SupportsFloat
    ) -> None:
        """Adds figures of this copy to the run's curves, and waits until the leader has them.

        Only the values of rank 0 count, so reduce them over the ranks first. The others need not
        call it. If a restore has abandoned the copy meanwhile, they are dropped with a warning.
        That also happens if the synchronizer stays away after SIGTERM or after the run's end.

        Args:
            values: numbers or tensors of one element, by name. A run takes 512 names of up to 64
                printable characters, and leaves out further ones with a warning.
            named: further values.

        Raises:
            UsageError: CONFIG_INVALID for a name or a value.
            DilocoError: PERMISSION_DENIED unless this is ``viewer/evaluator*`` or an operator.
        """
        given = {**(values or {}), **named}
        check_names(given)
        self._send(self, {name: _number(name, value) for name, value in given.items()})


class Evaluator:
    """Loads a run's published copies into a model, one after another, until the run is complete.

    ```python
    with Evaluator(model.eval()) as evaluator, torch.no_grad():
        for copy in evaluator:
            copy.record(loss=held_out_loss(model))
    ```

    It never delays a round. A background thread applies each update to a copy in host memory, and
    a slow loop skips to the newest. It waits through a failover or a restart, and always yields the
    final model. After SIGTERM it yields the newest copy, unless it just has, and ends.

    Each copy clears the caches of ``torch.autocast`` and ``parametrize.cached``. Refresh anything
    else that was computed from the old weights, such as a quantized model or a KV cache.

    If ``torch.distributed`` is initialized, every rank must enter it and iterate. Rank 0 connects
    to the run and hands each tensor to the others. Every rank needs all parameters, whole or as
    DTensors, as under DDP, FSDP2 and tensor parallelism.

    Args:
        model: built as the learners build theirs; see `load_published`.
        address: ``host:port`` of the synchronizers. ``DILOCO_ADDRESS`` by default.
        security: TLS and authentication settings. Defaults to the ``DILOCO_*`` variables.
        every: the fewest global steps between two copies. ``DILOCO_EVERY`` by default, or else 50.
        scratch: a folder that holds a large model's copy, of up to 8 bytes per parameter, in place
            of memory.
        stop: ends the loop like SIGTERM, for which no handler is then installed.
        on_move: called in the background on every switch to another synchronizer.
        check_frozen: how to treat frozen weights that the run does not hold, such as an adapter's
            base, if they differ from the learners'. True refuses them, False does not compare
            them, and the default warns.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT for an argument. In the loop, LAYOUT_MISMATCH
            if the model does not fit the run, or if ``check_frozen`` refuses it.
        DilocoError: in the loop, a permanent refusal, or UNAVAILABLE if a rank has died.
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        address: str | Sequence[str] = "",
        security: Security | None = None,
        every: int | None = None,
        scratch: str | os.PathLike[str] | None = None,
        stop: threading.Event | None = None,
        on_move: Callable[[Move], None] | None = None,
        check_frozen: bool | None = None,
    ) -> None:
        defaults = read_environment(os.environ)
        self._model = model
        self._address = address or defaults.address
        if not self._address:
            raise conflict(
                "the evaluator has no address; start the script with `diloco run "
                f"--evaluate-command`, set {ENV_PREFIX}ADDRESS, or pass address=..."
            )
        self._security = security or defaults.security()
        self._every = _every(every)
        self._scratch = None if scratch is None else Path(scratch)
        self._handles_signal = stop is None
        self._stop = stop or threading.Event()
        self._on_move = on_move
        self._check_frozen = check_frozen
        self._is_open = False
        self._opened = contextlib.ExitStack()
        self._ranks: Ranks | None = None
        self._follower: Follower | None = None
        self._next: PublishedCopy | None = None
        self._last: PublishedCopy | None = None
        self._last_versions: tuple[object, ...] = ()
        self._is_abandoned = False
        self._loading: PublishedModel | None = None
        self._buffers: dict[str, torch.Tensor] = {}
        self._targets: Targets | None = None

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            # The script may handle SIGTERM itself.
            is_free = self._handles_signal and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
            if is_free and threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGTERM, lambda *_: self._stop.set())
                stack.callback(signal.signal, signal.SIGTERM, signal.SIG_DFL)
            if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
                self._ranks = Ranks(_RANK_TIMEOUT_S)
            self._on_root(lambda: self._connect(stack))
            self._opened = stack.pop_all()
        self._is_open = True
        return self

    def __exit__(self, *_: object) -> None:
        self._is_open = False
        self._opened.close()

    def __iter__(self) -> Iterator[PublishedCopy]:
        """Waits for the next copy that is due, loads it into the model, and yields it."""
        while (copy := self.peek()) is not None:
            self._load()
            self._next = None
            self._last = copy
            self._is_abandoned = False
            yield copy

    def peek(self) -> PublishedCopy | None:
        """Waits for the copy that the loop yields next, without loading it; None at the end."""
        if not self._is_open:
            raise conflict(
                "the evaluator is not open; iterate inside `with Evaluator(model) as evaluator:`"
            )
        if self._next is None and (described := self._on_root(self._take)) is not None:
            _reshard(self._model)
            buffers = {} if self._loading is None else self._loading.buffers
            self._buffers = buffers if self._ranks is None else _shared(self._ranks, buffers)
            self._targets = self._targets or self._find_targets()
            self._next = PublishedCopy(**described, _send=self._send)
        return self._next

    def _connect(self, stack: contextlib.ExitStack) -> None:
        self._follower = Follower(
            self._address, self._security, self._stop, self._scratch, self._on_move
        )
        stack.callback(self._follower.close)

    def _on_root[T](self, work: Callable[[], T]) -> T:
        return work() if self._ranks is None else self._ranks.on_root(work, may_wait=True)

    def _on_each[T](self, work: Callable[[], T]) -> T:
        return work() if self._ranks is None else self._ranks.on_each(work)

    def _is_due(self, newest: Published) -> bool:
        if (last := self._last) is None:
            return True
        if self._is_abandoned:
            return newest.term > last.term
        is_new = newest.versions != self._last_versions
        num_steps = newest.global_step - last.global_step
        # No further step means that the run has gone back.
        is_far = num_steps >= self._every or num_steps <= 0
        return newest.is_final or (is_new and (is_far or self._stop.is_set()))

    def _take(self) -> dict[str, Any] | None:
        """Chooses the next copy on rank 0."""
        assert self._follower is not None, "rank 0 has connected"
        if self._last is not None and self._last.is_final and not self._is_abandoned:
            return None
        if (newest := self._follower.wait(self._is_due)) is None:
            return None
        has_buffers = bool(persistent_buffers(self._model))
        self._loading = self._follower.model_of(newest, with_buffers=has_buffers)
        self._last_versions = newest.versions
        names = ("global_step", "num_tokens", "is_final", "term")
        return {name: getattr(newest, name) for name in names}

    def _load(self) -> None:
        assert self._targets is not None, "found with the first copy"
        published, self._loading, ranks = self._loading, None, self._ranks
        _reshard(self._model)

        def read(spec: TensorSpec, dtype: torch.dtype) -> torch.Tensor:
            if ranks is None:
                assert published is not None, "a single process is rank 0"
                return published.parameter(spec, dtype)
            if published is None:
                return _broadcast(ranks, torch.empty(spec.shape, dtype=torch.float32, device="cpu"))
            return _broadcast(ranks, published.parameter(spec, torch.float32))

        self._targets.write(read, self._buffers)

    def _find_targets(self) -> Targets:
        published = self._loading
        listed: Any = None
        if published is not None:
            rows = [(x.name, x.shape, x.dtype, x.aliases) for x in published.layout.tensors]
            listed = rows, published.unshared
        rows, unshared = listed if self._ranks is None else self._ranks.broadcast(listed)
        specs = [
            TensorSpec(name=name, shape=tuple(shape), dtype=dtype, role=Role.BODY, aliases=(*more,))
            for name, shape, dtype, more in rows
        ]
        find = partial(Targets, self._model, specs, unshared, self._buffers, takes_shards=True)
        targets = self._on_each(find)
        if published is not None:
            targets.warn_of_kept()
        if self._check_frozen is not False and unshared:
            frozen = self._on_root(lambda: self._follower.list_frozen() if self._follower else [])
            self._on_each(lambda: targets.check_frozen(frozen, is_strict=bool(self._check_frozen)))
        return targets

    def _send(self, copy: PublishedCopy, values: Mapping[str, float]) -> None:
        if not self._is_open:
            raise conflict("the evaluator is closed; record inside its `with` block")
        if self._follower is None:
            return
        if not self._follower.record(copy.term, copy.global_step, copy.num_tokens, values):
            self._is_abandoned |= copy == self._last
            text = ", ".join(f"{name} {value:.6g}" for name, value in values.items())
            _LOG.warning(
                "dropping %s: the run has abandoned global step %d", text, copy.global_step
            )


def _every(given: int | None) -> int:
    variable = f"{ENV_PREFIX}EVERY"
    if given is not None:
        return EvaluatorSettings(every=given).every
    environ = {variable: os.environ.get(variable, "")}
    return load_settings(EvaluatorSettings, flags={}, environ=environ).value.every


def _number(name: str, value: SupportsFloat) -> float:
    try:
        return float(value.detach() if isinstance(value, torch.Tensor) else value)
    except (TypeError, ValueError, RuntimeError, OverflowError) as error:
        raise invalid(
            f"the value of {name!r} is not one number ({error}); reduce it, as with mean()"
        ) from error


def _reshard(model: nn.Module) -> None:
    """Frees FSDP2's gathered weights, which stay in use after a forward pass alone."""
    sharded: Any = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    for module in model.modules() if sharded else ():
        if isinstance(module, sharded):
            module.reshard()


def _broadcast(ranks: Ranks, tensor: torch.Tensor) -> torch.Tensor:
    with reaching_ranks():
        dist.broadcast(tensor, 0, group=ranks.group)
    return tensor


def _shared(ranks: Ranks, buffers: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns rank 0's buffers on every rank."""
    data = safetensors.torch.save(buffers)
    num_bytes: int = ranks.broadcast(len(data))
    frame = bytearray(data if ranks.is_root else num_bytes)
    _broadcast(ranks, torch.frombuffer(frame, dtype=torch.uint8))
    return safetensors.torch.load(bytes(frame))
