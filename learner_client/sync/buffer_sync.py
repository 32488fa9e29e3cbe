"""Shares a model's persistent buffers: uploads this learner's, and downloads the run's.

The training thread copies and writes buffers between steps. A background task encodes, sends and
fetches them, so a step never waits for the network.

Buffers, such as BatchNorm's statistics, belong to no fragment. The learner instead uploads them as
an *offer* once per sync. The leader keeps one set for the run. It averages the *merged* buffers,
which are the running statistics and what the user names, and copies the other buffers from one
learner. After an offer, the learner fetches the run's set for a *review*: it adopts the merged
buffers, and warns if the other buffers have drifted away from its own.

An offer also carries the model's configuration and tokenizer, so an export has those of the script
that trained last. For a model with neither these nor buffers, every method returns at once.

A buffer that has turned NaN or infinite is never offered. It is reset to its last *sound* value.
"""

import asyncio
import contextlib
import logging
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES, BufferSet, newly_non_finite
from decoupled_diloco.v1 import buffers_pb2
from learner_client.core.connection import State
from learner_client.core.retry import REJOIN, Backoff, is_fatal
from learner_client.errors import some_of
from learner_client.model.frozen import digest_of_weights
from learner_client.model.module_buffers import (
    DriftCheck,
    ModuleBuffers,
    decode_buffers,
    encode_buffers,
    float_arrays,
    is_deliberate,
)
from learner_client.model.saved_forms import inherit_tokenizer
from learner_client.state.exchange import Exchange
from learner_client.sync.link import LearnerLink
from learner_client.transport.buffers import download_buffers, upload_buffers

_LOG = logging.getLogger("learner_client")

_FLUSH_S: Final = 1.5
"""How long a leaving learner waits for its last offer to be delivered."""

_FINAL_MERGE_WAIT_S: Final = 5.0
"""How long the last average waits for slower learners. ``adopt_published`` waits twice as long."""

_MERGE_WAIT_SHARE: Final = 0.25
"""The share of a sync for which other averages wait. Changes made meanwhile are overwritten."""

_COMPARED_BYTES: Final = 4 << 20
"""Bytes per full sync that are fetched only for a comparison. Larger sets are compared rarely."""

Tensors = dict[str, torch.Tensor]


class Fetched(NamedTuple):
    """The run's buffers, with the facts of their `BufferSet`. Empty if it has none."""

    tensors: Tensors
    global_step: int = 0
    constants: frozenset[int] = frozenset()
    export_names: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Offer:
    """Buffers to upload. An offer without tensors confirms the run's set for this global step."""

    tensors: Tensors | None
    global_step: int
    is_last: bool
    num_tokens: int = 0


