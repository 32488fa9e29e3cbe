"""The hardware and faults of a simulated fleet. `RunSettings` configures the training."""

from dataclasses import dataclass
from math import inf
from typing import Final

from decoupled_diloco.codecs import codec_names, get_codec
from decoupled_diloco.config.fields import check_limits, quantity, setting
from decoupled_diloco.config.spellings import DAY_S, TIME
from decoupled_diloco.errors import invalid
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB

COUNT: Final = {"k": 1e3, "m": 1e6, "M": 1e6, "B": 1e9, "T": 1e12}
RATE: Final = {"kbit": 1e3, "Mbit": 1e6, "Gbit": 1e9, "Tbit": 1e12}
SIZE: Final = {"MB": 1e6, "GB": 1e9, "TB": 1e12, "MiB": 2.0**20, "GiB": 2.0**30, "TiB": 2.0**40}

MOST_OF_LINK: Final = 0.9
"""The share of a link that a plan may use."""

CODEC_BITS: Final = {
    x: 8 * get_codec(x).planned_bytes(SLAB) / SLAB for x in codec_names() if "+" not in x
}
"""Bits per parameter on the wire. Blockwise codecs include a 16-bit scale per block of 128.

The size of int2 depends on the data; this is a typical one.
"""

PARAMETER_BITS: Final = 32.0
INNER_STATE_BITS: Final = 64.0
"""Per parameter: the two moments of AdamW, in fp32."""
_YEAR_S: Final = TIME["y"]


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetModel:
    """Chips, steps, links and faults. Times are seconds, rates bit/s; ``inf`` is never.

    The defaults of the failure model are fitted to Table 1 of the paper, which does not state its
    own.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    chips: float = quantity(
        600e3, COUNT, "chips, shared equally by the planned learners", bounds=(1, 1e15)
    )
    params: float = quantity(5e9, COUNT, "parameters of the model", bounds=(1, 1e15))
    duration: float = quantity(DAY_S, TIME, "simulated time", bounds=(1e-3, _YEAR_S))
    seed: int = setting(0, "seed of all random draws")

    mtbi: float = quantity(
        _YEAR_S, TIME, "mean time between interruptions of one chip", bounds=(1, inf)
    )
    slice_chips: int = setting(4096, "chips that fail and return together", bounds=(1, 1e15))
    elastic: bool = setting(True, "a learner keeps training without its failed slices")
    downscale: float = quantity(
        12.0, TIME, "pause when a learner loses a slice", bounds=(0, _YEAR_S)
    )
    upscale: float = quantity(
        9.0, TIME, "pause when a learner adds a repaired slice", bounds=(0, _YEAR_S)
    )
    restart: float = quantity(
        78.0, TIME, "pause after a crash or a non-elastic failure", bounds=(0, _YEAR_S)
    )
    return_scale: float = quantity(
        133.0,
        TIME,
        "a slice is back within x with chance (1 - exp(-(x / scale)^shape))^power",
        bounds=(1e-3, _YEAR_S),
    )
    return_shape: float = setting(1.5, "see --return-scale", bounds=(0.1, 100))
    return_power: float = setting(
        1.0, "see --return-scale; 1 is the Weibull distribution", bounds=(0.1, 100)
    )
    crash_every: float = quantity(
        inf, TIME, "mean time until a whole learner dies", bounds=(1, inf)
    )

    step: float = quantity(2.0, TIME, "duration of an inner step", bounds=(1e-3, _YEAR_S))
    batch_size: int = setting(1024, "samples of an inner step with all slices", bounds=(1, 2**18))
    sequence_length: int = setting(2048, "tokens of a sample", bounds=(1, 2**18))
    chip_jitter: float = setting(
        0.0,
        "relative deviation of one chip's step time; a learner waits for its slowest chip",
        bounds=(0, 0.5),
    )
    step_jitter: float = setting(
        0.0, "relative deviation of a whole learner's step time", bounds=(0, 0.5)
    )
    speed_spread: float = setting(
        0.0,
        "share by which steps of the slowest learner take longer than those of the fastest",
        bounds=(0, 100_000),
    )
    stragglers: int = setting(0, "learners that are slowed down all the time", bounds=(0, 100_000))
    slowdown: float = setting(
        3.0, "factor by which a step takes longer when slowed down", bounds=(1, 2**18)
    )
    slowdown_every: float = quantity(
        inf, TIME, "mean time until a learner is slowed down", bounds=(1, inf)
    )
    slowdown_for: float = quantity(60.0, TIME, "duration of a slowdown", bounds=(0, _YEAR_S))

    link: float = quantity(
        10e9, RATE, "a learner's bandwidth per second and direction", bounds=(1, 1e15)
    )
    latency: float = quantity(0.02, TIME, "one-way latency of a link", bounds=(1e-6, 1))
    loss: float = setting(0.0, "share of the packets that are lost and sent again", bounds=(0, 0.5))
    commit: float = quantity(
        0.1, TIME, "time for a round's outer step and persistence", bounds=(0, _YEAR_S)
    )

    scavenged: int = setting(
        0, "extra learners that are available only at night", bounds=(0, 100_000)
    )
    day: float = quantity(
        DAY_S / 2, TIME, "length of a day; the run starts with one", bounds=(1, _YEAR_S)
    )
    night: float = quantity(DAY_S / 2, TIME, "length of a night", bounds=(1, _YEAR_S))

    failover_every: float = quantity(inf, TIME, "mean time until the leader dies", bounds=(1, inf))
    redis_loss_every: float = quantity(inf, TIME, "mean time until Redis is lost", bounds=(1, inf))
    redis_loss_for: float = quantity(
        60.0, TIME, "duration of a Redis outage; it delays failover", bounds=(0, _YEAR_S)
    )

    def __post_init__(self) -> None:
        check_limits(self)

    @property
    def slowest_step(self) -> float:
        """The duration of the slowest learner's inner step while it is slowed down, seconds."""
        num_slowdowns = bool(self.stragglers) + (self.slowdown_every < inf)
        return self.step * (1.0 + self.speed_spread) * self.slowdown**num_slowdowns

    def num_slices(self, chips: float) -> int:
        """The number of equal slices into which a learner's chips are divided."""
        return max(1, round(chips / self.slice_chips))

    def fragment_bits(self, codec: str, num_fragments: int) -> float:
        """Size on the wire of one of ``num_fragments`` equal fragments.

        Raises:
            UsageError: CONFIG_INVALID for a codec whose size is not known.
        """
        if codec not in CODEC_BITS:
            widest_first = sorted(CODEC_BITS, key=CODEC_BITS.__getitem__, reverse=True)
            raise invalid(f"codec {codec!r} cannot be simulated; one of {', '.join(widest_first)}")
        return self.params * CODEC_BITS[codec] / num_fragments

    def fragment_s(self, run: RunSettings) -> tuple[float, float]:
        """Returns the transfer times of a push and of an update, seconds."""
        up, down = (
            self.fragment_bits(x, run.num_fragments) for x in (run.codec_up, run.codec_down)
        )
        return self.transfer_s(up), self.transfer_s(down)

    def pull_s(self, run: RunSettings) -> float:
        """Returns the seconds from sending a pull to receiving the push, on an idle link."""
        return self.fragment_s(run)[0] + 2 * self.latency

    def transfer_s(self, bits: float) -> float:
        """Returns the seconds for which ``bits`` occupy a link, including retransmissions."""
        return bits / (self.link * (1.0 - self.loss))
