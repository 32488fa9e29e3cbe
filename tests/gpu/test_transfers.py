"""Transfers keep their order and their bound however far the device lags."""

import os
from pathlib import Path
from types import ModuleType

import pytest
import torch
from torch import nn

from benchmarks.harness import standin
from benchmarks.harness.standin.observations import HAZARD_LOG
from decoupled_diloco.layout import layout_in
from decoupled_diloco.layout.in_flight import MAX_ON_DEVICE, MAX_STAGED, most_on_device, most_pinned
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import Learner, ModuleParameters
from learner_client.model import side_stream
from learner_client.model.handles import HostCapture
from learner_client.model.transfers import Transfers
from learner_client.sync.carrier import ProcessCarrier
from tests.support.learner.learner_kit import NAME, local_vector, make_settings, train
from tests.support.learner.served_synchronizer import served

pytestmark = pytest.mark.integration

ORDERING_CALLS = (
    "StreamEvent(training).precede(self._outward)",
    "StreamEvent(self._inward).precede(training)",
    "upload.precede(training)",
    "loan.end.precede(loan.owner)",
    "self.arrival.sleep()",
)


def is_sound_without(call: str) -> bool:
    source = Path(side_stream.__file__).read_text(encoding="utf-8")
    assert not call or source.count(call) == 1, "side_stream.py has changed"
    mutant = ModuleType("mutant")
    exec(source.replace(call, "pass") if call else source, vars(mutant))
    mutant.PINNED_BUFFER_ELEMENTS = 8
    standin.events.clear()
    weights = torch.zeros(20, device="cuda")
    side = mutant.SideStream(weights.device)
    side.end_boundary()
    values = torch.randn(4, 20)
    copies = []
    standin.busy(0.05)
    for row in values:
        side.to_device(side.pin([row]), [weights])
        copies += [side.to_host([weights], 20) for _ in range(MAX_ON_DEVICE + 1)]
    values = values.repeat_interleave(MAX_ON_DEVICE + 1, dim=0)
    assert not [x for x in standin.events if x.kind == "wait"]
    found = torch.zeros_like(values)
    for copy, row in zip(copies, found, strict=True):
        copy.read_into(row.split(7))
    torch.accelerator.synchronize()
    return torch.equal(found, values) and not standin.hazards()


def delete_each_call() -> list[bool]:
    del os.environ[HAZARD_LOG]
    return [is_sound_without(call) for call in ("", *ORDERING_CALLS)]


def test_values_arrive_and_each_call_that_orders_the_streams_is_needed(on_standin):
    assert on_standin.run(delete_each_call) == [[True] + [False] * len(ORDERING_CALLS)]


def round_trips(device: str) -> None:
    side_stream.PINNED_BUFFER_ELEMENTS = 64
    model = nn.Sequential(*(nn.Linear(9, 9) for _ in range(12)))
    model[1].bfloat16()
    parameters = ModuleParameters(model)
    last = f"{device}:{max(torch.accelerator.device_count() - 1, 0)}"
    for places in ([device], [device, "cpu", last], ["cpu"], [last]):
        for index, layer in enumerate(model):
            layer.to(places[index % len(places)])
        for fragment in layout_in(make_settings(), parameters.tensors).fragments:
            vector, buffer = torch.randn(2, fragment.num_elements)
            capture = HostCapture(stamp=None, buffer=buffer, vector=buffer)
            if device == "cuda":
                torch.cuda._sleep(10_000_000)
            parameters.stage(fragment, vector + 1 if fragment.index % 2 else vector)
            parameters.write_fragment(fragment, vector)
            parameters.capture(fragment, capture)
            train(model)
            if capture.wait is not None:
                capture.wait()
            assert torch.equal(buffer, parameters.local_view_of(fragment, vector))


def test_a_capture_has_the_update_but_not_the_next_step_wherever_the_layers_move(on_device):
    on_device.run(round_trips, on_device.device)


