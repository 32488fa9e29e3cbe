"""`diloco simulate` and `diloco plan`, as their users call them."""

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from decoupled_diloco.settings import RunSettings
from diloco_fleet.cli import main
from diloco_fleet.commands import run as run_command
from diloco_fleet.local.settings import resolve
from diloco_fleet.replay.stats import stats_of
from synchronizer_server.tape.reader import Tape

PLAN = "plan --chips 600000 --mtbi 1y --params 5e9 --link 1Gbit --duration 2h"
SMALL = "plan --duration 5min --params 100M --chips 8"


@pytest.fixture
def diloco(capsys, monkeypatch, tmp_path) -> Callable[..., str]:
    monkeypatch.chdir(tmp_path)

    def call(line: str, code: int = 0) -> str:
        with pytest.raises(SystemExit) as ended:
            main(line.split())
        printed = capsys.readouterr()
        assert ended.value.code == code, printed.err
        return printed.err if code else printed.out

    return call


def test_quantities_have_units_in_flags_variables_and_files(diloco, monkeypatch, tmp_path) -> None:
    (tmp_path / "f.toml").write_text('[model]\nchips = "1k"\nduration = "2min"\n[run]\nquorum = 2')
    assert "1k chips, M = 4, K = 2, 2min" in diloco("simulate --config f.toml")
    monkeypatch.setenv("DILOCOSIM_CHIPS", "2.4m")
    assert "2.4m chips" in diloco("simulate --config f.toml")
    assert "300k chips" in diloco("simulate --config f.toml --chips 3e5 --latency 40ms")


def test_goodput_stands_beside_participation_measured_h_and_baselines(diloco) -> None:
    text = diloco("simulate --duration 5min --baselines --mode exact")
    for words in ("goodput", "participation", "measured H", "events/s", "Streaming DiLoCo"):
        assert words in text


def test_tape_matches_the_simulations_counts(diloco, tmp_path) -> None:
    line = "simulate --duration 5min --crash-every 3min --failover-every 2min --tape t --json"
    merging = json.loads(diloco(line))["merging"]
    stats = stats_of(Tape(tmp_path / "t"))
    assert stats.measured_h == pytest.approx(merging["measured_h"])
    assert stats.participation == pytest.approx(merging["participation"], abs=0.02)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("simulate --link 1GB", "one of kbit, Mbit, Gbit"),
        ("simulate --mtbi nan", "mtbi is nan"),
        ("simulate --duration 1y --step 1ms", "shorten duration"),
        ("simulate --duration 9 --codec-up zip", "one of fp32, bf16"),
        ("simulate --duration 9 --tape no/where", "cannot be written"),
        ("simulate --chips 2", "between stragglers (0) and chips (2)"),
        ("plan -M 2 -K 3", "give a larger -M"),
        ("plan --chips 8 --ranks 16", "needs 16 chips"),
        ("plan --chips 8 -M 4 --ranks 4", "needs 16 chips"),
        ("plan --shard-memory 64", "with a unit, such as 64GiB"),
        ("plan --shard-memory 1Gbit", "one of MB, GB"),
        ("plan --shard-link nan", "such as 10Gbit"),
        ("plan --duration 1h -M 2 -K 1 -H 24 --sites 3", "fewer sites"),
        ("plan --chips 32 --sites 33", "the chips suffice for 32 learners"),
        ("plan --hub-link nan", "such as 10Gbit"),
        ("plan --shards 0", "between 1 and 256"),
    ],
)
def test_invalid_input_is_refused_in_one_line(diloco, line: str, words: str) -> None:
    [error] = diloco(line, 74 if "--tape" in line else 64).splitlines()
    assert words in error


def test_the_plan_recommends_what_fits_the_link(diloco) -> None:
    plan = json.loads(diloco(f"{PLAN} -M 1 -M 4 -K 1 -H 24 -H 48 --recipe classic --json"))
    assert len(plan["options"]) == 2 * 2 * 3
    assert plan["options"][0]["objection"] == "link too slow"
    best = plan["recommended"]
    assert (best["num_learners"], best["sync_interval"], best["codec"]) == (4, 24, "int8")
    assert best["link_bits_per_s"] == pytest.approx(5e9 * 8.125 / 48)


