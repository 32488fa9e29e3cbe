"""Lossy codecs against fp32: Table 10 of the paper."""

from __future__ import annotations

import numpy as np

from benchmarks.paper.comparison import Row, compare, failing
from benchmarks.paper.training import Trial
from decoupled_diloco.codecs import codec_names, get_codec

PAPER = {"bf16": "55.4 / 36.6", "int4": "55.3 / 34.4"}


def lossy_codecs() -> list[str]:
    """The registered codecs that change a vector; of those that change it alike, the first."""
    probe = np.random.default_rng(0).standard_normal(1024, dtype=np.float32)
    by_result: dict[bytes, str] = {}
    for codec in map(get_codec, codec_names()):
        result = codec.decode(codec.encode(probe), len(probe))
        if not np.array_equal(result, probe):
            by_result.setdefault(result.tobytes(), codec.name)
    return list(by_result.values())


def rows(base: Trial) -> list[Row]:
    """Each codec up and down, with failures; links grow with the payload, so rounds stay alike."""

    def coded(name: str) -> Trial:
        size, usual = (base.fleet.fragment_bits(x, 1) for x in (name, base.run.codec_up))
        trial = failing(base).with_fleet(link=base.fleet.link * (size / usual))
        return trial.with_run(codec_up=name, codec_down=name)

    lossy = [Row(x, coded(x), PAPER.get(x, "-"), "fp32") for x in lossy_codecs()]
    fed_back = coded("int4").with_run(error_feedback=True)
    return [Row("fp32", coded("fp32")), *lossy, Row("int4, error feedback", fed_back, "-", "fp32")]


if __name__ == "__main__":
    compare("compression", rows)
