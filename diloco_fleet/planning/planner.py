"""Recommends how to divide chips into learners, and the settings to run them with."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from decoupled_diloco.config.spellings import DAY_S, TIME
from decoupled_diloco.errors import conflict
from decoupled_diloco.recipes import (
    AUTO_RECIPE,
    CLASSIC,
    FAST,
    MANY_LEARNERS,
    RECIPES,
    SHORT_RUN,
    SHORT_RUN_STEPS,
    gains_from_short_interval,
)
from decoupled_diloco.rpc.extra_connections import connections_for
from decoupled_diloco.rpc.stripes import MAX_STRIPED_SIBLINGS, MIN_STRIPED_BYTES, SEND_BUFFER_BYTES
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.exact import usual_recovery_s
from diloco_fleet.planning.model import CODEC_BITS, MOST_OF_LINK, FleetModel
from diloco_fleet.planning.ranks import Hosts, RankLoad, hub_connections, size_rank
from diloco_fleet.planning.simulate import MOST_STEPS_OF_ONE, check_run, make_timelines, simulate
from diloco_fleet.planning.site_shards import hub_traffic, offer_site_shards, size_site
from diloco_fleet.planning.sizing import Hub, size_hub, with_scavenged
from diloco_fleet.planning.timeline import Interval, Timeline, measure_availability
from synchronizer_server.capacity import costs
from synchronizer_server.core.spans import longest_span
from synchronizer_server.merge.flattening import may_skip_flattening

LEARNERS: Final = (1, 2, 4, 8, 16, 32, 64)
CODECS: Final = ("bf16", "int8", "int4")

SHORT_INTERVALS: Final = (4, 6)
"""Values of H and P that lower the loss of `MANY_LEARNERS` in a run of up to `SHORT_RUN_STEPS`.

In a run of four times that length, the gain is gone.
"""

SMALL_CODEC: Final = "int2"
"""Halves the recipe's traffic, and costs no more loss than doubling H does."""

GOODPUT_GIVEN_UP: Final = 0.02
"""Goodput that the planner gives up for fewer learners, which train better on equal tokens."""

NOT_SIMULATED: Final = "not simulated"
"""The objection to an option whose goodput a preferred one already reaches."""

_LEAST_PARTICIPATION: Final = 0.7  # a recommended option must meet this and _H_TOLERANCE
_H_TOLERANCE: Final = 0.2
_SHORT_SHARE_OF_LINK: Final = 0.5  # on a fuller link, slow recoveries cost what a short H gains
_CYCLES: Final = 8
_DOUBLINGS: Final = 6

_RELAY_ROUND_TRIPS: Final = 2
"""The leader asks a relay for the norms of its pushes, and then for their sum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """One way to run the fleet.

    Attributes:
        num_learners: M.
        quorum: K.
        sync_interval: H.
        num_fragments: P.
        codec: the codec of both directions.
        goodput: see `Availability`. It depends on M, and on the bandwidth that H and the codec
            leave for recoveries.
        uptime: see `Availability`.
        link_bits_per_s: a learner's traffic in each direction. The hub has M times as much.
        usable_bits_per_s: the part of its link that its connections can fill at this latency.
        synchronizer_bytes: memory of one synchronizer without shards.
        rank: the needs of a learner's busiest rank.
        participation: measured over the first 8 H steps. None if no round was simulated.
        measured_h: measured likewise. Also None if no fragment was merged twice.
        objection: why the option is not recommended, or empty if it is eligible.
    """

    num_learners: int
    quorum: int
    sync_interval: int
    num_fragments: int
    codec: str
    goodput: float
    uptime: float
    link_bits_per_s: float
    usable_bits_per_s: float
    synchronizer_bytes: float
    rank: RankLoad
    participation: float | None = None
    measured_h: float | None = None
    objection: str = ""

    def applied_to(self, run: RunSettings) -> RunSettings:
        """Returns the settings of a run with this option's."""
        run = replace(run, num_fragments=self.num_fragments)
        run = replace(run, num_learners=self.num_learners, quorum=self.quorum)
        return _varied(run, self.sync_interval, self.codec)