def test_the_plan_gives_every_site_equally_many_learners(diloco) -> None:
    plan = json.loads(diloco("plan --duration 5min --params 100M --chips 24 --sites 3 -K 1 --json"))
    assert {x["num_learners"] for x in plan["options"]} == {3, 4, 6, 8, 12, 16, 24}
    assert plan["recommended"]["num_learners"] == 3


def test_the_plan_still_writes_values_for_sites_with_unequal_nodes(diloco) -> None:
    diloco("plan --duration 5min --params 100M --chips 32 --sites 3 -K 1 --values plan.yaml")
    values = yaml.safe_load(Path("plan.yaml").read_text())
    assert values["datacenters"] == {"dc-1": 2, "dc-2": 1, "dc-3": 1}


def test_the_plan_reads_the_run_file_of_a_new_project(diloco) -> None:
    Path("train.py").touch()
    diloco("init train.py --total-tokens 20B")
    text = diloco(f"{SMALL} -M 2 -K 1 --config run.toml")
    assert "20B tokens take" in text
    assert "--data-mode" not in text


def test_reliable_chips_are_not_split_into_learners(diloco, tmp_path) -> None:
    text = diloco("plan --chips 8 --params 1B --duration 1h --png plan.png --recipe classic")
    assert "num_learners = 1, quorum = 1, sync_interval = 24" in text
    assert "19.0 GB" in text, "8 learners in bf16: 0.3 GB and 18.67 bytes per parameter"
    assert "iB" not in text, "both tables use decimal units"
    assert (tmp_path / "plan.png").read_bytes().startswith(b"\x89PNG")


def test_the_default_plan_and_its_values_have_the_recipe_of_a_new_run(diloco, tmp_path) -> None:
    text = diloco("plan --chips 8 --params 1B --duration 1h -M 2 -K 1 --values plan.yaml")
    assert "the recipe auto" in text
    assert re.search(r"flattening keeps .* cores busy.*With fewer cores", " ".join(text.split()))
    values = yaml.safe_load((tmp_path / "plan.yaml").read_text())["run"]
    run = resolve(values | {"total_global_steps": 0}, {}, None, default_run_id="run").run.value
    assert run == RunSettings()


@pytest.mark.parametrize(
    ("flags", "interval", "fragments", "codec"),
    [
        ("", 4, 4, "int4"),
        ("--link 80Mbit", 6, 6, "int4"),
        ("--speed-spread 1", 6, 6, "int4"),
        ("--shard-memory 2.4GB", 12, 12, "int4"),
        ("--shard-memory 2.4GB --shards 2", 4, 4, "int4"),
        ("--num-fragments 12", 12, 12, "int4"),
        ("--link 12Mbit", 12, 12, "int2"),
        ("--link 6Mbit", 24, 12, "int2"),
        ("--link 12Mbit --codec int4", 24, 12, "int4"),
    ],
)
def test_diloco_run_takes_the_h_and_codec_that_the_plan_chooses(
    diloco, flags, interval, fragments, codec
) -> None:
    text = diloco(f"{SMALL} -M 8 -K 1 --total-tokens 9B {flags}")
    [printed] = re.findall(r"^  (--.*)", text, re.MULTILINE)
    given = run_command.command.make_context("run", printed.split()).params
    assert given["recover"] == ("checkpoint" if interval < 12 else None)
    assert resolve(given, {}, None, default_run_id="run").run.value == RunSettings.from_recipe(
        num_learners=8,
        total_tokens=9 * 10**9,
        sync_interval=interval,
        num_fragments=fragments,
        codec_up=codec,
        codec_down=codec,
    )


@pytest.mark.parametrize(
    "flags",
    [
        "-M 8",
        "-M 8 --total-tokens 80B",
        "-M 4 --total-tokens 1B",
        "-M 8 --total-tokens 1B --recipe finetune",
    ],
)
def test_long_runs_few_learners_and_other_recipes_keep_their_h(diloco, flags) -> None:
    plan = json.loads(diloco(f"{SMALL} -K 1 {flags} --json"))
    assert "--sync-interval 12 " in " ".join(plan["flags"])