@torch.no_grad()
def stream_large_fragment() -> int:
    side_stream.PINNED_BUFFER_ELEMENTS = 300
    side_stream.MAX_FLAT_ELEMENTS = 1024
    shapes = [(100, 70), (), (0, 3), (3000,), (5, 5)]
    values = [torch.randn(shape) for shape in shapes]
    weights = [nn.Parameter(x.cuda()) for x in values]
    now = torch.cat([x.flatten() for x in values])
    published, pushed, found = torch.randn(3, len(now))
    transfers = Transfers(weights)
    before = standin.numbers.peak
    for kept, expected in ((pushed, (now - pushed) + published), (None, published)):
        standin.busy(0.01)
        transfers.write(weights, transfers.take_staged(0, published, kept))
        transfers.read(weights, found)()
        assert torch.equal(found, expected)
    return standin.numbers.peak - before


def test_a_large_fragment_keeps_its_bits_in_bounded_device_memory(on_standin):
    (added_bytes,) = on_standin.run(stream_large_fragment)
    assert 0 < added_bytes <= MAX_ON_DEVICE * 1024 * 4


class Recording(ModuleParameters):
    def write_fragment(self, fragment, vector):
        super().write_fragment(fragment, vector)
        self.written = vector.clone()


def kept_steps(device: str, is_subclass: bool) -> None:
    side_stream.PINNED_BUFFER_ELEMENTS = 64
    model = nn.Sequential(*(nn.Linear(9, 9) for _ in range(12)))
    model[1].bfloat16()
    parameters = (Recording if is_subclass else ModuleParameters)(model)
    carrier = ProcessCarrier(parameters)
    for places in ([device], [device, "cpu"]):
        for index, layer in enumerate(model):
            layer.to(places[index % len(places)])
        for fragment in layout_in(make_settings(), parameters.tensors).fragments:
            published, buffer = torch.randn(2, fragment.num_elements)
            pushed = HostCapture(stamp=None, buffer=buffer, vector=buffer)
            carrier.capture(fragment, pushed)
            if pushed.wait is not None:
                pushed.wait()
            train(model, 0.1)
            expected = (carrier.read(fragment) - buffer) + published
            if fragment.index % 3:
                parameters.stage(fragment, published)
            if fragment.index % 3 == 1:
                carrier.stage_pushed(fragment, published, pushed)
            carrier.write(fragment, published, pushed)
            assert torch.equal(carrier.read(fragment), parameters.local_view_of(fragment, expected))
            if is_subclass:
                assert torch.equal(parameters.written, expected)


@pytest.mark.parametrize("is_subclass", [False, True])
def test_a_device_keeps_the_delayed_steps_with_the_same_bits_as_the_host(on_device, is_subclass):
    on_device.run(kept_steps, on_device.device, is_subclass)


def leave_out_samples(learner) -> None:
    """The few weights that a learner samples are as large as the fragments of these models."""
    learner._weights.release()