class BufferSync:
    """Keeps one learner's persistent buffers and the run's in step.

    Args:
        buffers: the model's buffers, or None if there are none to share.
    """

    def __init__(self, buffers: ModuleBuffers | None, exchange: Exchange) -> None:
        self._learner_id = exchange.learner_id
        self._buffers = buffers or None  # A model without any counts as None too.
        self._exchange = exchange
        self._last_sound: Tensors = {}
        self._initial_digests: dict[str, bytes | None] = {}
        self._export_names = ""
        self._omitted_names: list[str] = []
        self._has_trained_since_offer = False
        self._is_reading_ahead = False
        self._offered_full_sync = 0
        self._merged_names = () if buffers is None else buffers.merged
        self._tokens_since_offer = 0
        self._offered_at = 0.0
        self._drift: DriftCheck | None = DriftCheck()  # None once it has warned.
        self._review: Future[Fetched] | None = None
        self._final_fetch: Future[Fetched] | None = None
        self._warned: set[str] = set()
        self._pending_offer: _Offer | None = None
        self._fetches: deque[tuple[Future[Fetched], float]] = deque()  # with ``merge_wait_s``
        self._lock = threading.Lock()
        self._is_closed = False
        self._wake: Callable[[], object] = lambda: None
        self._attempt_ended = asyncio.Event()

    # -- training thread -------------------------------------------------------------------

    def copy_initial(self, export_names: str) -> None:
        """Before joining: copies the buffers, which become the initial ones if the run is new.

        Args:
            export_names: the model's `ExportNames` as JSON, with the tokenizer.
        """
        self._export_names = export_names
        if self._buffers is None and export_names:
            self._buffers = ModuleBuffers(torch.nn.Module())
        if self._buffers is not None:
            self._buffers.reserved_bytes = 2 * len(export_names)  # JSON escapes its quotes.
            self._last_sound = self._read(self._buffers)
            self._initial_digests = {k: digest_of_weights(v) for k, v in self._last_sound.items()}

    def fetch(self, merge_wait_s: float = 0.0) -> Future[Fetched]:
        """Requests the run's buffers, which are fetched after any pending offer has been sent.

        The leader first waits up to ``merge_wait_s`` for more offers to include in its average.
        """
        future: Future[Fetched] = Future()
        future.set_running_or_notify_cancel()  # A waiter that times out must not cancel it.
        with self._lock:
            if self._buffers is None or self._is_closed:
                future.set_result(Fetched({}))
            else:
                self._fetches.append((future, merge_wait_s if self._merged_names else 0.0))
        self._wake_background()
        return future

    def begin(self, fetched: Fetched, *, is_restored: bool) -> None:
        """Before the first step: writes the run's buffers. Offers begin with the next full sync.

        A restored learner keeps its unmerged buffers, which fit its own data.
        """
        if self._buffers is not None:
            self._export_names = inherit_tokenizer(self._export_names, fetched.export_names)
            shared = self._select_merged(fetched) if is_restored else fetched.tensors
            self._write(shared | self._choose_constants(fetched))
            self._offered_full_sync = self._current_full_sync()
            self._offered_at = time.monotonic()

    def after_step(self, num_tokens: int, *, is_finished: bool) -> None:
        """Offers the buffers once per full sync, and when the run is complete.

        It also writes the run's averaged buffers into the model, once their fetch has arrived.
        """
        if self._buffers is None:
            return
        self._has_trained_since_offer = True
        self._tokens_since_offer += num_tokens
        if is_finished:
            self._offer_final()
            return
        if self._review is not None and self._review.done():
            review = self._review
            self._review = None
            if review.exception() is None:  # Otherwise the next full sync fetches them again.
                self._apply_review(review.result())
        full_sync = self._current_full_sync()
        was_reading_ahead = self._is_reading_ahead
        self._is_reading_ahead = False
        if full_sync == self._offered_full_sync:
            return
        # On a GPU, one step starts the copy, and the next one offers it.
        if not was_reading_ahead and self._buffers.read_ahead():
            self._is_reading_ahead = True
            return
        self._offered_full_sync = full_sync
        if tensors := self._offer(self._exchange.core.global_step, is_last=False):
            self._ask_for_review(tensors)

    def repair(self) -> None:
        """Resets buffers that have become NaN or infinite to their last sound values."""
        if self._buffers is not None:
            names = self._find_non_finite(self._read(self._buffers))
            self._buffers.write(
                {name: self._last_sound[name] for name in names if name in self._last_sound}
            )

    def adopt(self, timeout_s: float, *, is_finished: bool) -> None:
        """Waits for the run's buffers, and writes the merged ones, or all once the run is over.

        If they do not arrive within ``timeout_s``, the model keeps its own.
        """
        if not self._buffers or not (is_finished or self._merged_names):
            return
        try:
            if is_finished:
                self._write(self._offer_final().result(timeout_s).tensors)
                self._has_trained_since_offer = False
            else:
                # The leader may wait half the time for other offers. The rest is for the transfer.
                self._write(self._select_merged(self.fetch(timeout_s / 2).result(timeout_s)))
        except (TimeoutError, DilocoError) as error:
            _LOG.log(
                logging.WARNING if timeout_s else logging.INFO,
                "%s: keeping its own buffers, because the run's did not arrive (%s); "
                "`diloco export` has them",
                self._learner_id,
                str(error) or f"waited {timeout_s:g} s",
            )

    def before_leaving(self) -> None:
        """Offers the buffers if the learner has trained since its last offer.

        A run without a set length never finishes, so it gets its last buffers only in this way.
        """
        if self._has_trained_since_offer and self._final_fetch is None:
            # A failed device, or ranks that are gone, must not hide the loop's own exception.
            with contextlib.suppress(RuntimeError, DilocoError):
                self._offer(self._exchange.core.global_step, is_last=True)

    def _write(self, tensors: Tensors) -> None:
        if self._buffers is not None and tensors:
            self._buffers.write(tensors)
            self._last_sound = self._last_sound | tensors

    def _choose_constants(self, fetched: Fetched) -> Tensors:
        """Returns the values of the run's constants: the script's, if it has changed them.

        A new site takes the run's values, because it may have computed its own from its data. If
        they differ, its offers say so, and the buffer is no constant from then on.
        """
        grant = self._exchange.grant
        begins_branch = grant.is_branch and fetched.global_step <= grant.branch_point[0]
        if not (grant.local_step or begins_branch):
            return {}
        theirs = {k: v for k, v in fetched.tensors.items() if _checksum(k) in fetched.constants}
        changed = {
            name: own
            for name, own in self._last_sound.items()
            if name in theirs
            and not _are_equal(own, theirs[name])
            and is_deliberate(own, theirs[name])
        }
        if changed:
            _LOG.info("%s: keeping its new values of %s", self._learner_id, some_of(list(changed)))
        return theirs | changed  # A checkpoint may hold older values of either.

    def _select_merged(self, fetched: Fetched) -> Tensors:
        return {k: fetched.tensors[k] for k in self._merged_names if k in fetched.tensors}

    def _offer_final(self) -> Future[Fetched]:
        """Queues the final offer, once, and returns the fetch of the run's final buffers."""
        if self._final_fetch is None:
            progress = self._exchange.run_progress
            self._offer(max(progress.last_step, progress.global_step), is_last=True)
            self._final_fetch = self.fetch(_FINAL_MERGE_WAIT_S)
        return self._final_fetch

    def _offer(self, global_step: int, *, is_last: bool) -> Tensors | None:
        """Queues an offer in place of any unsent one, and returns its tensors.

        It returns None if the learner has not trained since the last offer, or a buffer is not
        finite. In that case it queues an empty offer if ``is_last``, and otherwise nothing.
        """
        # `after_step` may have begun the copy for a regular offer, but not for a last one.
        tensors = (
            self._copy_if_sound(was_started=not is_last) if self._has_trained_since_offer else None
        )
        # The offer's weight in the leader's average; 0 if it has nothing to be averaged.
        weight = max(self._tokens_since_offer, 1) if self._merged_names and tensors else 0
        self._has_trained_since_offer = False
        self._tokens_since_offer = 0
        if tensors is not None or is_last:
            with self._lock:
                self._pending_offer = _Offer(
                    tensors=tensors, global_step=global_step, is_last=is_last, num_tokens=weight
                )
            self._wake_background()
        return tensors

    def _ask_for_review(self, offered: Tensors) -> None:
        """Fetches the run's set if it has averaged buffers, or a check for drift is due."""
        now = time.monotonic()
        is_due = bool(self._merged_names)
        sync_s = now - self._offered_at
        self._offered_at = now
        if self._drift is not None:
            merged = set(self._merged_names)
            unmerged = {name: x for name, x in offered.items() if name not in merged}
            self._drift.observe(self._offered_full_sync, unmerged)
            num_bytes = len(self._export_names) + sum(x.nbytes for x in offered.values())
            syncs_per_comparison = 1 + num_bytes // _COMPARED_BYTES
            is_due |= (
                self._drift.has_changes and self._offered_full_sync % syncs_per_comparison == 0
            )
        if is_due and self._review is None:
            self._review = self.fetch(_MERGE_WAIT_SHARE * sync_s)

    def _apply_review(self, fetched: Fetched) -> None:
        """Writes the averages from the run's set, and warns once if other buffers have drifted."""
        full_sync = self._full_sync_of(fetched.global_step)
        # Writing a set from before this learner's offer would only undo its training. So would
        # writing an average that equals the offer.
        if full_sync >= self._offered_full_sync:
            means = self._select_merged(fetched).items()
            self._write({k: x for k, x in means if not _are_equal(x, self._last_sound.get(k))})
        if self._drift is not None and (names := self._drift.compare(full_sync, fetched.tensors)):
            self._drift = None
            patterns = sorted({_pattern_for(name) for name in names})
            self._exchange.connection.warn(
                Reason.STATE_NOT_MERGED,
                f"the buffers {some_of(names)} have drifted apart between the learners, and the "
                f"final model will get only one learner's; to average them, add {patterns} to "
                "merged_buffers or DILOCO_MERGED_BUFFERS on all learners",
            )

    def _find_non_finite(self, tensors: Tensors) -> list[str]:
        """Lists the buffers that have newly turned NaN or infinite. A ``-inf`` mask is not new."""
        return newly_non_finite(float_arrays(tensors), float_arrays(self._last_sound))

    def _copy_if_sound(self, *, was_started: bool) -> Tensors | None:
        """Returns a copy of the buffers. If one is not finite, it repairs that and returns None."""
        assert self._buffers is not None, "only a model with buffers makes offers"
        tensors = self._read(self._buffers, was_started=was_started)
        if names := self._find_non_finite(tensors):
            self._warn_once(
                "non-finite",
                f"the buffers {some_of(names)} hold NaN or infinity; restoring earlier values",
            )
            self.repair()
            return None
        self._last_sound = tensors
        return tensors

    def _read(self, buffers: ModuleBuffers, *, was_started: bool = False) -> Tensors:
        tensors, self._omitted_names = buffers.read(was_started=was_started)
        if self._omitted_names:
            self._warn_once(
                "omitted",
                f"the buffers {some_of(self._omitted_names)} do not reach other learners or "
                f"exports: only dense, unsharded buffers of {MAX_PAYLOAD_BYTES >> 20} MiB in total "
                "do; register constants with persistent=False",
            )
        return tensors

    def _current_full_sync(self) -> int:
        return self._full_sync_of(self._exchange.core.global_step)

    def _full_sync_of(self, global_step: int) -> int:
        return global_step // self._exchange.layout.num_fragments

    def _wake_background(self) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop has ended
            self._wake()

    def _warn_once(self, subject: str, message: str) -> None:
        if subject not in self._warned:
            self._warned.add(subject)
            _LOG.warning("%s: %s", self._learner_id, message)

    # -- event loop ------------------------------------------------------------------------

    async def seed(self, link: LearnerLink) -> None:
        """Sends the initial buffers ahead of the fragments, so that every joiner finds them.

        Raises:
            DilocoError: the connection is lost; the next one seeds again.
        """
        if self._buffers is not None:
            await self._send(link, _Offer(tensors=self._last_sound, global_step=0, is_last=False))

    async def run(self, link: LearnerLink) -> None:
        """Sends offers and serves fetches, across connections, until it is cancelled."""
        if self._buffers is None:
            return
        loop = asyncio.get_running_loop()
        work = asyncio.Event()
        backoff = Backoff()
        self._wake = lambda: loop.call_soon_threadsafe(work.set)
        try:
            while True:
                work.clear()
                with self._lock:
                    offer = self._pending_offer
                    has_fetch = bool(self._fetches)
                if offer is None and not has_fetch:
                    await work.wait()
                elif await self._attempt(link, offer):
                    with self._lock:
                        if self._pending_offer is offer:  # A newer one may have replaced it.
                            self._pending_offer = None
                    backoff.succeeded()
                    self._attempt_ended.set()
                else:
                    await link.runtime.back_off(backoff)
        except Exception:
            _LOG.exception("%s: buffers are no longer shared", self._learner_id)
        finally:
            with self._lock:
                self._is_closed = True
            stopped = DilocoError(Reason.UNAVAILABLE, "the learner has stopped")
            for future, _ in self._fetches:
                future.set_exception(self._exchange.connection.failure or stopped)

    async def flush(self, link: LearnerLink) -> None:
        """Before leaving: waits briefly until a pending offer has been sent."""
        # A scripted runtime has no timeouts, and would wait forever on a broken connection.
        if link.runtime.has_time and self._exchange.connection.online:
            with contextlib.suppress(TimeoutError):
                async with link.runtime.limit(_FLUSH_S):
                    while self._pending_offer is not None and not self._is_closed:
                        self._attempt_ended.clear()
                        await self._attempt_ended.wait()

    async def _attempt(self, link: LearnerLink, offer: _Offer | None) -> bool:
        """Sends the offer, or else serves the oldest fetch. Returns False if it must be retried."""
        try:
            if offer is not None:
                await self._send(link, offer)
            else:
                future, merge_wait_s = self._fetches[0]
                future.set_result(await self._receive(link, merge_wait_s))
                self._fetches.popleft()
        except DilocoError as error:
            # Joining again cures the errors in REJOIN, but a learner never rejoins a complete run.
            is_over = error.reason in REJOIN and self._exchange.connection.state is State.FINISHED
            if not is_fatal(error) and not is_over:
                return False
            if offer is None:
                self._fetches.popleft()[0].set_exception(error)
            elif error.reason is not Reason.FENCED:  # A replaced learner reports that elsewhere.
                self._warn_once(error.reason, f"its buffers were refused: {error}")
        return True

    async def _send(self, link: LearnerLink, offer: _Offer) -> None:
        header = buffers_pb2.BufferHeader(global_step=offer.global_step)
        payload = b""
        if (tensors := offer.tensors) is not None:
            encoded = await link.runtime.offload(lambda: self._encode(tensors, offer.global_step))
            header = encoded.header()
            payload = encoded.payload
        message = buffers_pb2.BufferOffer(
            learner_id=self._learner_id,
            incarnation=incarnation_to(self._exchange.grant.incarnation),
            buffers=header,
            is_last=offer.is_last,
            num_tokens=offer.num_tokens,
        )
        await upload_buffers(link.transport, message, payload)

    def _encode(self, tensors: Tensors, global_step: int) -> BufferSet:
        """Encodes buffers under the run's names, which may have prefixes such as ``module.``."""
        add_prefixes = self._exchange.prefixes.added
        # With several prefixes a buffer has several names, and safetensors refuses shared memory.
        named = {
            name: tensor.clone() if index else tensor
            for model_name, tensor in tensors.items()
            for index, name in enumerate(add_prefixes(model_name))
        }
        encoded = encode_buffers(
            named,
            global_step,
            add_prefixes(*self._omitted_names),
            add_prefixes(*self._merged_names),
            self._export_names,
        )
        initial = self._initial_digests
        constants = (k for k, x in tensors.items() if digest_of_weights(x) == initial.get(k))
        return replace(encoded, constants=frozenset(map(_checksum, constants)))

    async def _receive(self, link: LearnerLink, merge_wait_s: float) -> Fetched:
        run_id = self._exchange.grant.settings.run_id
        found = await download_buffers(link.transport, run_id, self._learner_id, merge_wait_s)
        if found is None:
            return Fetched({})
        tensors, _ = await link.runtime.offload(lambda: decode_buffers(found))
        own = {self._exchange.prefixes.removed(name): x for name, x in tensors.items()}
        export_names = await link.runtime.offload(found.export_names)
        return Fetched(own, found.global_step, found.constants or frozenset(), export_names)


def _checksum(name: str) -> int:
    return zlib.crc32(name.encode())


def _are_equal(tensor: torch.Tensor, other: torch.Tensor | None) -> bool:
    return other is not None and tensor.dtype == other.dtype and torch.equal(tensor, other)


def _pattern_for(name: str) -> str:
    """Returns a pattern that matches a buffer in every layer, such as ``*.running_mean``."""
    path, _, own = name.rpartition(".")
    return f"*.{own}" if path else own