def test_the_plans_flags_start_the_hub_that_it_has_sized(diloco) -> None:
    plan = json.loads(diloco(f"{SMALL} -M 2 -K 1 --shards 3 --standby --json"))
    assert plan["flags"][-3:] == ["--shards", "3", "--standby"]


def test_a_short_h_is_told_to_take_fewer_fragments(diloco) -> None:
    command = f"{SMALL} -M 2 -K 1 -H 4"
    assert "Try --num-fragments 4" in diloco(f"{command} --num-fragments 12")
    assert "Nothing is recommended" not in diloco(command)


FOUR_SITES = "plan --duration 5min --params 8B --chips 64 -M 4 -K 1 --step 4"


def test_a_shard_at_each_site_is_offered_where_the_hubs_link_is_the_limit(diloco) -> None:
    plan = json.loads(diloco(f"{FOUR_SITES} --link 2Gbit --hub-link 2Gbit --json"))
    first, offer = plan["options"][0], plan["site_shards"]
    assert (first["objection"], plan["recommended"]["codec"]) == ("hub's link too slow", "int2")
    assert (offer["sync_interval"], offer["codec"], offer["can_flatten"]) == (12, "int4", True)
    assert offer["hub_bits_per_s"] == pytest.approx(4 * first["link_bits_per_s"])
    assert offer["site_bits_per_s"] == pytest.approx(1.5 * first["link_bits_per_s"])
    assert "at each of" not in " ".join(diloco(f"{FOUR_SITES} --hub-link 4Gbit").split())


def test_the_offer_says_when_flattening_does_not_fit_between_the_sites(diloco) -> None:
    text = " ".join(diloco(f"{FOUR_SITES} --params 100M --link 20Mbit --hub-link 20Mbit").split())
    for words in ("a shard at each of the 4 sites", "--outer-optimizer nesterov", "stops merging"):
        assert words in text
    assert "each shard 4 1 " in text, "without flattening, a shard needs one core"
    assert "--outer-optimizer nesterov" in text.partition("`diloco-synchronizer serve`")[2]


def test_the_offer_has_its_own_sizes_and_flags(diloco) -> None:
    command = f"{FOUR_SITES} --shard-link 300Mbit --total-tokens 1B --recipe finetune --json"
    offer = json.loads(diloco(command))["site_shards"]
    assert offer["sizing"]["num_shards"] == 4 * offer["shards_per_site"]
    assert offer["sizing"]["shard"]["out_bits_per_s"] < 300e6
    assert "--total-tokens 1000000000" in " ".join(offer["flags"])


def test_no_offer_has_an_h_that_the_ranks_cannot_sustain(diloco) -> None:
    plan = json.loads(diloco(f"{FOUR_SITES} --hub-link 2Gbit --rank-cores 0.1 --json"))
    assert plan["recommended"]["sync_interval"] == 24
    assert plan["site_shards"] is None


@pytest.mark.parametrize("flags", ["--scavenged 4", "-M 8 --sites 4 --outer-optimizer heloco"])
def test_the_hubs_link_carries_every_push_that_no_relay_sums(diloco, flags) -> None:
    command = f"{FOUR_SITES} --recipe fast -H 12 --codec int4 --hub-link 4Gbit {flags} --json"
    assert json.loads(diloco(command))["options"][-1]["objection"] == "hub's link too slow"


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (FOUR_SITES, "H = 12 in int4 fits"),
        (f"{FOUR_SITES} --hub-link 2Gbit", "H = 12 in int4 is ruled out (hub's link too slow)"),
        (f"{SMALL} -M 8 -K 1 --total-tokens 1M", "H = P = 4 lowers the loss"),
        ("plan --duration 1h -M 1 -M 8 -K 1", "M = 1 has a goodput of only"),
    ],
)
def test_the_plan_says_why_it_recommends_an_option(diloco, command, reason) -> None:
    assert reason in " ".join(diloco(command).split())


@pytest.mark.parametrize(
    ("flags", "shrinks"), [("", True), ("--no-elastic", False), ("--chips 8192", False)]
)
def test_the_plan_says_when_it_counts_on_islands_that_shrink(diloco, flags, shrinks) -> None:
    assert ("min_nodes" in diloco(f"plan --duration 10m -M 2 -K 1 {flags}")) is shrinks


