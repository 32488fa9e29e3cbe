"""Alerts, messages and charts lead to the right section of the manual, also those of releases."""

import re

import pytest

from tests.support.documents import ROOT, anchor_of, anchors

RELEASED_ALERTS = """
    CallsRefused CertificateExpires CertificateNearlyExpired DigestMismatch
    LearnerCertificateExpires LearnerOffline LearnerOverhead LearnerQuarantined LearnerSilent
    LearnerStalled LearnerWaitsForData LossSpike LowParticipation MeasuredHOff MergingHeld NoLeader
    NoRounds NoStandbyInSync PushesLate PushesRefused QuorumNotMet RedisUnreachable RunWarning
    ShardMissing SnapshotOld SnapshotsFail StoreFailing SynchronizerDown TwoLeaders UnsafeRounds
"""
RELEASED = {
    "automatic": [],
    "checkpoints": ["resuming-data"],
    "configuration": ["run"],
    "helm": ["values", "tls", "growing-a-volume"],
    "integrations": ["deepspeed", "fabric-and-litgpt"],
    "islands": ["your-own-parallelism", "memory-in-flight"],
    "launching": ["skypilot"],
    "models": ["vision", "training-data"],
    "operations": [
        "how-learners-are-judged",
        *(f"diloco{name.lower()}" for name in RELEASED_ALERTS.split()),
    ],
    "outer-optimizers": ["a-small-hub", "damping"],
    "protocol": [],
    "proxies": ["a-grpc-proxy"],
    "redis": ["addresses", "failover-of-redis"],
    "scale-out": ["synchronizer-shards", "a-shard-at-each-site"],
    "sites": ["start-a-relay"],
    "tapes": ["replaying-from-python"],
    "training-loop": ["optimizers-that-copy-the-weights", "a-runs-length"],
}
"""The pages that the alerts, messages, help texts and charts of 0.1.0 to 0.7.0 name, each with the
sections that their readers come for. Installed copies cannot be changed, so only add to this."""

SHIPPED = """
    decoupled_diloco diloco_fleet learner_client synchronizer_server protos compose k8s examples
"""
SUFFIXES = {".py", ".proto", ".js", ".yaml", ".yml", ".tpl", ".txt", ".env", ".example", ".sbatch"}
LINK = re.compile(r'(?:"([\w ]+)\\" in )?(?<![\w/])(docs/[\w/-]+\.md)(?:#([\w-]+))?')
"""A page, with its section as a quoted title before it or as an anchor after it."""


@pytest.mark.parametrize("name", RELEASED)
def test_the_sections_that_releases_point_to_exist(name):
    assert set(RELEASED[name]) <= anchors(ROOT / "docs" / f"{name}.md")


@pytest.mark.parametrize("folder", SHIPPED.split())
def test_the_sections_that_the_source_points_to_exist(folder):
    texts = (x.read_text("utf-8") for x in (ROOT / folder).rglob("*") if x.suffix in SUFFIXES)
    links = {link for text in texts if "docs/" in text for link in LINK.findall(text)}
    assert links
    for title, name, anchor in links:
        assert (ROOT / name).is_file(), name
        if section := anchor or anchor_of(title):
            assert section in anchors(ROOT / name), f"{name}#{section}"
