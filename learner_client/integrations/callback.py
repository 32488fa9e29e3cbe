"""The adapter between a trainer and a run, on which all trainer integrations are built.

A trainer, such as Lightning's, counts its own steps and schedules its learning rate by them. In a
run, learners restart and differ in speed, so the callback takes over both:

- Schedulers follow the progress of the whole *fleet* of learners, so that all use the same rate. A
  schedule's phases, its `Span`, are stretched to end with the run.
- The trainer's step, epoch and batch, its `Count`, are recorded with the data position at every
  step. A restarted trainer continues at the *recorded* count, which is usually newer than its
  *own*, from its checkpoint. Rank 0 decides, so that all ranks agree.

Its data is divided among the sites, and in a run without a length its limits count the work of the
whole fleet; see `leasing`.

A script may run several trainers in turn, and each is a *stage*.
"""

import contextlib
import logging
import math
import os
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final, Self

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.config.loading import ENV_PREFIX
from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.values.endings import OWN_SCHEDULE_ADVICE, SCRIPT_ENDED, RunProgress
from decoupled_diloco.values.fingerprints import check_fingerprints
from learner_client import Island, Learner, OptimizerState, wait_for_settings
from learner_client.config.environment import choose_mode, local_settings, read_environment
from learner_client.core.connection import State
from learner_client.core.schedule import ScheduleClock, length_of_run
from learner_client.core.trainer_count import (
    Count,
    Data,
    Role,
    Start,
    begun,
    continued,
    is_fine_tuning,
    role_of,
)
from learner_client.data.cursor import nested_parts
from learner_client.data.fingerprints import tokenizer_fingerprint
from learner_client.data.sources import SourceMeter
from learner_client.integrations.feed import Feed
from learner_client.integrations.leasing import LeasedFeed, can_lease
from learner_client.integrations.schedule import FleetSchedule, Span, rewind, span_of
from learner_client.integrations.trackers import Figures
from learner_client.island.rpc.ranks import Ranks
from learner_client.model.deepspeed import is_engine
from learner_client.model.parts import Model, parts_of
from learner_client.model.placement import PlacementProvider
from learner_client.services.schedule import FINE_TUNING_WARNING
from learner_client.services.schedule_driver import (
    ScheduleDriver,
    is_plateau,
    load_plateau_state,
    plateau_state,
)
from learner_client.services.trainer_record import STAGE_ADVICE

_LOG = logging.getLogger(__name__)

_SETTLING_SYNCS: Final = 2
"""Full syncs after which the estimate of a run's length is good enough for a warning."""
_LEAST_FRACTION: Final = 0.95
"""A run that ends before this fraction of a trainer's steps cuts it short."""
_UNLIMITED_FACTOR: Final = 100
"""Scripts write ``max_steps=10**9`` to mean unlimited. A limit that is a power of ten, and at least
so many times the run's length, is therefore only logged and raises no warning in the run."""

_ended: Final[weakref.WeakKeyDictionary[object, list[Count]]] = weakref.WeakKeyDictionary()
"""For each model, the last count of each trainer that has ended in this process."""