def test_the_printed_assumptions_are_flags_that_give_the_same_plan(diloco) -> None:
    text = diloco("plan --duration 1h -M 2 --params 7e9 --recipe fast")
    flags = text.splitlines()[0].removeprefix("Assuming ")
    assert "--chips 600000" in flags
    assert diloco(f"plan --duration 1h -M 2 {flags}") == text


def test_the_printed_assumptions_include_the_budgets_of_ranks_and_shards(diloco) -> None:
    budgets = "--ranks 2 --rank-memory 1GB --rank-cores 0.5 --rank-link 1Gbit --shard-memory 8GB"
    budgets += " --ranks-per-replica 1 --gpus-per-node 1"
    text = diloco(f"{SIZED} {budgets} --outer-optimizer nesterov")
    assert diloco(f"{SIZED} {text.splitlines()[0].removeprefix('Assuming ')}") == text


def test_the_plan_compares_only_fleets_whose_ranks_each_have_a_chip(diloco) -> None:
    plan = json.loads(diloco("plan --duration 1h --chips 16 --ranks 8 -K 1 -H 24 --json"))
    assert {x["num_learners"] for x in plan["options"]} == {1, 2}


def test_where_nothing_fits_nothing_is_recommended(diloco) -> None:
    assert "Nothing is recommended" in diloco(f"{PLAN} -M 2 --link 1kbit")


def test_the_link_is_not_blamed_for_what_the_ranks_lack(diloco) -> None:
    output = diloco(f"{SIZED} --params 1e9 --ranks 2 --rank-memory 1GiB")
    assert "Try more --ranks" in output
    assert "faster link" not in output


SIZED = "plan --duration 1h -M 8 -K 1 --recipe classic -H 24 --codec bf16 --step 2 --link 1Tbit"


def test_the_plan_sizes_the_relays_and_the_link_of_a_site(diloco) -> None:
    def site_of(more: str) -> dict:
        return json.loads(diloco(f"{line} {more} --json"))["sizing"]["site"]

    line = "plan --duration 1h -M 7 -K 1 -H 24 --codec bf16 --params 7B --step 40 --sites 2"
    one_learner = 16 * 7e9 / (24 * 40)
    site = site_of("--shard-memory 1TB")
    assert (site["num_learners"], site["num_relays"]) == (4, 1)
    assert site["direct_bits_per_s"] == pytest.approx(4 * one_learner)
    assert site["up_bits_per_s"] == site["down_bits_per_s"] == pytest.approx(one_learner)
    assert 6 * 7e9 < site["relay"]["memory_bytes"] < 10 * 7e9
    divided = site_of("--shard-memory 32GB")
    assert divided["num_relays"] > 1
    assert 16e9 < divided["relay"]["memory_bytes"] <= 32e9
    assert site_of("--outer-optimizer heloco")["up_bits_per_s"] == pytest.approx(4 * one_learner)
    assert "4 of the learners needs one relay" in diloco(f"{line} --shard-memory 1TB")


@pytest.mark.parametrize("params", ["7e9", "7B", "7_000_000_000"])
def test_the_plan_sizes_the_shards_of_a_chosen_run(diloco, params) -> None:
    flags = f"--params {params} --step 4 --shard-memory 16GB --shard-link 5Gbit"
    sizing = json.loads(diloco(f"{SIZED} {flags} --json"))["sizing"]
    assert (sizing["num_shards"], sizing["shards_needed"]["link"]) == (9, 3)
    leader, shard, total = sizing["synchronizer"], sizing["shard"], sizing["total"]
    assert 12 * 7e9 / 9 < shard["memory_bytes"] <= 16e9
    assert shard["in_bits_per_s"] == shard["out_bits_per_s"] == pytest.approx(16 * 7e9 / 108)
    assert (leader["memory_bytes"], leader["disk_bytes"]) == (300e6, 0)
    assert sizing["shared_snapshot_bytes"] == 3 * 12 * 7e9
    assert total["cores"] == leader["cores"] + 9 * shard["cores"]


