"""``diloco plan``: compares ways to run a fleet, and sizes its hub, ranks and relays."""

import json
import math
import os
import shlex
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import yaml
from rich.console import Console
from rich.table import Column, Table

from decoupled_diloco import open_files
from decoupled_diloco.config.fields import settings_of, with_unit
from decoupled_diloco.config.flags import GroupedCommand
from decoupled_diloco.config.loading import click_options, load_settings
from decoupled_diloco.config.spellings import TIME, TOKENS
from decoupled_diloco.errors import conflict
from decoupled_diloco.files import write_atomically
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.recipe_choice import given_in
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from diloco_fleet.local.plan import run_flags
from diloco_fleet.planning.chart_values import MARGIN, chart_values
from diloco_fleet.planning.model import CODEC_BITS, COUNT, RATE, FleetModel
from diloco_fleet.planning.options import fleet_options, load_fleet
from diloco_fleet.planning.planner import (
    Option,
    Plan,
    Survey,
    best_of_each,
    chosen_settings,
    explain_choice,
    learner_settings,
)
from diloco_fleet.planning.ranks import ALONE, EXCHANGE, STATE_COPY_BYTES, Hosts, RankLoad
from diloco_fleet.planning.site_shards import SiteShards, SiteSizing
from diloco_fleet.planning.sizing import Hub, MatrixLoad, Sizing
from diloco_fleet.report.plots import new_figure, save_figure
from diloco_fleet.view.learner_table import size
from synchronizer_server.capacity import costs

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_POSITIVE: Final = click.IntRange(min=1)
_COLUMNS: Final = (
    "M", "K", "H", "codec", "goodput", "uptime", "particip.", "measured H", "link/s", "hub/s",
    "memory",
)  # fmt: skip
_LEGEND: Final = """\
M: learners. K: quorum. H: inner steps between merges. goodput: the share of the chips' time that
trains. uptime: the share of time in which any learner trains. particip.: the share of the learners
in a round. link/s, hub/s: traffic of one learner and of all, each way. memory: without shards."""
_VALUES_NOTE: Final = """\
Values for the Helm chart, computed by `diloco plan` for a model that is trained with AdamW in fp32.
Give `diloco up` or Helm a second file, with your image, command, checkpoints.location and
snapshots.location. Add the run's length unless it stands below. See docs/helm.md.
A synchronizer with shards gets more memory than the plan's table shows, because snapshots and the
traffic of a site may have to pass through it."""
_SIZES: Final = ("processes", "cores", "memory", "disk", "written/s", "in/s", "out/s")
_PARAMS: Final = {"k": 1e3, "M": 1e6, "B": 1e9, "T": 1e12}
_BYTES: Final = {"MB": 1e6, "GB": 1e9, "TB": 1e12}
_REMEDIES: Final = {
    "memory": "more --shard-memory",
    "cpu": "a higher -H",
    "link": "a faster --shard-link",
}
_RANK_REMEDIES: Final = {
    "memory": "more --rank-memory",
    "cores": "more --rank-cores",
    "link": "a faster --rank-link",
}
_MEASURED: Final = {
    "params": costs.MEASURED_PARAMETERS,
    "num_learners": costs.MEASURED_LEARNERS,
    "cpu_ns": costs.CPU_NS,
    "rank_alone": ALONE._asdict(),
    "rank_exchange": EXCHANGE._asdict(),
}
_SIZING_OPTIONS: Final = (
    *("params", "chips", "sites", "step", "link", "latency", "recipe", "total_tokens"),
    *("batch_size", "sequence_length", "learners", "quorums", "intervals", "codecs"),
    *(setting.name for section in (Hub, Hosts) for setting in settings_of(section)),
    *("values_file", "show_all", "as_json", "png", "config"),
)
"""``--help`` lists these first, apart from the options that only shape the simulated failures."""