class LearnerCallback:
    """Makes a trainer a learner. Call it from the trainer's loop, or subclass it for its hooks.

    ::

        with LearnerCallback() as diloco:
            diloco.join(model, optimizer)
            diloco.drive_scheduler(scheduler, span_of(scheduler))
            for batch in loader:
                ...  # the trainer's step
                if diloco.end_step(batch.numel(), loss):
                    break

    A trainer with several ranks joins as an ``Island``, and all ranks make the same calls. The end
    of the ``with`` block leaves the run, also on an exception. A trainer's own W&B logger continues
    after a restart if each learner has its own ``WANDB_RUN_ID``, and ``WANDB_RESUME=allow``.

    Args:
        learner_id: stable id of this learner. Defaults to ``DILOCO_LEARNER_ID``.
        stretch_schedule: whether to stretch a finite learning-rate schedule to the run's length. If
            False, the schedule keeps its length but still follows the fleet's progress. By
            default it is stretched. True also declares that a function of the script's own, if it
            decays up to the trainer's limit, ends there.
        stage: the number of this trainer, from 0, if a script or a chain of jobs has several. After
            a restart, an earlier one than the last that trained takes no step, that one continues,
            and a later one counts from 0. By default, their data tells them apart.
        split_data: False lets every learner read all of its data, even if others have the same.
            True splits the data into fixed shares in a run with ``data_mode = shards``.
        **options: other keyword arguments of ``Learner`` or ``Island``, with the same defaults from
            ``DILOCO_*`` variables.

    Attributes:
        splits_batches: whether the trainer itself splits a stream's batches over its ranks.
        split_data: the argument. A subclass does the splitting, because it knows the loader.
        is_script_unchanged: whether a launcher has added the callback. In a run without a length,
            the trainer's limit then takes its place.
        tokenizer: set it before the join, if the trainer has one. Its vocabulary becomes the
            fingerprint ``detected_tokenizer``, a difference in which is only a warning. Exports
            contain it, if it has ``save_pretrained``.
        while_joined: an ``ExitStack`` for changes to the trainer, which leaving the run undoes.
        figures: the fleet's figures for the trainer's log. It exists after the join, as do the
            following attributes.
        run_steps: the run's length in inner steps of a typical learner, or 0 if it has no end. With
            ``total_tokens`` it is an estimate that every round renews, and at first far too high.
        fleet_steps: the schedule's position in the same unit. It is the fleet's progress, or the
            trainer's own if its limit ends the schedule.
    """

    splits_batches: ClassVar[bool] = False

    def __init__(
        self,
        *,
        learner_id: str | None = None,
        stretch_schedule: bool | None = None,
        split_data: bool | None = None,
        stage: int | None = None,
        **options: Any,  # noqa: ANN401 - passed to Learner
    ) -> None:
        if stage is not None and not (isinstance(stage, int) and stage >= 0):
            raise invalid(f"stage is {stage!r}; give a whole number of at least 0")
        self._options: dict[str, Any] = {"learner_id": learner_id, **options}
        self._stated_stage = stage
        self._is_stretch_stated = stretch_schedule is not None
        self.stretch_schedule = stretch_schedule is None or stretch_schedule
        self.split_data = split_data
        self.is_script_unchanged = False
        self.tokenizer: object = None
        self._learner: Learner | Island | None = None
        self.while_joined = contextlib.ExitStack()

    @property
    def learner(self) -> Learner | Island:
        """The learner of the current or most recent training run.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if training has not started yet.
        """
        if self._learner is None:
            raise conflict(
                "the callback has not joined yet; pass it to the trainer and start training first"
            )
        return self._learner

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: Any) -> None:  # noqa: ANN401
        self.while_joined.__exit__(*exc_info)

    def join(
        self,
        model: Model,
        optimizers: Optimizer | Sequence[Optimizer] | None = None,
        *,
        is_resumed: bool = False,
        data_parallel: tuple[int, int] | None = None,
        placement: PlacementProvider | None = None,
        **defaults: Any,  # noqa: ANN401 - passed to Learner
    ) -> None:
        """Joins the run, and writes the published parameters into the model.

        Call it after the trainer has loaded its own checkpoint, and before its first step.

        Args:
            model: the model with its wrappers, or a list of this rank's pipeline stages.
            optimizers: the torch optimizers whose state is kept. They are not hooked. A DeepSpeed
                engine needs none.
            is_resumed: whether the trainer has restored their state. It then stays, unless the run
                was restored from a snapshot, and the learner finds a state of that history.
            data_parallel: as for ``Island``.
            placement: as for ``Island``. With it, a single process joins as an island too.
            **defaults: arguments of ``Learner`` that suit this trainer. The constructor's arguments
                and the ``DILOCO_*`` variables override them.

        Raises:
            DilocoError: as creating and entering a ``Learner``.
        """
        self.leave()  # A trainer may restart after an exception without notifying callbacks.
        parts = parts_of(model)
        whole: Any = parts[0] if len(parts) == 1 else parts
        options = dict(self._options)
        placement = options.pop("placement", None) or placement
        if optimizers is not None and "inner_state" not in options:
            options["inner_state"] = OptimizerState(whole, optimizers, placement=placement)
        environ = options.get("_environ", os.environ)
        for name, value in defaults.items():
            if options.get(name) is None and not environ.get(ENV_PREFIX + name.upper(), "").strip():
                options[name] = value
        self._add_tokenizer(options)
        learner: Learner | Island
        is_sharded = any(hasattr(x, "device_mesh") for part in parts for x in part.parameters())
        if placement is not None or is_sharded or is_engine(whole) or _has_several_ranks():
            options.setdefault("data_parallel", data_parallel)
            learner = Island(whole, placement=placement, **options)
        else:
            options.pop("rank_timeout_s", None)  # An island may restart as a single process.
            learner = Learner(whole, **options)
        self._inner_state = options.get("inner_state")
        self._trainer_record = learner.trainer_record
        self._trainer_record.declare_trainer()
        if is_resumed:
            learner.assume_restored()
        self.while_joined.enter_context(learner)
        self._learner = learner
        self.figures = Figures(self._learner)
        self._ended = _ended.setdefault(getattr(parts[0], "module", parts[0]), [])
        self._begin_progress()

    def _add_tokenizer(self, options: dict[str, Any]) -> None:
        """Adds the trainer's tokenizer to a learner's arguments, unless they state their own."""
        stated = check_fingerprints(options.get("fingerprints") or {})
        options["fingerprints"] = tokenizer_fingerprint(self.tokenizer) | stated
        if hasattr(self.tokenizer, "save_pretrained"):
            options.setdefault("tokenizer", self.tokenizer)

    def _begin_progress(self) -> None:
        """Resets the state of schedules and counts for a new join, and reads the recorded count."""
        run = self.learner.settings
        # Progress is counted in inner steps of a typical learner.
        num_fragments = len(self.learner.status.versions)
        self._steps_per_global_step = run.sync_interval / num_fragments
        self._max_steps = math.inf
        self._has_warned_of_limit = False
        self._warning_if_idle = ""
        """Raised at the trainer's end, unless it has taken a step."""
        self._driver = ScheduleDriver(may_jump=True)
        self._schedules: list[tuple[FleetSchedule, float]] = []  # Each with its period.
        self._followers: list[Callable[[float], None]] = []
        self._has_finished_rounds = False
        self._leased: LeasedFeed | None = None
        uses_record = (
            "data_position" in self._trainer_record.options.behaviors
            or self._stated_stage is not None
        )
        self._recorded_count = self._trainer_record.read() if uses_record else None
        self._is_run_restored = self._trainer_record.is_run_restored()
        self._count: Count | None = None
        """The trainer's current count; None unless a subclass has called `_continue_count`."""
        self._plateaus: list[Any] = []
        self._follows_count = False
        """Whether a schedule that ends at the trainer's limit goes by the trainer's own steps."""
        self._has_gone_back = False
        """Whether the trainer continues before its checkpoint, because of a restore."""
        self._begin_schedule(is_own=self._branch_schedule == "own")

    @property
    def _branch_schedule(self) -> str:
        """The setting ``branch_schedule`` in a branch, and "parent" in any other run."""
        is_branch = self.learner.branch_step > 0
        return self.learner.settings.branch_schedule if is_branch else "parent"

    def _begin_schedule(self, *, is_own: bool) -> None:
        """Restarts the schedules' clock. With ``is_own``, it counts from the branch's start."""
        self._has_own_schedule = is_own
        self._last_run_tokens = 0
        self._schedule_clock = ScheduleClock(
            per_step=1, limit=self._steps_per_global_step, round_steps=self._steps_per_global_step
        )
        self._advance_schedules()

    @property
    def _progress(self) -> RunProgress:
        progress = self._trainer_record.progress
        return progress.since_branch() if self._has_own_schedule else progress

    def leave(self) -> None:
        """Leaves the run, as the end of the ``with`` block does. Idempotent."""
        self.while_joined.close()

    def _fetch_num_shards(self) -> int:
        """Returns the run's fixed data shards, or 1, before the join. All ranks must call it."""
        options = self._options

        def fetch() -> int:
            run = local_settings(choose_mode(options), options.get("settings"))
            if run is None:  # Outside local mode, only the synchronizer knows them.
                defaults = read_environment(options.get("_environ", os.environ))
                run = wait_for_settings(
                    options.get("address") or defaults.required("address"),
                    timeout_s=options.get("join_timeout_s", 300.0),
                    security=options.get("security") or defaults.security(),
                )
            return run.num_learners if run.data_mode == "shards" else 1

        if _has_several_ranks():  # Only rank 0 has credentials, so it fetches and broadcasts.
            return Ranks(options.get("rank_timeout_s", 1800.0)).on_root(fetch, may_wait=True)
        return fetch()

    def drive_scheduler(
        self, scheduler: LRScheduler, span: Span | None, *, period: float = 1
    ) -> None:
        """Moves a scheduler with the fleet's progress. Its own ``step`` does nothing meanwhile.

        Args:
            scheduler: one for which `schedule.can_follow` is true.
            span: its phases from `schedule.span_of`, which are stretched to the run. With None,
                the schedule keeps its length.
            period: inner steps per step of the scheduler.
        """
        # The scheduler steps to stretch the span to. With 0, it keeps its own length.
        run_length = self.run_steps / period if self.stretch_schedule else 0
        is_complete = self.learner.settings.has_end and self.learner.progress == 1
        is_complete |= self._count is not None and self._count.is_complete
        is_past_end = span is not None and self.fleet_steps / period >= (run_length or span.length)
        if is_past_end and not (is_complete or self._sets_length):
            remedy = "raise max_steps or the length of the schedule"
            self._trainer_record.warn(
                Reason.SCHEDULE_NOT_FITTED,
                "the fleet is past the end of this learning-rate schedule, so the learner trains "
                f"at its final rate; {OWN_SCHEDULE_ADVICE if self.learner.branch_step else remedy}",
            )
        schedule = FleetSchedule(
            scheduler, span, run_length, driver=self._driver, is_restored=self._is_run_restored
        )
        self.while_joined.callback(schedule.release)
        self._schedules.append((schedule, period))
        schedule.follow(self.fleet_steps / period)

    def follow_progress(self, follow: Callable[[float], None]) -> None:
        """Calls a function with ``fleet_steps``, now and in every `end_step` of this join.

        It can move a schedule that is no ``LRScheduler``.
        """
        self._followers.append(follow)
        follow(self.fleet_steps)

    def limit_run(self, max_steps: float) -> None:
        """Declares the trainer's own step limit, before `drive_scheduler`.

        If it precedes the end of the run, schedules end there. A warning says if the two differ.
        """
        self._max_steps = min(self._max_steps, max_steps)
        self._update_run_steps()

    def _update_run_steps(self) -> None:
        """Sets ``run_steps`` to the run's estimated length, capped by the trainer's limit.

        A run without an end has the length 0, which only an unchanged script's limit replaces.
        """
        run = self.learner.settings
        reached = self._progress.global_step * self._steps_per_global_step
        length = length_of_run(self._progress, self._steps_per_global_step, run.total_tokens)
        is_settled = not run.total_tokens or reached >= _SETTLING_SYNCS * run.sync_interval
        if length and is_settled and not self._has_warned_of_limit:
            self._warn_of_limit(length)
        self._ends_at_limit = is_settled and self._max_steps < (length or math.inf)
        self.run_steps: float = min(length, self._max_steps)
        if self._ends_at_limit and self.is_script_unchanged and not (length or self._sets_length):
            self.run_steps = self._max_steps

    def _warn_of_limit(self, length: float) -> None:
        """Warns if the trainer's limit lies before the run's ``length``, or well beyond it."""
        setting = "total_tokens" if self.learner.settings.total_tokens else "total_global_steps"
        # In local mode, the script itself gives both lengths.
        is_local = self._trainer_record.options.is_local
        if self._max_steps < length:
            self._has_warned_of_limit = True
            _LOG.warning(
                "the trainer stops after %d steps and the run takes about %d, so the learning-rate "
                "schedule ends early; raise max_steps, or lower the run's %s",
                self._max_steps,
                length,
                setting,
            )
        elif length < _LEAST_FRACTION * self._max_steps < math.inf and not is_local:
            self._has_warned_of_limit = True
            self._warn_of_short_run(length, self._max_steps)

    def _warn_of_short_run(self, length: float, limit: float) -> None:
        message = (
            f"the run ends after about {length:,.0f} of the trainer's {limit:,.0f} steps. To train "
            "all of them, give the run no length: total_global_steps = 0, and no total_tokens"
        )
        if limit >= _UNLIMITED_FACTOR * length and math.log10(limit).is_integer():
            _LOG.warning(message)
        else:
            self._trainer_record.warn(Reason.TRAINER_LENGTH, message)

    # -- a trainer's own schedulers --------------------------------------------------------

    def _drive_and_warn(
        self, scheduler: LRScheduler, span: Span | None, *, period: float = 1
    ) -> None:
        """Like `drive_scheduler`, and warns if the rates depend on a length that is not stated."""
        ends_with_run = self.learner.settings.has_end and not self._ends_at_limit
        is_length_unstated = not (self._is_stretch_stated or span_of(scheduler))
        if span is not None and is_length_unstated and ends_with_run:
            self._trainer_record.warn(
                Reason.SCHEDULE_NOT_FITTED,
                "the learning-rate function states no length, but seems to end after "
                f"{span.length:,} steps, so it is stretched to end with the run; give the callback "
                "stretch_schedule=True if it ends at the limit, or else False",
            )
        self.drive_scheduler(scheduler, span, period=period)

    def _continue_plateaus(self, schedulers: Sequence[object], own: Count) -> None:
        """Restores the schedulers that follow a metric, and has later counts include their state.

        Call it after `drive_scheduler` for the others. ``own`` is the count of the trainer's
        checkpoint.
        """
        self._plateaus = [x for x in schedulers if is_plateau(x)]
        # At equal steps the checkpoint is newer: it includes the evaluation that followed the step.
        if self._count is not None and self._count.step != own.step:
            # An earlier release's count has no such states, so the lengths may differ.
            for scheduler, state in zip(self._plateaus, self._count.plateaus, strict=False):
                load_plateau_state(scheduler, state)
        if self._plateaus:  # An evaluation may follow the last step before a stop.
            self.while_joined.callback(self._write_count)

    def _write_count(self) -> None:
        """Hands the count to the learner, which stores it with the data position."""
        if self._count is not None:
            plateaus = [plateau_state(x) for x in self._plateaus]
            self._trainer_record.write(replace(self._count, plateaus=plateaus))

    # -- a trainer's own count -------------------------------------------------------------

    @property
    def _trainer_stage(self) -> int:
        """The stage that the script states, or else the number of trainers that have ended."""
        return len(self._ended) if self._stated_stage is None else self._stated_stage

    @property
    def _sets_length(self) -> bool:
        """Whether the trainer's limits count the fleet's work, and not this site's."""
        return self._leased is not None and self._leased.sets_length

    def _can_lease(self, loader: object) -> bool:
        return can_lease(self.learner, loader, may_divide=self.split_data is not False)

    def _open_feed(self, loader: Iterable[Any], **options: Any) -> Feed:  # noqa: ANN401
        """Continues a loader until the run is left. Arguments: ``Learner.resume_loader``."""
        batches = self.learner.resume_loader(loader, **options)
        self.while_joined.callback(batches.close)
        return Feed(batches)

    def _continue_count(
        self,
        own: Count,
        feed: Feed | LeasedFeed | None,
        *,
        counts_epochs: bool,
        lengths: Sequence[float],
        schedulers: Sequence[LRScheduler] = (),
        can_go_back: bool = True,
        loader: object = None,
        update_place: Callable[[Count], Count] = lambda count: count,
    ) -> Count:
        """Returns where the trainer goes on. All ranks call it, and get the decision of rank 0.

        Args:
            own: the trainer's plan, and the place that its own checkpoint has given it.
            feed: its data, unless the script positions that.
            counts_epochs: whether its limit follows from a number of epochs.
            lengths: the inner steps of each of its schedules that has an end.
            schedulers: those that its checkpoint has moved.
            can_go_back: whether it can continue before that checkpoint.
            loader: its loader, whose source may be recorded although it has no feed.
            update_place: returns a count with the trainer's epoch and batch after a step.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if it cannot, and a restore has discarded those steps.
        """
        # Without feed and loader, the script picks the data by the epoch.
        is_tied = counts_epochs or not can_go_back or (feed is None and loader is None)
        recorded = self._follow_skip(is_tied)
        run = self.learner.settings
        first_limit = self._ended[0].first_limit if self._ended else own.limit
        own = replace(own, first_limit=first_limit, branch_step=self.learner.branch_step)
        is_fitted = self.stretch_schedule and (run.has_end or self.is_script_unchanged)
        decays = any(is_fitted or length <= own.limit for length in lengths)
        self._follows_count = decays
        self._update_place = update_place
        start = Start(
            own=replace(own, stage=self._trainer_stage),
            counts_epochs=counts_epochs,
            data=_classify_source(loader) if feed is None else feed.classify(recorded),
            is_stage_stated=self._stated_stage is not None,
            may_go_back=self._is_run_restored and (can_go_back or self._is_discarded(own.step)),
            decays=decays,
            may_repeat=not decays and (run.has_end or not self.is_script_unchanged),
            parent_steps=self.learner.branch_step * self._steps_per_global_step,
            fleet_steps=self.fleet_steps,
            run_steps=self.run_steps or math.inf,
        )
        self._count = count = self._trainer_record.decide(lambda: self._decide_count(start))
        if self._leased is not None and not count.is_complete:
            self._leased.continue_at(count, recorded, self._ended[-1].totals if self._ended else {})
            self._count = count = replace(count, epoch=self._leased.epoch)
        self._has_gone_back = recorded is not None and max(count.step, recorded.step) < own.step
        if self._has_gone_back:
            self._go_back(own.step, count.step, schedulers, is_able=can_go_back)
        self._max_steps = own.limit or math.inf
        self._begin_schedule(is_own=self._has_own_schedule or count.has_own_schedule)
        return count

    def _follow_skip(self, is_tied_to_data: bool) -> Count | None:
        """After a restore with --skip-data, returns the count to the snapshot's, unless tied."""
        if (recorded := self._recorded_count) is not None:
            follows_data = is_tied_to_data or self._sets_length
            self._recorded_count = recorded.after_skip(follows_data=follows_data)
        return self._recorded_count

    def _decide_count(self, start: Start) -> Count:
        """On rank 0, chooses between continuing the recorded count and beginning another."""
        learner = self.learner
        own = start.own
        recorded = self._recorded_count
        lacks_count = recorded is None and not own.step and not start.is_stage_stated
        if lacks_count and learner.local_step and not learner.finished:
            self._trainer_record.warn(
                Reason.TRAINER_LENGTH,
                f"the data shard has {learner.local_step:,} steps but no record of a trainer, so "
                "they count as this trainer's; to choose its step, resume from its checkpoint",
            )
            recorded = replace(own, branch_step=0).after(learner.local_step)
        # A count with another `branch_step` was recorded in the parent run.
        if recorded is not None and recorded.branch_step == own.branch_step:
            # This trainer is the recorded one, a stage that came before it, or a new one.
            finding = role_of(recorded, start)
            doubt = finding.doubt and f"{finding.doubt}; {STAGE_ADVICE}"
            count = continued(recorded, start, finding.role)
            if self._sets_length and count.is_complete and finding.role is not Role.PASSED:
                count = replace(count, is_complete=False)  # Only the leases know what is left.
                self._warning_if_idle = doubt
            elif doubt:
                self._trainer_record.warn(Reason.TRAINER_LENGTH, doubt)
        else:
            count = self._begin_count(recorded, start)
        if count.is_complete:
            _LOG.warning("the trainer has reached its limit before, and takes no further step")
        elif count.step > own.step:
            _LOG.info("the trainer continues at step %d, in epoch %d", count.step, count.epoch)
        return count

    def _begin_count(self, of_parent: Count | None, start: Start) -> Count:
        """Returns the count of a data shard's first trainer in this run.

        In a branch, ``of_parent`` is the parent run's count, if it has one. The trainer may
        continue that count, unless the branch has its own schedule, which begins at step 0.
        """
        if of_parent is not None and of_parent.is_complete and self._sets_length:
            of_parent = replace(of_parent, step=of_parent.limit)  # The fleet has shared its steps.
        choice = self._branch_schedule
        is_own = choice == "own"
        if choice == "auto" and is_fine_tuning(of_parent, start):
            is_own = True
            self._trainer_record.warn(Reason.SCHEDULE_NOT_FITTED, FINE_TUNING_WARNING)
        count = begun(of_parent, start, has_own_schedule=is_own)
        has_new_data = of_parent and of_parent.stage == count.stage and not start.is_same_data
        if has_new_data and choice == "auto" and not is_own:
            self._trainer_record.warn(
                Reason.SCHEDULE_NOT_FITTED,
                f"this branch has new data, but continues its parent's schedule, and the trainer "
                f"is at step {count.step:,}; {OWN_SCHEDULE_ADVICE}",
            )
        return count

    def _is_discarded(self, step: int) -> bool:
        """Whether a restore has discarded the step at which the trainer saved its checkpoint.

        The recorded count may lag by up to a sync anyway, so only a larger lead proves that.
        """
        recorded = self._recorded_count
        if recorded is None or recorded.stage != self._trainer_stage or not self._is_run_restored:
            return False
        return step > recorded.step + self.learner.settings.sync_interval

    def _leave_for_discarded(self, step: int) -> UsageError:
        """Leaves the run, and returns the error for a checkpoint that a restore has discarded."""
        return self._leave_for_conflict(
            f"the run was restored from a snapshot before the trainer's checkpoint of step "
            f"{step:,}, from which this trainer cannot go back; start it without that checkpoint, "
            "or move the checkpoint away"
        )

    def _leave_for_conflict(self, message: str) -> UsageError:
        """Leaves the run with a ``CONFIG_CONFLICT``, and returns that for the caller to raise."""
        error = conflict(message)
        self.__exit__(UsageError, error, None)
        return error

    def _go_back(
        self, own_step: int, step: int, schedulers: Sequence[LRScheduler], *, is_able: bool
    ) -> None:
        """Rewinds the checkpoint's schedulers and warns, or raises if not ``is_able``."""
        if not is_able:
            raise self._leave_for_discarded(own_step)
        rewind(schedulers)
        went_back = (
            f"the run was restored from a snapshot, so the trainer continues at step {step:,} and "
            f"not at its checkpoint's {own_step:,}"
        )
        keeps_trainers_optimizer = self.learner.status.state_source == "script"
        if keeps_trainers_optimizer and self._is_discarded(own_step):
            self._trainer_record.warn(
                Reason.FRESH_STATE,
                f"{went_back}. It keeps the optimizer state of the discarded steps, because no "
                "snapshot, checkpoint or peer has another; start it without its checkpoint",
            )
        elif self._trainer_record.is_root:
            _LOG.warning(went_back)

    def _end_stage(self) -> None:
        """Notes that the trainer has ended without an error, so a further one is no restart."""
        if self._warning_if_idle:
            self._trainer_record.warn(Reason.TRAINER_LENGTH, self._warning_if_idle)
        # A trainer whose checkpoint was already complete may end without ever getting a count.
        count = self._count or self._recorded_count or Count()
        self._ended.append(replace(count, totals=self._leased.totals if self._leased else {}))

    # -- stepping --------------------------------------------------------------------------

    def end_step(
        self,
        num_tokens: int | Tensor,
        loss: float | Tensor | None = None,
        num_samples: int | None = None,
        *,
        is_last: bool = False,
    ) -> bool:
        """Ends an inner step. Call it after each optimizer step, not after each accumulated batch.

        ``is_last`` says that the trainer has reached its own step limit. The other arguments are
        those of ``Learner.step``.

        Returns:
            True if the trainer must stop, because the run is complete or this learner is draining.
            Then, and with ``is_last``, the model holds the published parameters.

        Raises:
            DilocoError: as ``Learner.step``.
        """
        learner = self.learner
        leased = self._leased
        is_last &= not self._sets_length
        self._warning_if_idle = ""
        if self._count is not None:
            count = self._update_place(replace(self._count, is_complete=is_last))
            count = count if leased is None else leased.update_place(count)
            self._count = replace(count, step=count.step + 1, local_step=learner.local_step + 1)
            self._write_count()
        done = self.fleet_steps if self._count is None or self._sets_length else self._count.step
        steps_left = None if self._max_steps == math.inf else max(round(self._max_steps - done), 0)
        self._trainer_record.report_steps_left(steps_left)
        learner.step(num_tokens=num_tokens, loss=loss, num_samples=num_samples)
        self._trainer_record.wait_at_budget()
        # This avoids `learner.draining`: once that is read, the learner assumes that the script
        # itself tells an early stop from the run's end.
        is_over = learner.finished or learner.status.state is State.DRAINING
        if leased is not None and not (is_over or is_last):
            leased.on_step()
            leased.settle()
            is_over = leased.is_complete or leased.is_stopped
        if is_over or is_last:  # Adopt before the trainer's final evaluation and checkpoint.
            self._adopt_last()
        self._advance_schedules()
        return is_over

    def _adopt_last(self) -> None:
        """Writes the published parameters into the model, after the trainer's last step.

        Unless the learner is told to stop, it may first wait for merges that include its work.
        """
        if not self._has_finished_rounds and self.learner.status.state is not State.DRAINING:
            self._has_finished_rounds = True
            learner = self.learner
            if learner.settings.epochs or self._sets_length or learner._view.progress.paced_step:
                learner._meet_at_end(SCRIPT_ENDED)
                learner._entering_thread = 0  # A second meeting would wait for a later trainer.
            else:
                self._trainer_record.finish_rounds()
        self.learner.adopt_published()

    def saved_to(self, folder: str | os.PathLike[str]) -> None:
        """Declares the folder on this machine that has the trainer's last weights, after leaving.

        The folder gets a file ``NOT_FINAL.txt`` unless they are the run's final model, and ``diloco
        run`` names it at the end. Nothing happens before the learner has left, or on other ranks.
        """
        if self._learner is not None:
            self._trainer_record.ending.claim(folder)

    def _begin_epoch(self) -> None:
        """Brings the schedules to an epoch of the fleet, which may be far ahead after a restart."""
        if self._sets_length:
            self._advance_schedules()

    def _advance_schedules(self) -> None:
        """Advances the schedules by one local step, but never past the next global step."""
        progress = self._progress
        global_step = progress.global_step
        # The tokens also move without a round: at a restore, and while this learner is cut off.
        have_tokens_moved = progress.num_tokens != self._last_run_tokens
        self._last_run_tokens = progress.num_tokens
        if have_tokens_moved or not self._schedule_clock.is_at(global_step):
            self._update_run_steps()
        self.fleet_steps: float = self._schedule_clock.read(global_step)
        count = self._count
        # A trainer that lags behind the fleet would take its last steps at a rate of 0. So its own
        # steps are spread over the part of the schedule that was left when it began, which is the
        # part after `late_steps`.
        is_by_count = self._ends_at_limit and self._follows_count
        if self._leased is not None and self._sets_length:
            self.fleet_steps = max(self._leased.position, self._leased.resumed_at)
        elif count and is_by_count and (num_left := count.limit - count.late_steps) > 0:
            self.fleet_steps = count.late_steps + count.step * num_left / count.limit
        for schedule, period in self._schedules:
            # With a token budget, the run's length in steps is an estimate that keeps changing.
            if self.stretch_schedule and self.learner.settings.total_tokens:
                schedule.run_length = self.run_steps / period
            schedule.aim(self.fleet_steps / period)
        self._driver.move()
        for follow in self._followers:
            follow(self.fleet_steps)


def _classify_source(loader: object) -> Data:
    """Tells how a loader's ``FleetBatchSampler`` or ``ShardedStream`` relates to the record.

    It fed the last recorded step (``LATEST``), only earlier steps (``EARLIER``), or none (``NEW``).
    The result is ``UNSEEN`` without such a source, or without any recorded one.
    """
    meters = (getattr(x, "_meter", None) for x in nested_parts(loader))
    meter = next((x for x in meters if isinstance(x, SourceMeter)), None)
    if meter is None:
        return Data.UNSEEN
    try:
        sources, _ = meter.locate()
    except UsageError:  # It belongs to no learner with a data shard.
        return Data.UNSEEN
    if (count := sources.recorded(meter)) is None:
        return Data.NEW if sources.counts else Data.UNSEEN
    return Data.LATEST if count.per_step else Data.EARLIER


def _has_several_ranks() -> bool:
    return dist.is_initialized() and dist.get_world_size() > 1