@pytest.mark.parametrize(
    ("flags", "limit"),
    [("--shard-memory 2GB", "memory"), ("--shard-link 1Gbit", "link"), ("--step 0.2", "cpu")],
)
def test_the_scarcest_resource_decides_the_number_of_shards(diloco, flags, limit) -> None:
    plenty = "--params 1B --step 4 --shard-link 1Tbit"
    sizing = json.loads(diloco(f"{SIZED} {plenty} {flags} --json"))["sizing"]
    needed = sizing["shards_needed"]
    assert sizing["num_shards"] == needed.pop(limit) > 1
    assert set(needed.values()) == {1}


@pytest.mark.parametrize(("name", "more_state"), [("isoloco", 0), ("cgad", 4)])
def test_the_plan_counts_the_costs_of_the_outer_optimizer(diloco, name, more_state) -> None:
    plain, other = (
        json.loads(diloco(f"{SIZED} --outer-optimizer {x} --json"))["sizing"]["unit_costs"]
        for x in ("nesterov", name)
    )
    assert other["cpu_ns"] > plain["cpu_ns"]
    assert more_state < other["memory_bytes"] - plain["memory_bytes"] < more_state + 1
    assert other["written_bytes"] - plain["written_bytes"] == more_state / 16


def test_the_plan_counts_the_work_on_whole_matrices_by_their_width(diloco) -> None:
    def sizing(flags):
        return json.loads(diloco(f"{SIZED} --params 8B --step 4 {flags} --json"))["sizing"]

    plain, whole = sizing(""), sizing("--outer-optimizer isoloco-wide")
    experts = sizing("--outer-optimizer isoloco-wide --width 1024")
    load = whole["matrices"]
    assert (load["width"], whole["sync_s"]) == (4096, 96)
    assert 0 < load["busy_cores"] == 2 * experts["matrices"]["busy_cores"] <= 24
    assert 0 < load["round_s"] <= 4
    assert whole["total"]["cores"] - plain["total"]["cores"] >= load["busy_cores"]
    assert whole["shard"]["memory_bytes"] - plain["shard"]["memory_bytes"] > 4 * 4096 * 14336


def test_a_standby_doubles_the_machines_and_receives_the_log(diloco) -> None:
    alone, paired = (
        json.loads(diloco(f"{SIZED} --params 1B --shards 4 {x} --json"))["sizing"]["total"]
        for x in ("", "--standby")
    )
    assert paired["memory_bytes"] == 2 * alone["memory_bytes"]
    assert paired["out_bits_per_s"] - alone["out_bits_per_s"] == pytest.approx(16e9 / 48)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("--params 100M", "every 48 s: no shards.\n"),
        ("--params 70e9 --standby", "shards each for the leader and the standby"),
        ("--params 70e9 --shards 30", "too few. Give more --shards, or a higher -H."),
        ("--params 70e9 --shard-memory 2GB", "too few. Give more --shard-memory."),
    ],
)
def test_the_plan_names_the_shards_and_the_source_of_its_figures(diloco, flags, words) -> None:
    text = diloco(f"{SIZED} {flags}")
    for expected in (words, "Measured with 100M parameters", "Computed for this run"):
        assert expected in text


FAR = "plan --duration 1h -M 2 -K 1 --params 8e9 --chips 32 --recipe classic --codec int8"


@pytest.mark.parametrize(
    ("flags", "objection"),
    [
        ("--step 2 --shards 6 --latency 200ms", "round trip too long"),
        ("--step 0.5 --shards 2 --shard-memory 1TB --shard-link 1Tbit", "shards lack cpu"),
    ],
)
def test_an_h_that_a_limit_rules_out_gives_way_to_a_higher_one(diloco, flags, objection) -> None:
    plan = json.loads(diloco(f"{FAR} {flags} --json"))
    first = plan["options"][0]
    assert (first["sync_interval"], first["objection"]) == (24, objection)
    assert first["measured_h"] is None
    assert plan["recommended"]["sync_interval"] > 24
    assert "too small or too far" in diloco(f"{FAR} {flags} -H 24")


@pytest.mark.parametrize(
    ("flags", "rate"),
    [("--shards 3", 16 * 168e6), ("--shards 3 --no-rank-routes", 3 * 8 * 168e6)],
)
def test_each_connection_carries_a_send_buffer_per_round_trip(diloco, flags, rate) -> None:
    [option] = json.loads(diloco(f"{FAR} -H 24 --latency 100ms {flags} --json"))["options"]
    assert option["usable_bits_per_s"] == pytest.approx(rate, rel=0.01)