def peaks_with_kept_steps() -> list[float]:
    count, size, numbers = 12, 32 * 32, standin.numbers
    model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(count))).cuda()
    idle = numbers.memory
    with (
        served(num_fragments=count, sync_interval=count, overlap=2, recipe="fast") as server,
        Learner(model, learner_id=NAME, address=server.address, check_updates=False) as learner,
    ):
        service, counts = server.service, learner._session.exchange.counts
        server.wait(lambda: NAME in service._down)
        leave_out_samples(learner)
        learner.step(num_tokens=1)
        for first in range(1, 9, 2):
            for step in (first, first + 1):
                server.do(lambda x=step: service.pull(NAME, x, x))
                server.wait(lambda x=step: counts.pushes["ACCEPTED"] == x)
                server.do(lambda x=step: service.publish(x, x, torch.ones(size)))
                server.wait(lambda x=step: counts.num_updates == count + x)
            standin.busy(0.05)
            train(model)
            standin.events.clear()
            learner.step(num_tokens=1)
            assert not [x for x in standin.events if x.kind == "wait"], "the host runs ahead"
        peaks = [x / (4 * size) for x in (numbers.peak - idle, numbers.pinned)]
        for p in range(1, 9):
            kept = torch.full((size,), 0.25 * (4 - (p - 1) // 2))
            torch.testing.assert_close(local_vector(learner, p) - service.published[p][1], kept)
    assert numbers.memory == idle
    return peaks


def test_keeping_steps_waits_for_no_device_and_takes_no_more_of_its_memory(on_standin):
    ((on_device, pinned),) = on_standin.run(peaks_with_kept_steps)
    assert 0 < on_device <= most_on_device()
    assert 0 < pinned <= most_pinned(2, keeps_steps=True)


def allocate_for_unequal_fragments() -> tuple[list[int], list[int]]:
    """Returns the sizes of the device's flat vectors from the join on, and of the fragments."""
    # Pairs of these tensors make later fragments larger than the first.
    model = nn.Sequential(*(nn.Linear(32, x, bias=False) for x in (30, 22, 21, 20, 19, 18, 17)))
    allocate, sizes = side_stream.SideStream._allocate, set()

    def record(side, count, portion):
        flats = allocate(side, count, portion)
        sizes.update(flat.untyped_storage().nbytes() // 4 for flat in flats)
        return flats

    side_stream.SideStream._allocate = record
    model.cuda()
    with served(num_fragments=4, sync_interval=4) as server:
        for _ in ("seeds", "returns"):
            with Learner(model, learner_id=NAME, address=server.address) as learner:
                for _ in range(3):
                    learner.step(num_tokens=1)
                layout = learner._session.exchange.layout
    return sorted(sizes), [x.num_elements for x in layout.fragments]


def test_unequal_fragments_share_one_size_that_the_allocator_can_reuse(on_standin):
    ((sizes, fragments),) = on_standin.run(allocate_for_unequal_fragments)
    assert fragments[0] < max(fragments)
    assert sizes == [max(fragments)]


def stage_all() -> list[bool]:
    transfers, vector = Transfers(), torch.ones(16)
    transfers.write([vector.cuda()], transfers.pin(vector))
    for fragment in range(MAX_STAGED + 1):
        transfers.stage(fragment, vector)
    return [bool(transfers.take_staged(x, vector).buffers) for x in range(MAX_STAGED + 1)]


def test_only_the_first_updates_are_pinned_ahead(on_standin):
    assert on_standin.run(stage_all) == [[True] * MAX_STAGED + [False]]


def peaks_by_state(recipe: str) -> dict[str, list[float]]:
    count, size, numbers = 48, 32 * 32, standin.numbers
    model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(count))).cuda()
    peaks, idle, rounds = {}, numbers.memory, iter(range(1, 1000))

    def publish(num_updates):
        total = learner.status.num_updates + num_updates
        for step in (next(rounds) for _ in range(num_updates)):
            server.do(lambda x=step: service.publish(x % count, x, torch.ones(size)))
        server.wait(lambda: learner.status.num_updates == total)

    def run(state, *, num_steps, num_updates):
        for _ in range(num_steps):
            publish(num_updates)
            standin.busy(0.05)
            learner.step(num_tokens=1)
        peaks[state] = [x / (4 * size) for x in (numbers.peak - idle, numbers.pinned)]

    with (
        served(num_fragments=count, sync_interval=count, overlap=2, recipe=recipe) as server,
        Learner(model, learner_id=NAME, address=server.address, check_updates=False) as learner,
    ):
        service = server.service
        server.wait(lambda: NAME in service._down)
        leave_out_samples(learner)
        run("steady", num_steps=5, num_updates=1)
        run("no rounds", num_steps=10, num_updates=0)
        run("catching up", num_steps=1, num_updates=count)
        schedule = pb.Schedule(due_fragments=range(12))
        server.do(lambda: service.send_to(NAME, schedule=schedule))
        server.wait(lambda: len(learner._session.exchange.core.due.now()) == 12)
        run("slower", num_steps=4, num_updates=10)
        server.away()
        run("slower in an outage", num_steps=6, num_updates=0)
        assert all(
            torch.equal(local_vector(learner, p), x[1]) for p, x in service.published.items()
        )
    assert numbers.memory == idle
    return peaks


@pytest.mark.parametrize("recipe", ["classic", "fast"])
def test_memory_in_flight_keeps_its_bound_in_every_state_of_the_fleet(on_standin, recipe):
    (peaks,) = on_standin.run(peaks_by_state, recipe)
    for state, (on_device, pinned) in peaks.items():
        assert 0 < on_device <= most_on_device(), peaks
        span = 10 if "slower" in state else 1
        assert 0 < pinned <= most_pinned(2, span, keeps_steps=recipe == "fast"), peaks
