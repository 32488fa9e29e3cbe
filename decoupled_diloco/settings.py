"""Settings of a run. The synchronizer owns them and serves them to the learners."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final

from decoupled_diloco.config.fields import (
    Group,
    check_limits,
    choice,
    quantity,
    setting,
    settings_of,
)
from decoupled_diloco.config.spellings import TOKENS
from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.layout.parts import AUTO, Strategy
from decoupled_diloco.outer_registry import load_optimizer
from decoupled_diloco.recipes import AUTO_RECIPE, CLASSIC, RECIPES, WIDE_OPTIMIZERS

AUTOMATIC: Final = -1
"""The ``snapshot_every`` that leaves the spacing to the leader."""

LENGTHS: Final = ("total_tokens", "total_global_steps", "epochs")
"""The settings that give a run its length. At most one is above 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings:
    """Everything that learners and synchronizer must agree on.

    The defaults of the fields are those of a new run, and no field sets another. `from_recipe`
    builds the settings that flags give, in which some defaults follow from other settings.

    Callers validate codec names with `codecs.check_codecs`, because the pure cores import this
    module and it must not depend on torch.

    Raises:
        UsageError: CONFIG_INVALID, CONFIG_CONFLICT or QUORUM_ABOVE_LEARNERS, naming the setting.
    """

    run_id: str = setting("run", "name of the run; a store holds one run", alias="--name")
    num_learners: int = setting(
        4,
        "planned learners (M) and number of data shards; more can join only with data leases",
        bounds=(1, inf),
        alias="--learners",
    )
    recipe: str = choice(
        AUTO_RECIPE,
        "the defaults of the outer optimizer, the codecs, H and P. fast is for pre-training, "
        "finetune for a pretrained model, and classic follows the paper. auto is fast, but does "
        "not flatten in a fine-tuning, or with Muon in a small or short run",
        of=tuple(RECIPES),
    )
    quorum: int = setting(
        1,
        "minimum number of learners per round (K); a higher value waits for dead learners and slow "
        "links. Applies to a new run; change it live afterwards",
        Group.ROUNDS,
        bounds=(1, inf),
    )
    num_fragments: int = setting(
        12,
        "number of fragments (P); reduced if the model has fewer tensors; must exceed overlap. The "
        "default follows a lower H, because a round takes at least one step",
        Group.ROUNDS,
        bounds=(1, inf),
    )
    sync_interval: int = setting(
        12,
        "inner steps between merges of a fragment (H); a lower value sends data more often",
        Group.ROUNDS,
        bounds=(1, inf),
    )
    overlap: int = setting(
        2,
        "rounds in flight, and inner steps a round may take without delaying learners (tau)",
        Group.ROUNDS,
        bounds=(1, inf),
    )
    strategy: str = choice(
        AUTO,
        "how tensors are assigned to fragments; auto cuts tensors that are larger than a fragment"
        " and keeps the layout of a stored run",
        Group.ROUNDS,
        of=(AUTO, *Strategy),
    )
    grace: bool = setting(
        True,
        "after the quorum is met, use spare time to wait for more learners to contribute",
        Group.ROUNDS,
    )
    grace_gamma: float = setting(
        0.9,
        "fraction of the spare time that the grace window uses (gamma in the paper's Eq. 3)",
        Group.ROUNDS,
        bounds=(0.0, 1.0),
    )
    grace_min: float = setting(
        0.25,
        "minimum grace window, as a fraction of one inner step",
        Group.ROUNDS,
        bounds=(0.0, 1.0),
    )
    startup_wait_s: float = setting(
        60.0,
        "how long the first round waits for all planned learners",
        Group.ROUNDS,
        bounds=(0.0, inf),
    )
    smoothing: float = setting(
        0.2,
        "weight of the newest sample in moving averages of timings",
        Group.ROUNDS,
        bounds=(1e-3, 1.0),
    )
    merge: str = choice(
        "rescaled",
        "how pushes are combined; rescaled: their average, at their mean length; rda: their mean "
        "direction, at that length. Embeddings are always averaged",
        Group.MERGING,
        of=("rescaled", "rda", "average"),
    )
    weighting: str = choice(
        "tokens",
        "a push's weight in the merge; tokens: its tokens; paper: those times its tokens per step",
        Group.MERGING,
        of=("paper", "tokens"),
    )
    granularity: str = choice(
        "tensor",
        "unit over which the merge computes norms",
        Group.MERGING,
        of=("tensor", "fragment", "row"),
    )
    outer_optimizer: str = choice(
        "isoloco-dense",
        "nesterov; sgd, which ignores outer_momentum; heloco, which corrects stale outer "
        "gradients against the momentum; isoloco-wide, which flattens the singular values of "
        "merged matrices; isoloco-dense, which does so except in lookup tables; isoloco, which "
        "does so only within small tiles; cgad, which is Adam with stale outer gradients scaled "
        "down; or one that an installed package provides",
        Group.MERGING,
    )
    outer_learning_rate: float = setting(
        0.4,
        "learning rate of the outer optimizer; keep learning rate / (1 - momentum) "
        "between 1 and 1.5. Use 1 with sgd and 0.8 with heloco. isoloco and cgad have defaults of "
        "their own, and so has isoloco-wide with recipe classic",
        Group.MERGING,
        bounds=(1e-9, 100.0),
    )
    outer_momentum: float = setting(
        0.7,
        "Nesterov momentum of the outer SGD; 0 is plain SGD, 0.9 is far too high",
        Group.MERGING,
        bounds=(0.0, 0.9999),
    )
    outer_tile: int = setting(
        64,
        "limit of the shorter side of isoloco's tiles; the cost of a merge grows with it",
        Group.MERGING,
        bounds=(2, inf),
    )
    codec_up: str = choice(
        "int4",
        "codec of outer gradients: fp32, bf16, int8, int4, e3m0, each also with +zstd; int2; "
        "or auto",
        Group.BANDWIDTH,
    )
    codec_down: str = choice("int4", "codec of updates; same choices as codec_up", Group.BANDWIDTH)
    error_feedback: bool = setting(
        False,
        "learners add codec_up's rounding error to their next push; uses 4 bytes/parameter",
        Group.BANDWIDTH,
    )
    error_feedback_decay: float = setting(
        1.0,
        "factor on the rounding error that error_feedback adds; 1 keeps all of it",
        Group.BANDWIDTH,
        bounds=(0.0, 1.0),
    )
    retained_updates: int = setting(
        4,
        "updates kept per fragment, for lagging watchers and outer gradients on older bases",
        Group.BANDWIDTH,
        bounds=(1, inf),
    )
    max_outer_gradient_norm: float = setting(
        1e4,
        "maximum L2 norm of a fragment's outer gradient; larger ones are refused",
        Group.FAULTS,
        bounds=(1e-9, inf),
    )
    total_global_steps: int = setting(
        0,
        "global steps of the run, T; 0 runs until it is stopped",
        bounds=(0, inf),
        alias="--global-steps",
    )
    total_tokens: int = quantity(
        0,
        TOKENS,
        "length of the run in tokens that all learners train together, such as 20B or 2e10; it "
        "replaces total_global_steps",
        bounds=(0, 10**18),
    )
    epochs: int = setting(
        0,
        "passes over the data that each call of learner.batches makes for the whole fleet, unless "
        "the script gives `epochs`; 0 repeats the data until the run ends",
        Group.DATA,
        bounds=(0, inf),
    )
    heartbeat_interval_s: float = setting(
        1.0, "interval between a learner's heartbeats", Group.LIMITS, bounds=(0.01, 3600.0)
    )
    heartbeat_timeout_s: float = setting(
        5.0,
        "silence after which a learner no longer counts as live; use several intervals",
        Group.LIMITS,
        bounds=(0.02, 36000.0),
    )
    lease_timeout_s: float = setting(
        3.0,
        "duration of the leader lease, after which a silent leader is replaced; learners try "
        "other addresses after three times this long without an update",
        Group.STANDBYS,
        bounds=(0.1, 3600.0),
    )
    replication: str = choice(
        "one",
        "one: publish a round once every in-sync standby has it, and pause if neither the standby "
        "nor Redis is reachable; one-or-degrade: the same, but resume after lease_timeout_s; "
        "off: never wait for a standby",
        Group.STANDBYS,
        of=("off", "one", "one-or-degrade"),
    )
    quarantine_after: int = setting(
        5,
        "consecutive failed pushes after which a learner is temporarily excluded; 0 disables",
        Group.FAULTS,
        bounds=(0, inf),
    )
    norm_bound_factor: float = setting(
        50.0,
        "refuse an outer gradient whose norm is this many times the fragment's usual norm",
        Group.FAULTS,
        bounds=(1.0, inf),
    )
    loss_tolerance: float = setting(
        0.3,
        "warn of a learner whose loss rises alone by more than this share, and quarantine a "
        "harmful one only if its loss is that far above its peers'; 0 disables both",
        Group.FAULTS,
        bounds=(0.0, 1000.0),
    )
    stall_after_s: float = setting(
        60.0,
        "show a live learner as stalled after this long without a step, or after ten of its steps "
        "if that is longer; 0 disables",
        Group.FAULTS,
        bounds=(0.0, inf),
    )
    data_mode: str = choice(
        "leases",
        "leases: learners lease ranges of the data, any number may join, and a dead learner's "
        "unmerged ranges are reassigned; shards: nothing is leased, and batches divides no loader",
        Group.DATA,
        of=("shards", "leases"),
    )
    data_length: int = setting(
        0,
        "samples per epoch of leased data; 0 takes the script's, or else means unbounded data",
        Group.DATA,
        bounds=(0, inf),
    )
    data_lease_length: int = setting(
        256,
        "usual samples per data lease; learners ask for more as their batch and link need",
        Group.DATA,
        bounds=(1, inf),
    )
    snapshot_every: int = setting(
        AUTOMATIC,
        "global steps between snapshots of the whole fleet; -1 chooses them, within 2 % of the "
        "training time; 0 takes them only on request",
        Group.SAVING,
        bounds=(AUTOMATIC, inf),
    )
    branch_schedule: str = choice(
        "auto",
        "where a branch's learning-rate schedule begins: own, at the branch, as for a fine-tuning; "
        "parent, at global step 0, as for a cool-down; auto is own on new data, or if it would be "
        "over",
        Group.SAVING,
        of=("auto", "own", "parent"),
    )
    keep_snapshots: int = setting(
        0,
        "newest periodic snapshots to keep; 0 keeps a series that thins with age, within a quarter "
        "of the free disk",
        Group.SAVING,
        bounds=(0, inf),
    )
    snapshot_timeout_s: float = setting(
        300.0,
        "maximum wait for progress of a learner's checkpoint during a snapshot",
        Group.SAVING,
        bounds=(0.1, 36000.0),
    )
    push_floor_s: float = setting(
        1.0, "lower bound of a push's adaptive time limit", Group.LIMITS, bounds=(0.01, 3600.0)
    )
    push_timeout_s: float = setting(
        60.0,
        "upper bound of a push's adaptive time limit, and the longest time without progress",
        Group.LIMITS,
        bounds=(0.01, 36000.0),
    )
    trainer_json: str = setting(
        "", "settings of the shipped trainer (a JSON object), served to all learners"
    )

    def __post_init__(self) -> None:
        check_limits(self)
        if not self.run_id or any(c in self.run_id for c in "/\\{}: \t\n"):
            raise invalid(
                f"run_id is {self.run_id!r}; give a name without spaces, slashes, colons or braces"
            )
        load_optimizer(self.outer_optimizer).check(self)
        if self.quorum > self.num_learners:
            raise quorum_above_learners(self.quorum, self.num_learners)
        if len(lengths := [name for name in LENGTHS if getattr(self, name)]) > 1:
            raise conflict(
                f"{lengths[0]} and {lengths[1]} both set the run's length; give only one"
            )
        if self.num_fragments <= self.overlap:
            raise conflict(
                f"num_fragments is {self.num_fragments} but must be above overlap "
                f"({self.overlap}): each round in flight needs its own fragment"
            )
        if self.heartbeat_timeout_s <= self.heartbeat_interval_s:
            raise conflict(
                f"heartbeat_timeout_s ({self.heartbeat_timeout_s}) must be above "
                f"heartbeat_interval_s ({self.heartbeat_interval_s}); several times is usual"
            )
        if self.error_feedback_decay < 1 and not self.error_feedback:
            raise conflict(
                f"error_feedback_decay is {self.error_feedback_decay}, but error_feedback is off; "
                "turn it on or remove the decay"
            )
        if self.push_timeout_s < self.push_floor_s:
            raise conflict(
                f"push_timeout_s ({self.push_timeout_s}) is below push_floor_s "
                f"({self.push_floor_s}); raise the timeout or lower the floor"
            )

    @staticmethod
    def from_recipe(recipe: str = AUTO_RECIPE, **values: Any) -> RunSettings:  # noqa: ANN401
        """Returns the settings that ``--recipe`` gives, with ``values`` as further flags."""
        given = {"recipe": recipe, **values}
        return RunSettings(**RunSettings.defaults_given(given) | given)

    @staticmethod
    def defaults_given(given: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the defaults that follow from the given settings; see `load_settings`.

        They are the recipe's values, the rates of an outer optimizer that is not the recipe's own,
        and a number of fragments that suits H and the rounds in flight.
        """
        recipe = given.get("recipe", AUTO_RECIPE)
        defaults: dict[str, Any] = dict(RECIPES.get(recipe, _USUAL))  # `__post_init__` refuses it.
        values = _USUAL | defaults | dict(given)
        if recipe == CLASSIC or values["outer_optimizer"] not in WIDE_OPTIMIZERS:
            defaults |= load_optimizer(values["outer_optimizer"]).defaults
        per_sync = min(defaults["num_fragments"], values["sync_interval"])
        return defaults | {"num_fragments": max(per_sync, values["overlap"] + 1)}

    def resolved(self, strategy: str = Strategy.BALANCED) -> RunSettings:
        """Returns these settings with ``strategy`` in place of ``auto``.

        Not every peer knows ``auto``, so ``balanced`` stands in until the layout is fixed.
        """
        return replace(self, strategy=str(strategy)) if self.strategy == AUTO else self

    def with_values(self, values: Mapping[str, Any]) -> RunSettings:
        """Returns these settings with some values replaced, which are given by name."""
        return replace(self, **values)

    @property
    def has_end(self) -> bool:
        """Whether the run has a length, in tokens or in global steps."""
        return bool(self.total_tokens or self.total_global_steps)

    @property
    def keeps_delayed_steps(self) -> bool:
        """Whether an update leaves a learner the steps that it has taken since its push."""
        return self.recipe != CLASSIC

    @property
    def rests_at_budget(self) -> bool:
        """Whether learners hold a last sync once the run's tokens or global steps are spent."""
        return self.keeps_delayed_steps and self.data_mode == "leases"

    @property
    def recovery_notice_s(self) -> float:
        """Seconds between the messages that show a peer recovery alive while no state flows."""
        return min(self.heartbeat_interval_s, self.push_timeout_s / 4)


_USUAL: Final[dict[str, Any]] = {each.name: each.default for each in settings_of(RunSettings)}


def quorum_above_learners(quorum: int, num_learners: int) -> UsageError:
    """Returns the error for a quorum above the number of planned learners."""
    return UsageError(
        Reason.QUORUM_ABOVE_LEARNERS,
        f"quorum is {quorum} but only {num_learners} learners are planned: no "
        "round could ever be merged; lower the quorum or plan more learners",
    )