def test_the_round_trips_of_a_relay_slow_short_steps(diloco) -> None:
    line = f"{FAR} -H 24 --params 1M --step 0.3 --latency 100ms --json --sites"
    direct, relayed = (json.loads(diloco(f"{line} {x}"))["options"][0] for x in (2, 1))
    assert direct["measured_h"] == pytest.approx(24, abs=0.5)
    assert relayed["measured_h"] > 27


def test_the_plan_names_unused_chips(diloco) -> None:
    assert "leave 8 of the 32 chips unused" in diloco(f"{FAR} -H 24 --ranks 12")
    assert "unused" not in diloco(f"{FAR} -H 24")


ISLAND = f"{SIZED} --params 70e9"
RELIEVED = 4 * 2**18 * 24
"""The parameters that rank 0 leaves to the other ranks: four slabs of each fragment."""


def rank_of(diloco, flags: str) -> dict[str, float]:
    return json.loads(diloco(f"{ISLAND} {flags} --json"))["sizing"]["rank"]


def test_ranks_divide_a_learners_work_and_pay_for_their_exchange(diloco) -> None:
    one, some, more = (rank_of(diloco, f"--ranks {x}") for x in (1, 8, 64))
    assert one["memory_bytes"] > 4 * 70e9
    assert (one["hub_bits_per_s"], one["island_bits_per_s"]) == (pytest.approx(16 * 70e9 / 48), 0)
    for count, rank in ((8, some), (64, more)):  # The blocks of a rank's own range do not travel.
        assert rank["island_bits_per_s"] == pytest.approx(64 * 70e9 / 48 / count * (1 - 1 / count))
    assert one["busy_cores"] / 8 < some["busy_cores"] < one["busy_cores"] / 2
    for key in ("checkpoint_bytes", "busy_cores", "hub_bits_per_s"):
        assert more[key] == pytest.approx(some[key] / 8)
    per_parameter = [
        (rank["memory_bytes"] - rank["checkpoint_bytes"]) / (70e9 / count + RELIEVED / (count - 1))
        for count, rank in ((8, some), (64, more))
    ]
    assert per_parameter[1] == pytest.approx(per_parameter[0])


def test_a_machine_pays_once_for_the_updates_and_checkpoints_of_its_replicas(diloco) -> None:
    fragment = 4 * 3e9 / 24
    for gpus in (1, 8):
        ranks = f"--ranks {4 * gpus} --gpus-per-node {gpus} --ranks-per-replica 1"
        rank = rank_of(diloco, f"--params 3e9 {ranks}")
        assert rank["machine_bits_per_s"] == pytest.approx(32 * 3e9 / 48 * 3 / 4)
        assert gpus * rank["checkpoint_bytes"] == pytest.approx(12 * 3e9)
        assert rank["device_bytes"] == pytest.approx(2 * fragment + fragment / (4 * gpus))
    assert "whole replicas of 3" in diloco(f"{ISLAND} --ranks 8 --ranks-per-replica 3", code=64)


def test_the_plan_counts_the_fragments_in_flight_of_the_slowest_possible_learner(diloco) -> None:
    rank, fragment = rank_of(diloco, "--ranks 16"), 4 * 70e9 / 24 / 16
    assert rank["device_bytes"] == pytest.approx(3 * fragment)
    assert rank["pinned_bytes"] == pytest.approx(39 * fragment)
    assert rank_of(diloco, "--ranks 8")["device_bytes"] == 3 << 30, "its fragments are streamed"


def test_error_feedback_adds_a_residual_to_each_rank(diloco, tmp_path) -> None:
    (tmp_path / "f.toml").write_text("[run]\nerror_feedback = true")
    plain, fed = (rank_of(diloco, f"--ranks 8 {x}") for x in ("", "--config f.toml"))
    owned = 70e9 / 8 + RELIEVED / 7
    assert fed["memory_bytes"] - plain["memory_bytes"] == pytest.approx(4 * owned)


def test_ranks_beyond_the_slabs_of_a_fragment_do_not_help(diloco) -> None:
    rank = rank_of(diloco, "--params 100M --chips 8000")
    assert (rank["num_ranks"], rank["num_holders"]) == (1000, 16)