@click.command(cls=GroupedCommand, main_options=_SIZING_OPTIONS)
@click.option(
    "-M", "--num-learners", "--learners", "learners", type=_POSITIVE, multiple=True,
    help="learners [default: 1 to 64]",
)  # fmt: skip
@click.option("-K", "quorums", type=_POSITIVE, multiple=True, help="quorum [default: 1, M/2, M]")
@click.option(
    "-H",
    "--sync-interval",
    "intervals",
    type=_POSITIVE,
    multiple=True,
    help="sync interval [default: the recipe's, and values that suit the fleet]",
)
@click.option(
    "--codec", "codecs", type=click.Choice(list(CODEC_BITS)), multiple=True,
    help="codec [default: int4; under fast int2 on a slow link; under classic bf16 and int8 too]",
)  # fmt: skip
@click.option("--sites", type=_POSITIVE, help="datacenters that share the learners; sizes relays")
@click.option("--all", "show_all", is_flag=True, help="show all combinations, not the best per M")
@click.option("--json", "as_json", is_flag=True, help="print every combination as JSON")
@click.option("--png", type=click.Path(path_type=Path, dir_okay=False), help="save a plot here")
@click.option(
    "--values", "values_file", type=click.Path(path_type=Path, dir_okay=False),
    help="write values for the Helm chart into this new file; implies --standby",
)  # fmt: skip
@click_options(Hub)
@click_options(Hosts)
@fleet_options(of_run=["outer_optimizer", "total_tokens"])
def command(
    *, learners: Sequence[int], quorums: Sequence[int], intervals: Sequence[int],
    codecs: Sequence[str], sites: int | None, show_all: bool, as_json: bool, png: Path | None,
    values_file: Path | None, config: Path | None, **flags: object,
) -> None:  # fmt: skip
    """Compare ways to divide chips into learners, and size the hub and the ranks.

    For example: diloco plan --params 70e9 --chips 600000 --link 10Gbit. Repeat -M, -K, -H or
    --codec to choose what is compared. Give each once to size a run that you have chosen.
    """
    # These count as given, so that the plan has the P of a run with the same flags.
    compared = {
        "sync_interval": min(intervals, default=None),
        "codec_up": min(codecs, default=None),
    }
    model, loaded = load_fleet(flags | compared, config)
    run = loaded.value
    if values_file is not None:
        _check_values_file(values_file, model, flags)
        flags["standby"] = True
    hub = load_settings(Hub, flags=flags, environ={}).value
    hosts = load_settings(Hosts, flags=flags, environ={}).value
    # A pod's limit includes the margin, and must stay within --shard-memory.
    usable = replace(hub, shard_memory=hub.shard_memory / MARGIN) if values_file else hub
    counts = sorted(set(learners))
    survey = Survey(
        model, run, hosts, usable, sites, counts, quorums, intervals, codecs, given_in(loaded)
    )
    options = []
    with Console(stderr=True).status("simulating") as status:
        for option in survey.options(exhaustive=show_all or as_json):
            status.update(f"simulating M = {option.num_learners}")
            options.append(option)
    if not options:
        raise conflict("no M is as large as -K and --stragglers need; give a larger -M")
    plan = Plan(survey, options)
    assumed = _assumptions(model, run, hub, hosts)
    if as_json:
        click.echo(json.dumps(_document(plan), indent=2))
    else:
        click.echo(f"{assumed}\nThis is for the recipe {run.recipe}.\n")
        _print(plan, show_all=show_all)
    if png is not None:
        save_figure(_draw(model, plan.options, plan.best), png)
    if values_file is not None:
        _write_values(values_file, plan, assumed)
        click.echo(f"\nThe values for the Helm chart are in {values_file}.", err=as_json)


def _document(plan: Plan) -> dict[str, object]:
    parts = {"rank": asdict(plan.sized.rank), "site": plan.site and asdict(plan.site)}
    return {
        "recipe": plan.run.recipe,
        "recommended": plan.best and asdict(plan.best),
        "flags": plan.best and _flags(plan),
        "reasons": plan.best and explain_choice(plan, plan.best),
        "options": [asdict(x) for x in plan.options],
        "sizing": asdict(plan.sizing) | parts,
        "site_shards": plan.site_shards and _site_shards_document(plan.site_shards),
        "unused_chips": plan.unused_chips,
        "open_files": open_files.limit_for(plan.num_connections),
        "measured": _MEASURED,
        **({"days": plan.days()} if plan.run.total_tokens else {}),
    }