def _varied(run: RunSettings, interval: int, codec: str) -> RunSettings:
    return replace(
        run, sync_interval=interval, codec_up=codec, codec_down=codec, total_global_steps=0,
        total_tokens=0,
    )  # fmt: skip


@dataclass(frozen=True, slots=True)
class Survey:
    """The settings to compare, and the links and machines that each option must fit.

    Attributes:
        model: chips, links and faults.
        run: all other settings of the run.
        hosts: what the learners' machines can spare.
        hub: the synchronizers' machines.
        num_sites: datacenters that share the learners. One with several has relays.
        learners: values of M. Defaults to the values in `LEARNERS` for which there are enough
            chips, plus multiples of ``num_sites`` if the nodes divide evenly among the sites.
        quorums: values of K; those above M are skipped. Defaults to 1, M / 2 and M.
        intervals: values of H. Defaults to the H of ``run``, its first doubling at which links,
            ranks, shards and rounds keep up with the largest codec, and twice that. The recipe
            fast adds those `SHORT_INTERVALS` for which there is room, if the run is short.
        codecs: defaults to the codec of a fast ``run``, and otherwise to `CODECS`. The recipe
            fast adds `SMALL_CODEC` where a link is too slow for its own.
        given: names of the settings that the user chose. The recipe adds nothing to those.
    """

    model: FleetModel
    run: RunSettings
    hosts: Hosts = field(default_factory=Hosts)
    hub: Hub = field(default_factory=Hub)
    num_sites: int | None = None
    learners: Sequence[int] = ()
    quorums: Sequence[int] = ()
    intervals: Sequence[int] = ()
    codecs: Sequence[str] = ()
    given: Collection[str] = ()

    def options(self, *, exhaustive: bool) -> Iterator[Option]:
        """Yields every combination of settings, for each M in order of preference.

        With ``exhaustive``, it also simulates the rounds of options that cannot be recommended.

        Raises:
            UsageError: CONFIG_INVALID or CONFIG_CONFLICT if the settings cannot be simulated.
        """
        run = replace(self.run, snapshot_every=0)  # They do not change which option is best.
        longest = max([run.sync_interval, *self.intervals])
        check_run(replace(run, total_tokens=0, sync_interval=longest))
        for count in self._learner_counts():
            timelines = make_timelines(self.model, count)
            tried = sorted({x for x in self.quorums or (1, count // 2, count) if 1 <= x <= count})
            compared = self._compared(replace(run, num_learners=count, quorum=1))
            candidates = [replace(x, quorum=quorum) for x in compared for quorum in tried]
            candidates.sort(key=lambda x: (x.sync_interval, x.quorum, -CODEC_BITS[x.codec_up]))
            found = -1.0  # the best goodput of a sound option so far
            for candidate in candidates:
                option = self._size(candidate, timelines)
                if option.objection:
                    yield option
                elif not exhaustive and option.goodput <= found:
                    yield replace(option, objection=NOT_SIMULATED)
                else:
                    option = _play(self._model_for(candidate), candidate, option)
                    found = found if option.objection else option.goodput
                    yield option

    def _learner_counts(self) -> Sequence[int]:
        chips = self.model.chips
        ranks = self.hosts.ranks
        num_sites = self.num_sites or 1
        most = chips / (ranks or 1)
        if ranks and (count := max(self.learners, default=1)) > most:
            raise conflict(
                f"M = {count} with {ranks} ranks each needs {count * ranks} chips, but there are "
                f"{chips:.0f}; give fewer --ranks or more --chips"
            )
        if num_sites > most:
            raise conflict(
                f"--sites is {num_sites}, but the chips suffice for {int(most)} learners; give "
                "fewer sites or more --chips"
            )
        counts = set(LEARNERS)
        if chips % (num_sites * self.hosts.gpus_per_node) == 0:
            counts |= {num_sites * x for x in LEARNERS if num_sites * x <= LEARNERS[-1]}
        return self.learners or [x for x in sorted(counts) if self.model.stragglers <= x <= most]

    def _compared(self, run: RunSettings) -> list[RunSettings]:
        """Returns the settings with each H, P and codec to compare."""
        # The losses behind the additions were measured with the recipe's other values.
        has_optimizer = run.outer_optimizer == RECIPES[FAST]["outer_optimizer"]
        may_add = run.recipe in (AUTO_RECIPE, FAST) and has_optimizer
        given = set(self.given)
        adds_codec = may_add and not self.codecs and not given & {"codec_up", "codec_down"}
        adds_short = may_add and not given & {"sync_interval", "num_fragments", "overlap"}

        own = [run.codec_up] if run.recipe != CLASSIC and run.codec_up in CODEC_BITS else CODECS
        names = sorted(set(self.codecs or own), key=CODEC_BITS.__getitem__, reverse=True)
        usual = _varied(run, run.sync_interval, names[0])
        compared = [_varied(run, x, codec) for x in self._intervals(usual) for codec in names]
        if adds_codec:
            compared += [
                _varied(run, x, SMALL_CODEC)
                for x in self._intervals(_varied(run, run.sync_interval, SMALL_CODEC))
                if self._lacks_bandwidth(_varied(run, x, usual.codec_up))
            ]
        num_tokens = self.model.batch_size * self.model.sequence_length
        if adds_short and not self.intervals and gains_from_short_interval(asdict(run), num_tokens):
            short = [replace(usual, sync_interval=x, num_fragments=x) for x in SHORT_INTERVALS]
            short += [usual.with_values(SHORT_RUN)] if adds_codec else []
            compared += [x for x in short if self._has_room(x, usual)]
        return compared

    def _intervals(self, run: RunSettings) -> set[int]:
        def keeps_up(interval: int) -> bool:
            tried = replace(run, sync_interval=interval)
            model = self._model_for(tried)
            # A round needs a new step, and at most tau rounds are in flight.
            steps_per_round = max((model.pull_s(run) + model.commit) / run.overlap / model.step, 1)
            least = run.num_fragments * steps_per_round / (1.0 + _H_TOLERANCE)
            # No H makes up for a lack of memory.
            return interval >= least and not self._objection(tried, ignoring="memory")

        if self.intervals:
            return set(self.intervals)
        doubled = [run.sync_interval * 2**n for n in range(_DOUBLINGS + 1)]
        fitting = next(filter(keeps_up, doubled), doubled[-1])
        return {run.sync_interval, fitting, 2 * fitting}

    def _size(self, run: RunSettings, timelines: Sequence[Timeline]) -> Option:
        model = self.model
        training = [_training_intervals(model, run, timeline) for timeline in timelines]
        available = measure_availability(timelines, training, model.duration)
        memory = costs.memory_bytes(with_scavenged(model, run))
        is_too_long = _CYCLES * run.sync_interval * len(timelines) > MOST_STEPS_OF_ONE
        return Option(
            num_learners=run.num_learners,
            quorum=run.quorum,
            sync_interval=run.sync_interval,
            num_fragments=run.num_fragments,
            codec=run.codec_up,
            goodput=available.goodput,
            uptime=available.uptime,
            link_bits_per_s=_rate(model, run),
            usable_bits_per_s=self._model_for(run).link,
            synchronizer_bytes=costs.PROCESS_BYTES + model.params * memory,
            rank=size_rank(model, run, self.hosts),
            objection=self._objection(run) or ("H too high to simulate" if is_too_long else ""),
        )

    def _model_for(self, run: RunSettings) -> FleetModel:
        """Returns the model with the link that a learner can fill, and a commit's whole time."""
        model = self.model
        hub = size_hub(model, run, self.hub)
        num_senders = size_rank(model, run, self.hosts).num_holders if self.hosts.rank_routes else 1
        is_relayed = self.num_sites is not None and run.num_learners > self.num_sites
        # Relays send in place of a learner's ranks, one range for each shard.
        num_parts = hub.num_shards if is_relayed else max(num_senders, hub.num_shards)
        part_bytes = model.fragment_bits(run.codec_up, run.num_fragments) / 8 / num_parts
        round_trip_s = 2 * model.latency
        num_connections = num_parts
        if num_parts <= MAX_STRIPED_SIBLINGS * hub.num_shards and part_bytes >= MIN_STRIPED_BYTES:
            num_connections *= connections_for(round_trip_s)
        relaying_s = is_relayed * _RELAY_ROUND_TRIPS * round_trip_s
        return replace(
            model,
            link=min(model.link, num_connections * 8 * SEND_BUFFER_BYTES / round_trip_s),
            commit=model.commit + hub.matrices.round_s + relaying_s,
        )

    def _objection(self, run: RunSettings, *, ignoring: str = "") -> str:
        """Returns the first limit that these settings exceed, other than that of one resource."""
        if not _fits(self.model, run):
            return "link too slow"
        if not self._fits_hub(run):
            return "hub's link too slow"
        hub = size_hub(self.model, run, self.hub)
        for who, shortages in (
            ("ranks", size_rank(self.model, run, self.hosts).shortages(self.hosts)),
            ("shards", hub.shortages()),
        ):
            if lacking := [x for x in shortages if x != ignoring]:
                return f"{who} lack {' and '.join(lacking)}"
        if may_skip_flattening(run) and not hub.matrices.keeps_up:
            return "shards lack link to flatten"
        return "" if _fits(self._model_for(run), run) else "round trip too long"

    def _lacks_bandwidth(self, run: RunSettings) -> bool:
        """Whether the link of a learner or of the hub is too slow for these settings."""
        fits = self._fits_hub(run) and _fits(self._model_for(run), run)
        return not fits or "link" in size_hub(self.model, run, self.hub).shortages()

    def _fits_hub(self, run: RunSettings) -> bool:
        return hub_traffic(self.model, run, self.num_sites) <= MOST_OF_LINK * self.hub.hub_link

    def _has_room(self, short: RunSettings, usual: RunSettings) -> bool:
        """Whether a lower H and P need no further shard, and cost no slower learner its work."""
        model = self.model
        needed, present = (size_hub(model, x, self.hub).num_shards for x in (short, usual))
        is_served = model.slowest_step < longest_span(short.num_fragments) * model.step
        is_light = _fits(model, short, _SHORT_SHARE_OF_LINK)
        return needed <= present and is_served and is_light and not self._objection(short)


class Plan:
    """The outcome of a survey: the option to run, and the machines that it needs.

    Attributes:
        best: the recommended option; None if every option has an objection.
        sized: ``best``, or else another option. All sizes are for this one.
        chosen: its settings, with the run's length.
        site_shards: a layout that sustains it, or a better option, if the hub's link is the limit.

    Raises:
        UsageError: CONFIG_CONFLICT for more sites than learners.
    """

    def __init__(self, survey: Survey, options: Sequence[Option]) -> None:
        self.model = model = survey.model
        self.run = survey.run
        self.hub = hub = survey.hub
        self.hosts = hosts = survey.hosts
        self.num_sites = sites = survey.num_sites
        self.options = options = [x for x in options if x.num_learners >= (sites or 1)] or options
        self.best = recommend(options)
        self.sized = sized = self.best or best_of_each(options)[0]
        self.chosen = self._with_length(sized)
        self.sizing = size_hub(model, self.chosen, hub)
        self.site = size_site(self.chosen, self.sizing, hub, sites) if sites else None
        wanted = [x for x in (*passed_over(options, sized), sized) if not x.rank.shortages(hosts)]
        offers = (offer_site_shards(model, self._with_length(x), hub, sites) for x in wanted)
        self.site_shards = next(filter(None, offers), None)
        self.unused_chips = int(model.chips) - sized.num_learners * sized.rank.num_ranks
        num_routes = sized.rank.num_ranks if hosts.rank_routes else 1
        self.num_connections = hub_connections(sized.num_learners, num_routes)

    def days(self) -> float | None:
        """Returns how long ``total_tokens`` take; None if no simulated step was completed."""
        num_samples = sum(
            int(x.samples[slice(*x.ends.searchsorted(interval, side="right"))].sum())
            for x in make_timelines(self.model, self.chosen.num_learners)
            for interval in _training_intervals(self.model, self.chosen, x)
        )
        rate = num_samples * self.model.sequence_length / self.model.duration
        return self.run.total_tokens / rate / DAY_S if rate else None

    def _with_length(self, option: Option) -> RunSettings:
        """Returns an option's settings with the run's length, which the survey leaves out."""
        length = {x: getattr(self.run, x) for x in ("total_global_steps", "total_tokens")}
        return replace(option.applied_to(self.run), **length)


def recommend(options: Sequence[Option]) -> Option | None:
    """Returns the preferred option, or None if every option has an objection.

    For each M it prefers the lowest H, the lowest K and the most exact codec. Among those it
    prefers the fewest learners. Each choice stays within `GOODPUT_GIVEN_UP` of the best goodput.
    """
    sound = [x for x in options if not x.objection]
    counts = {x.num_learners for x in sound}
    of_each = [_preferred([x for x in sound if x.num_learners == count]) for count in counts]
    return _preferred(of_each) if of_each else None


def best_of_each(options: Sequence[Option]) -> list[Option]:
    """Returns for each M the recommended option, or else the one with the highest H."""
    groups: dict[int, list[Option]] = {}
    for option in options:
        groups.setdefault(option.num_learners, []).append(option)
    return [recommend(x) or max(x, key=lambda x: x.sync_interval) for x in groups.values()]


def passed_over(options: Sequence[Option], chosen: Option) -> list[Option]:
    """Returns the options with the chosen M that would have been preferred, the best first."""
    ranked = sorted((x for x in options if x.num_learners == chosen.num_learners), key=_preference)
    return ranked[: ranked.index(chosen)]


def chosen_settings(run: RunSettings) -> dict[str, Any]:
    """Returns by name what the planner chooses, and each other setting that a run must be given."""
    settings = asdict(run)
    defaults = asdict(RunSettings()) | RunSettings.defaults_given(settings)
    chosen = ("num_learners", "quorum", "sync_interval", "codec_up", "codec_down")
    return {name: x for name, x in settings.items() if name in chosen or x != defaults[name]}


def learner_settings(run: RunSettings) -> dict[str, str]:
    """Returns by name the learners' own settings that suit a run."""
    # A checkpoint counts as recent for a few syncs. If those are short, every restart would fetch
    # a peer's optimizer state over a link that is already busy.
    return {"recover": "checkpoint"} if run.sync_interval <= max(SHORT_INTERVALS) else {}


def _preferred(sound: Sequence[Option]) -> Option:
    best = max(x.goodput for x in sound)
    return min((x for x in sound if x.goodput >= best - GOODPUT_GIVEN_UP), key=_preference)


def _preference(option: Option) -> tuple[float, ...]:
    return option.num_learners, option.sync_interval, option.quorum, -CODEC_BITS[option.codec]


def _rate(model: FleetModel, run: RunSettings) -> float:
    return model.fragment_bits(run.codec_up, 1) / (run.sync_interval * model.step)


def _fits(model: FleetModel, run: RunSettings, share: float = MOST_OF_LINK) -> bool:
    return model.transfer_s(_rate(model, run)) <= share


def _training_intervals(model: FleetModel, run: RunSettings, timeline: Timeline) -> list[Interval]:
    """Returns the intervals in which a learner's process runs and has recovered."""
    late_s = usual_recovery_s(model, run)
    return [(min(a + late_s, b) if a else a, b) for a, b in timeline.alive]


def _play(model: FleetModel, run: RunSettings, option: Option) -> Option:
    interval = run.sync_interval
    duration = min(_CYCLES * interval * model.step, TIME["y"])
    merging = simulate(replace(model, duration=duration), run).merging
    objections = {
        "too few take part": merging.participation < _LEAST_PARTICIPATION,
        "H is not kept": abs((merging.measured_h or 0.0) / interval - 1.0) > _H_TOLERANCE,
    }
    return replace(
        option,
        participation=merging.participation,
        measured_h=merging.measured_h,
        objection=next((text for text, holds in objections.items() if holds), ""),
    )


def explain_choice(plan: Plan, best: Option) -> list[str]:
    """Returns a paragraph for each setting in which the planner had a choice."""
    paragraphs = (
        _explain_learners(plan.options, best),
        _explain_quorum(plan.options, best),
        _explain_traffic(plan.options, best, plan.run),
        _explain_recovery(plan.chosen),
    )
    return [text for sentences in paragraphs if (text := " ".join(sentences))]


def _explain_learners(options: Sequence[Option], best: Option) -> Iterator[str]:
    rows = best_of_each(options)
    if len(rows) == 1:
        return
    yield (
        f"M = {best.num_learners} is the fewest learners within {100 * GOODPUT_GIVEN_UP:g} points "
        "of the best goodput, and fewer learn more per token."
    )
    if fewer := [x for x in rows if x.num_learners < best.num_learners]:
        yield f"M = {fewer[-1].num_learners} {_drawback(fewer[-1])}."
    elif best.num_learners == 1:
        yield "If your chips are in several datacenters, give their number as --sites."


def _explain_quorum(options: Sequence[Option], best: Option) -> Iterator[str]:
    if len({x.quorum for x in options if x.num_learners == best.num_learners}) == 1:
        return
    yield f"K = {best.quorum} is the lowest quorum that works, so rounds wait the least."
    if lower := [x for x in passed_over(options, best) if _traffic(x) == _traffic(best)]:
        yield f"K = {lower[-1].quorum} {_drawback(lower[-1])}."


def _explain_traffic(options: Sequence[Option], best: Option, run: RunSettings) -> Iterator[str]:
    if len({_traffic(x) for x in options}) == 1:
        return
    if best.sync_interval < run.sync_interval:
        yield (
            f"H = P = {best.sync_interval} lowers the loss of {MANY_LEARNERS} or more learners in "
            f"a run of at most {SHORT_RUN_STEPS:,} steps, and the links and the hub have room."
        )
        return
    drawbacks: dict[str, str] = {}
    for option in passed_over(options, best):
        if _traffic(option) != _traffic(best):
            drawbacks.setdefault(_traffic(option), _drawback(option))
    if not drawbacks:
        yield f"{_traffic(best)} fits the links, the ranks and the hub, so H need not rise."
        return
    yield f"{_traffic(best)} merges as often and as exactly as the fleet allows."
    yield from (f"{name} {drawback}." for name, drawback in drawbacks.items())
    if best.codec == SMALL_CODEC:
        yield f"Halving the traffic with {SMALL_CODEC} costs no more loss than doubling H does."


def _explain_recovery(run: RunSettings) -> Iterator[str]:
    if source := learner_settings(run).get("recover"):
        yield (
            f"--recover {source} spares the link: at so short an H, every restart would "
            "otherwise fetch a peer's optimizer state."
        )


def _traffic(option: Option) -> str:
    return f"H = {option.sync_interval} in {option.codec}"


def _drawback(option: Option) -> str:
    if option.objection in ("", NOT_SIMULATED):
        return f"has a goodput of only {option.goodput:.1%}"
    return f"is ruled out ({option.objection})"