@pytest.mark.parametrize(
    ("flags", "objection", "remedy"),
    [
        ("--ranks 64", "", "fit the link and the ranks"),
        ("--ranks 64 --rank-memory 4GB", "ranks lack memory", "Give more --rank-memory"),
        ("--ranks 64 --rank-cores 0.1", "ranks lack cores", "Give more --rank-cores"),
        ("--ranks 64 --rank-link 1Gbit", "ranks lack link", "Give a faster --rank-link"),
        ("--chips 8", "ranks lack memory and cores", "or more --ranks"),
        ("--ranks 64 --no-rank-routes", "ranks lack cores and link", "every rank a route"),
    ],
)
def test_the_plan_recommends_only_what_the_ranks_sustain(diloco, flags, objection, remedy) -> None:
    plan = json.loads(diloco(f"{ISLAND} {flags} --json"))
    assert [x["objection"] for x in plan["options"]] == [objection]
    assert (plan["recommended"] is None) == bool(objection)
    assert remedy in diloco(f"{ISLAND} {flags}")


def test_the_plan_raises_h_until_the_ranks_keep_up(diloco) -> None:
    line = "plan --duration 1h -M 2 -K 1 --recipe classic --codec int4 --params 70e9 --link 1Tbit"
    line += " --json"
    line += " --rank-memory 256GiB --ranks"
    few, many = (json.loads(diloco(f"{line} {x}"))["recommended"] for x in (8, 64))
    assert few["sync_interval"] > many["sync_interval"] == 24
    assert few["rank"]["busy_cores"] <= 1


@pytest.mark.parametrize("flag", ["--ranks 0", "--rank-memory 64", "--rank-cores nan"])
def test_impossible_hosts_are_refused(diloco, flag) -> None:
    assert "CONFIG_INVALID" in diloco(f"{SIZED} {flag}", code=64)


@pytest.mark.parametrize(("params", "flags"), [("1B", "--shards 4"), ("7B", ""), ("70B", "")])
def test_the_sizing_table_of_the_manual_is_what_the_plan_computes(diloco, params, flags) -> None:
    page = Path(__file__).parents[3] / "docs" / "scale-out.md"
    section = page.read_text().partition("## Shards and ranks")[2].partition("\n## ")[0]
    [command] = re.findall(r"^diloco (plan .*)", section, re.MULTILINE)
    line = re.sub(r"--params \S+", f"--params {params} {flags} --json", command)
    sizing = json.loads(diloco(line))["sizing"]
    shard, leader, rank = sizing["shard"], sizing["synchronizer"], sizing["rank"]
    computed = {
        f"Learners, all in {sizing['codec']}": sizing["num_learners"],
        "Seconds per full sync": sizing["sync_s"],
        "Shards": sizing["num_shards"],
        "Cores per shard": shard["cores"],
        "Memory per shard": shard["memory_bytes"],
        "Disk per shard": shard["disk_bytes"],
        "Link per shard, each way": max(shard["in_bits_per_s"], shard["out_bits_per_s"]),
        "Leader's memory": leader["memory_bytes"],
        "Shared storage for snapshots": sizing["shared_snapshot_bytes"],
        "Ranks per learner": rank["num_ranks"],
        "Host memory per rank": rank["memory_bytes"],
        "Busy cores per rank": rank["busy_cores"],
        "A rank's link to the shards": rank["hub_bits_per_s"],
        "A rank's link to the other ranks": rank["island_bits_per_s"],
    }
    lines = re.findall(r"^\|(.*)\|$", section, re.MULTILINE)
    header, _, *rows = ([cell.strip() for cell in x.split("|")] for x in lines)
    stated = {row[0]: row[header.index(f"{params}, computed")] for row in rows}
    assert stated.keys() == computed.keys()
    assert stated == {name: rounded_like(stated[name], x) for name, x in computed.items()}


def rounded_like(cell: str, value: float) -> str:
    """Formats a value with the unit and the decimals of a table's cell."""
    number, _, unit = cell.partition(" ")
    factor = {"": 1, "GB": 1e9, "TB": 1e12, "Gbit/s": 1e9, "Mbit/s": 1e6}[unit]
    return f"{value / factor:.{len(number.partition('.')[2])}f} {unit}".strip()