def _site_shards_document(layout: SiteShards) -> dict[str, object]:
    return {
        "sync_interval": layout.run.sync_interval,
        "codec": layout.run.codec_up,
        "flags": _synchronizer_flags(layout.run),
        **{name: value for name, value in asdict(layout).items() if name != "run"},
    }


def _synchronizer_flags(run: RunSettings) -> list[str]:
    return run_flags(run, without=asdict(run).keys() - chosen_settings(run))


def _learner_flags(run: RunSettings) -> list[str]:
    return [x for name, value in learner_settings(run).items() for x in (f"--{name}", value)]


def _flags(plan: Plan) -> list[str]:
    """Returns the flags that give `diloco run` the chosen settings and the sized hub."""
    flags = _synchronizer_flags(plan.chosen) + _learner_flags(plan.chosen)
    if plan.sizing.shard:
        flags += ["--shards", str(plan.sizing.num_shards)]
    if plan.hub.standby:
        flags.append("--standby")
    return flags


def _caveats(plan: Plan) -> Iterator[str]:
    """Yields a paragraph each on islands that shrink, idle chips or links, and open files."""
    model = plan.model
    sized = plan.sized
    if model.elastic and model.num_slices(model.chips / plan.sized.num_learners) > 1:
        yield (
            "The goodput assumes that a learner trains on without a failed slice, after "
            f"--downscale {model.downscale:g} s. That needs data leases, and min_nodes or the "
            "chart's learner.minPods. Otherwise pass --no-elastic."
        )
    if unused := plan.unused_chips:
        yield (
            f"With one chip per rank, M = {sized.num_learners} learners of "
            f"{sized.rank.num_ranks:,} ranks leave {unused:,} of the {model.chips:,.0f} chips "
            "unused. To use all, make M times the ranks equal --chips."
        )
    if sized.usable_bits_per_s < model.link:
        yield (
            f"At a round trip of {with_unit(2 * model.latency, TIME)}, a learner's connections "
            f"fill only {_per_s(sized.usable_bits_per_s)} of its link, which the table "
            "takes into account. More --shards add connections."
        )
    count = plan.num_connections
    if (limit := open_files.limit_for(count)) > open_files.USUAL_LIMIT:
        yield (
            f"Each process of the hub takes about {count:,} connections, so it needs a hard limit "
            f"of {limit:,} open files. `diloco doctor` shows the limit of a machine."
        )


def _length_text(plan: Plan) -> str:
    model = plan.model
    if (days := plan.days()) is None:
        return "No step was completed, so the run's days are unknown; give a longer --duration."
    time = f"{days:,.1f} days" if days >= 1 else f"{24 * days:.2g} hours"
    return textwrap.fill(
        f"{with_unit(plan.run.total_tokens, TOKENS)} tokens take {time} with M = "
        f"{plan.sized.num_learners}, including failures, if each learner trains --batch-size "
        f"{model.batch_size} times --sequence-length {model.sequence_length} tokens per step.",
        100,
        break_on_hyphens=False,
    )


def _print(plan: Plan, *, show_all: bool) -> None:
    options = plan.options
    best = plan.best
    # A fixed width keeps a narrow terminal from truncating numbers.
    Console(width=160).print(_table(options if show_all else best_of_each(options), best))
    click.echo(f"\n{_LEGEND}\n\n{_advice(plan.model, options, best)}")
    if best is not None:
        for reason in explain_choice(plan, best):
            click.echo(textwrap.fill(f"- {reason}", 100, subsequent_indent="  "))
        click.echo(f"Flags for `diloco run`:\n  {shlex.join(_flags(plan))}")
    click.echo(f"\n{_shards_text(plan.sizing, plan.run)}\n")
    Console(width=160).print(_sizing_table(plan.sizing))
    click.echo(f"\n{_rank_text(plan.sized.rank, plan.hosts)}\n")
    for text in _caveats(plan):
        click.echo(f"{textwrap.fill(text, 100, break_on_hyphens=False)}\n")
    if plan.site is not None:
        click.echo(f"{_site_text(plan.site)}\n")
    if plan.site_shards is not None:
        _print_site_shards(plan.site_shards)
    if plan.run.total_tokens:
        click.echo(f"{_length_text(plan)}\n")
    click.echo(_sources_text(plan.sizing))


def _print_site_shards(layout: SiteShards) -> None:
    sizing = layout.sizing
    click.echo(f"{_site_shards_text(layout)}\n")
    Console(width=160).print(_sizing_table(sizing))
    flags = shlex.join(_synchronizer_flags(layout.run))
    click.echo(
        f"\nFlags for `diloco-synchronizer serve`, beside its {sizing.num_shards} "
        f"--shard-addresses:\n  {flags}"
    )
    if threads := sizing.matrices.threads:
        click.echo(f"Flags for each `diloco-synchronizer shard`:\n  --threads {threads}")
    if of_learners := _learner_flags(layout.run):
        click.echo(f"Flags for each learner:\n  {shlex.join(of_learners)}")
    click.echo()


def _check_values_file(path: Path, model: FleetModel, flags: Mapping[str, object]) -> None:
    if os.path.lexists(path):
        why = f"{path} exists and may hold your changes; remove it, or give --values another name"
    elif not os.path.isdir(path.parent):
        why = f"there is no folder {path.parent}; create it, or give --values another name"
    elif model.chips == FleetModel().chips and flags["chips"] is None:
        why = "--values needs the size of your fleet; give --chips, and your --params and --step"
    elif flags["standby"] is False:
        why = "the chart always runs a standby; remove --no-standby or --values"
    else:
        return
    raise conflict(why)


def _write_values(path: Path, plan: Plan, assumed: str) -> None:
    sizing = plan.sizing
    if sizing.shortages() or plan.best is None:
        why = "no option is recommended; try a faster --link, a higher -H or more --ranks"
        if sizing.shortages():
            needed = max(sizing.shards_needed.values())
            why = f"the hub needs {needed} shards; give more --shards, larger ones, or a higher -H"
        raise conflict(f"no values were written, because {why}")
    assumed = textwrap.fill(assumed, 98, break_on_hyphens=False)
    text = textwrap.indent(f"{_VALUES_NOTE}\n{assumed}\n", "# ")
    text += yaml.safe_dump(chart_values(plan), sort_keys=False, default_flow_style=None, width=100)
    write_atomically(path, lambda temporary: temporary.write_text(text))


def _assumptions(model: FleetModel, run: RunSettings, hub: Hub, hosts: Hosts) -> str:
    flags = {
        "params": with_unit(model.params, _PARAMS),
        "chips": f"{model.chips:.0f}",
        "mtbi": with_unit(model.mtbi, TIME),
        "step": with_unit(model.step, TIME),
        "link": with_unit(model.link, RATE),
        "latency": with_unit(model.latency, TIME),
        "recipe": run.recipe,
        "outer-optimizer": run.outer_optimizer,
        "shard-memory": with_unit(hub.shard_memory, _BYTES),
        "shard-link": with_unit(hub.shard_link, RATE),
        **({"hub-link": with_unit(hub.hub_link, RATE)} if hub.hub_link < math.inf else {}),
        **({"ranks": hosts.ranks} if hosts.ranks else {}),
        **({"ranks-per-replica": hosts.ranks_per_replica} if hosts.ranks_per_replica else {}),
        "gpus-per-node": hosts.gpus_per_node,
        "rank-memory": with_unit(hosts.rank_memory, _BYTES),
        "rank-cores": f"{hosts.rank_cores:g}",
        "rank-link": with_unit(hosts.rank_link, RATE),
    }
    given = " ".join(f"--{name} {value}" for name, value in flags.items())
    given += "" if hosts.rank_routes else " --no-rank-routes"
    return f"Assuming {given} {'--standby' if hub.standby else '--no-standby'}"


def _table(options: Sequence[Option], best: Option | None) -> Table:
    table = Table(*(Column(x, justify="right") for x in _COLUMNS), "", box=None, pad_edge=False)
    for x in options:
        table.add_row(
            *map(str, (x.num_learners, x.quorum, x.sync_interval, x.codec)),
            f"{x.goodput:.1%}",
            f"{x.uptime:.2%}",
            "-" if x.participation is None else f"{x.participation:.2f}",
            "-" if x.measured_h is None else f"{x.measured_h:.1f}",
            with_unit(x.link_bits_per_s, RATE),
            with_unit(x.link_bits_per_s * x.num_learners, RATE),
            size(round(x.synchronizer_bytes)),
            "recommended" if x is best else x.objection,
            style="bold" if x is best else None,
        )
    return table


def _advice(model: FleetModel, options: Sequence[Option], best: Option | None) -> str:
    if best is not None and len(options) == 1:
        return "These settings fit the link and the ranks."
    if best is not None:
        return (
            f"Recommended: num_learners = {best.num_learners}, quorum = {best.quorum}, "
            f"sync_interval = {best.sync_interval}, codec {best.codec}."
        )
    if all(x.objection.startswith("ranks lack") for x in options):
        return (
            "Nothing is recommended, because the ranks cannot sustain any option.\n"
            "Try more --ranks, a higher -H, or more of what the last column says that they lack."
        )
    if all(x.objection.startswith(("shards", "round trip")) for x in options):
        return (
            "Nothing is recommended, because the hub is too small or too far for every option.\n"
            "Try more --shards, larger ones, or a higher -H."
        )
    if all(x.objection.startswith("hub's link") for x in options):
        return "Nothing is recommended. Try a faster --hub-link, a smaller --codec or a higher -H."
    if all(x.num_fragments > x.sync_interval for x in options):
        return (
            "Nothing is recommended, and there are more fragments than H has "
            f"steps.\nTry --num-fragments {options[0].sync_interval}, or a higher -H."
        )
    return (
        f"Nothing is recommended at --link {model.link:g} bit/s; the last column gives the reason."
        "\nTry a faster link, a higher -H, more --num-fragments, or more ranks per learner."
    )


def _shards_text(sizing: Sizing, run: RunSettings) -> str:
    needed = sizing.shards_needed
    count = sizing.num_shards
    answer = "no shards" if count == 1 else f"{count} shards"
    if count > 1 and sizing.num_replicas > 1:
        answer += " each for the leader and the standby"
    text = (
        f"{with_unit(sizing.params, _PARAMS)} parameters, M = {sizing.num_learners}, "
        f"{sizing.codec}, a sync every {sizing.sync_s:g} s: {answer}.\n"
        f"Processes needed for memory: {needed['memory']}, for CPU: {needed['cpu']}, for the link: "
        f"{needed['link']}."
    )
    if sizing.matrices.threads:
        text += f"\n{_matrices_text(sizing.matrices, run)}"
    if shared := round(sizing.shared_snapshot_bytes):
        text += (
            f"\nSnapshots take {size(shared)} more, in a folder or bucket that all shards reach."
        )
    if not (remedies := [_REMEDIES[name] for name in sizing.shortages()]):
        return text
    more = [] if max(needed.values()) > MAX_SHARDS else ["more --shards"]
    return f"{text}\nThat is too few. Give {', or '.join([*more, ' and '.join(remedies)])}."


def _matrices_text(load: MatrixLoad, run: RunSettings) -> str:
    holder = "each shard" if load.bits_per_s else "the synchronizer"
    text = (
        f"Assuming --width {load.width}, flattening keeps {load.busy_cores:.1f} more cores busy. "
        f"Start {holder} with --threads {load.threads}, for which the table includes cores; "
        f"flattening then adds {load.round_s:.1f} s to a round. These figures assume AVX-512; "
        "a processor without it or AVX2 takes up to six times as long."
    )
    if load.bits_per_s:
        rate = _per_s(load.bits_per_s)
        text += f" Beside the table's traffic, a shard exchanges {rate} with the others."
    if run.recipe != CLASSIC:
        text += (
            " With fewer cores or slower links, the leader may warn and step as Nesterov does, so "
            "the run keeps its speed but learns less per token."
        )
    return textwrap.fill(text, 100, break_on_hyphens=False)


def _sizing_table(sizing: Sizing) -> Table:
    table = Table("", *(Column(x, justify="right") for x in _SIZES), box=None, pad_edge=False)
    replicas = sizing.num_replicas
    shards = replicas * sizing.num_shards if sizing.shard else 0
    for name, count, x in (
        ("each synchronizer", replicas, sizing.synchronizer),
        ("each shard", shards, sizing.shard),
        ("total", replicas + shards, sizing.total),
    ):
        if x is not None:
            sizes = (x.memory_bytes, x.disk_bytes, x.written_bytes_per_s)
            table.add_row(
                *map(str, (name, count, x.cores)),
                *(size(round(value)) if value else "-" for value in sizes),
                *(with_unit(y, RATE) if y else "-" for y in (x.in_bits_per_s, x.out_bits_per_s)),
            )
    return table


def _rank_text(rank: RankLoad, hosts: Hosts) -> str:
    who = "A learner of one rank"
    if rank.num_ranks > 1:
        who = f"The busiest of a learner's {rank.num_ranks:,} ranks"
    text = (
        f"{who} needs {size(round(rank.memory_bytes))} of host memory and {rank.busy_cores:.2g} "
        f"busy cores beside training, and {_per_s(rank.hub_bits_per_s)} to the "
        "synchronizer"
    )
    if rank.island_bits_per_s:
        text += f" and {_per_s(rank.island_bits_per_s)} to the other ranks"
    if rank.machine_bits_per_s:
        rate = _per_s(rank.machine_bits_per_s)
        text += f". Its machine receives {rate} from the learner's other machines"
    text += (
        f". Its fragments in flight take at most {size(round(rank.device_bytes))} on its GPU, and "
        f"pin at most {size(round(rank.pinned_bytes))} more on the host"
    )
    text = textwrap.fill(f"{text}.", 100)
    if not (lacking := rank.shortages(hosts)):
        return text
    remedies = [" and ".join(_RANK_REMEDIES[name] for name in lacking)]
    remedies += [] if "memory" in lacking else ["a higher -H"]
    more_ranks = "more --ranks-per-replica" if hosts.ranks_per_replica else "more --ranks"
    remedies += [more_ranks if hosts.rank_routes else "every rank a route"]
    return f"{text}\nThe ranks cannot sustain that. Give {', or '.join(remedies)}."


def _per_s(bits_per_s: float) -> str:
    return f"{with_unit(bits_per_s, RATE)}/s"


def _site_text(site: SiteSizing) -> str:
    direct = _per_s(site.direct_bits_per_s)
    if site.num_learners == 1:
        return f"A site with one learner needs no relay. Its link carries {direct} each way."
    relay = site.relay
    count = site.num_relays
    up = _per_s(site.up_bits_per_s)
    down = _per_s(site.down_bits_per_s)
    local = _per_s(max(relay.in_bits_per_s, relay.out_bits_per_s))
    text = (
        f"A site with {site.num_learners} of the learners needs "
        f"{f'{count} relays, each' if count > 1 else 'one relay'} with "
        f"{size(round(relay.memory_bytes))} of memory, {relay.cores} "
        f"core{'s' if relay.cores > 1 else ''} and {local}. Its link to the hub then carries {up} "
        f"up and {down} down, instead of {direct} each way. The hub is sized for a time without "
        "relays, but --hub-link counts on them."
    )
    return textwrap.fill(text, 100)


def _site_shards_text(layout: SiteShards) -> str:
    run = layout.run
    count = layout.shards_per_site
    text = (
        f"The hub's link is its limit: H = {run.sync_interval} in {run.codec_up} needs "
        f"{_per_s(layout.hub_bits_per_s)}. With {f'{count} shards' if count > 1 else 'a shard'} at "
        f"each of the {layout.num_sites} sites instead, a site's link carries "
        f"{_per_s(layout.site_bits_per_s)} each way."
    )
    if layout.flattening_bits_per_s:
        text += f" Flattening adds {_per_s(layout.flattening_bits_per_s)} between the shards."
    if not layout.can_flatten:
        text += (
            " That comes in bursts which --link cannot carry in time, so this layout needs "
            f"--outer-optimizer {run.outer_optimizer}, which learns less per token."
        )
    text += (
        " The loss of any site then stops merging, unless a standby runs elsewhere and receives "
        f"{_per_s(layout.standby_bits_per_s)}. See docs/scale-out.md#a-shard-at-each-site."
    )
    return textwrap.fill(text, 100, break_on_hyphens=False)


def _sources_text(sizing: Sizing) -> str:
    unit = sizing.unit_costs
    cpu = " and ".join(f"{y:g} ns in {x}" for x, y in costs.CPU_NS.items())
    sharding = ""
    if sizing.shard:
        sharding = f" Dividing the work among shards keeps {sizing.sharding_cores:.1f} cores busy."
    paragraphs = (
        (
            f"Measured with {with_unit(costs.MEASURED_PARAMETERS, _PARAMS)} parameters, "
            f"{costs.MEASURED_LEARNERS} learners and no shards: CPU of {cpu} per parameter and "
            "sync. The same runs confirm the formulas for memory and disk writes."
        ),
        (
            f"Computed for this run: each parameter needs {unit.memory_bytes:.1f} bytes of memory "
            f"and {unit.store_bytes:.0f} of disk. In each sync, it takes {unit.cpu_ns:.1f} ns of "
            f"CPU and writes {unit.written_bytes:.1f} bytes. The table follows from these"
            f"{', and from the flattening' if sizing.matrices.threads else ''}.{sharding}"
        ),
        (
            f"Per parameter in int4, one rank alone takes {ALONE.memory_bytes:g} bytes and "
            f"{ALONE.cpu_ns:g} ns per sync. The exchange between ranks adds "
            f"{EXCHANGE.memory_bytes:g} bytes and {EXCHANGE.cpu_ns:g} ns, and they divide the sum. "
            f"The copy for a checkpoint adds {STATE_COPY_BYTES} bytes, as with AdamW in fp32."
        ),
    )
    return "\n".join(textwrap.fill(x, 100) for x in paragraphs)


def _draw(model: FleetModel, options: Sequence[Option], best: Option | None) -> Figure:
    figure = new_figure(12, 3.8)
    chips, params = (with_unit(count, COUNT) for count in (model.chips, model.params))
    figure.suptitle(f"{chips} chips, {params} parameters")
    time, link, memory = figure.subplots(1, 3)
    rows = best_of_each(options)
    counts = [x.num_learners for x in rows]
    time.plot(counts, [100 * x.goodput for x in rows], "o-", label="goodput")
    time.plot(counts, [100 * x.uptime for x in rows], "s-", label="uptime")
    if best is not None:
        time.axvline(best.num_learners, color="black", linestyle=":", label="recommended")
    intervals = sorted({x.sync_interval for x in options})
    for codec in dict.fromkeys(x.codec for x in options):
        rates = {x.sync_interval: x.link_bits_per_s / 1e9 for x in options if x.codec == codec}
        sizes = {x.num_learners: x.synchronizer_bytes / 1e9 for x in options if x.codec == codec}
        link.semilogy(*zip(*sorted(rates.items()), strict=True), "o-", label=codec)
        memory.plot(*zip(*sorted(sizes.items()), strict=True), "o-", label=codec)
    link.axhline(model.link / 1e9, color="black", linestyle=":", label="your link")
    for axes, ticks, x_label, y_label in (
        (time, counts, "learners, M", "%"),
        (link, intervals, "inner steps between merges, H", "Gbit/s per learner, each way"),
        (memory, counts, "learners, M", "memory of a synchronizer, GB"),
    ):
        axes.set_xscale("log", base=2)
        axes.set(xlabel=x_label, ylabel=y_label, xticks=ticks, xticklabels=ticks)
        axes.grid(visible=True, alpha=0.3)
        axes.legend()
    return figure
