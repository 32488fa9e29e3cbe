"""Joins a run and checks that the learner and the run agree on the layout.

The learner and the leader each compute the layout, and compare its fingerprint. A *claim* is a
synchronizer's signed statement that it leads a term. Joins run in the background event loop.

The first join sends the model's tensors. Its answer has the run's settings, from which the learner
computes the layout and begins the `Exchange`. The learner joins again whenever a leader does not
know its incarnation, as after a failover. It then names its last incarnation, its versions and its
data leases, so that it loses no work. If an answer is lost, the repeated request gets the same one.
"""

import os
import socket
from dataclasses import replace
from typing import Any, NamedTuple

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.protocol import FIRST_WITH_MEETINGS, answered, ours
from decoupled_diloco.rpc.frozen import FrozenTensor, frozen_to
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import (
    held_to,
    incarnation_from,
    incarnation_to,
    malformed,
    run_request,
    source_from,
    tensors_to,
)
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1 import admin_pb2, synchronizer_pb2, types_pb2
from decoupled_diloco.values.fingerprints import DETECTED_ADDED_TOKENS
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.checkpoint.finder import RunFacts
from learner_client.checkpoint.saved_state import ResumePoint
from learner_client.compat.prefixes import NO_PREFIXES, layout_matching, prefixes_in
from learner_client.core.learner_core import LearnerCore
from learner_client.core.origin import Origin
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant
from learner_client.sync.lease_messages import add_claims
from learner_client.sync.link import LearnerLink
from learner_client.sync.loader_notes import notes_from
from learner_client.transport.grpc import Transport


class Identity(NamedTuple):
    """What a learner says of its script and model when it joins, besides its options.

    Attributes:
        script: the digest of the user's script.
        tokens_per_step: what the script has declared, over all ranks; 0 if it has not.
        frozen: the model's frozen tensors, which the synchronizer compares with the run's.
        export_names: the model's `ExportNames` as JSON, which a new run stores.
    """

    script: str
    tokens_per_step: int
    frozen: tuple[FrozenTensor, ...]
    export_names: str


class Admission:
    """Sends joins. All use the same request id, so that one process keeps one incarnation."""

    def __init__(self, link: LearnerLink, identity: Identity, saved: ResumePoint | None) -> None:
        self._link = link
        self._identity = identity
        self._saved = saved
        if saved is not None and saved.leases is not None:
            link.data.restore(saved.leases)
        self._request_id = f"{link.runtime.rng.getrandbits(128):032x}"

    async def relay(self, calls: Transport) -> None:
        """Forwards the highest leadership claim to a stale leader, without joining it.

        The request is marked with ``relays_claim``, and never counts as a join, because the
        synchronizer may lead a later term by the time it arrives.
        """
        request = self._request_with(relays_claim=True)
        try:
            response = await calls.join(request)
        except DilocoError as error:
            # Any other refusal is of no concern, because the claim only had to be delivered.
            if error.reason is Reason.BAD_CLAIM:
                self._link.search.on_error(error)
        else:
            self._link.search.observe(response.claim)

    async def join(self, held: dict[int, Version]) -> Grant:
        """Joins the run. ``held`` has the versions of the published copies that the learner holds.

        Raises:
            DilocoError: the synchronizer's rejection, ``LAYOUT_MISMATCH`` if the layouts differ,
                ``PROTOCOL_MISMATCH`` for an unsupported protocol version, or ``MALFORMED`` for an
                invalid response.
        """
        link = self._link
        if self._saved is not None:
            # ``held`` lacks the fragments whose checkpoint has a version but no values.
            held = self._saved.versions | held
        try:
            response = await link.transport.join(self._build_request(held))
        except DilocoError as error:
            if error.reason is not Reason.LAYOUT_MISMATCH or not await self._adopt_run_prefixes():
                raise
            response = await link.transport.join(self._build_request(held))
        grant = _read_grant(response)
        sources = tuple(map(source_from, response.sources))
        self._link.search.joined(response)
        if link.exchange.has_layout:
            layout = link.exchange.layout
        else:  # The first join. The run says which frozen tensors it distributes.
            shared_names = set(map(link.exchange.prefixes.removed, response.shared_frozen))
            shared = [x.spec for x in self._identity.frozen if x.spec and x.name in shared_names]
            tensors = [*link.carrier.tensors, *shared]
            layout = layout_matching(grant.settings, tensors, response.layout_fingerprint)
        if layout.fingerprint != response.layout_fingerprint:
            raise DilocoError(
                Reason.LAYOUT_MISMATCH,
                f"the layout of this model has fingerprint {layout.fingerprint[:12]}, that of run "
                f"{grant.settings.run_id} {response.layout_fingerprint[:12]}; every learner needs "
                "the same model and the same version of this software",
            )
        if not link.exchange.has_layout:
            begin_exchange(link.exchange, layout, grant.settings, self._saved)
        link.exchange.trace.is_wanted = response.wants_trace
        link.snapshots.joined(grant.term, response.clock.snapshot)
        link.data.begin(grant.settings, sources)
        link.exchange.on_joined(grant)
        return grant

    async def _adopt_run_prefixes(self) -> bool:
        """Adopts a wrapper's prefix, such as ``module.``, if the run's tensor names have one.

        Returns whether it adopted any, so that a join that failed for its layout may now succeed.
        """
        link = self._link
        if link.exchange.has_layout:
            return False
        run = await _fetch_if_served(link.transport)
        stored = [] if run is None else [spec.name for spec in run.tensors]
        own = {spec.name for spec in link.carrier.tensors}
        link.exchange.adopt_prefixes(prefixes_in(stored, own))
        return link.exchange.prefixes != NO_PREFIXES

    def _request_with(self, **fields: Any) -> synchronizer_pb2.JoinRequest:  # noqa: ANN401
        """Addresses a request to the configured or previously joined run, or else to any."""
        link = self._link
        last_grant = link.exchange.last_grant
        return synchronizer_pb2.JoinRequest(
            protocol_version=ours().oldest,
            newest_protocol_version=ours().newest,
            run_id=link.options.run_id or (last_grant.settings.run_id if last_grant else ""),
            learner_id=link.name,
            request_id=self._request_id,
            claim=self._link.search.claim,
            **fields,
        )

    def _build_request(self, held: dict[int, Version]) -> synchronizer_pb2.JoinRequest:
        link = self._link
        options = link.options
        last_grant = link.exchange.last_grant
        layout = link.exchange.layout if link.exchange.has_layout else None
        # Once the layout is known, the frozen tensors in it count like any other.
        tensors = link.carrier.tensors if layout is None else layout.tensors
        merged_names = {spec.name for spec in tensors}
        prefixes = link.exchange.prefixes
        frozen = (
            replace(
                tensor,
                name=prefixes.first + tensor.name,
                spec=tensor.spec and prefixes.spec(tensor.spec),
            )
            for tensor in self._identity.frozen
            if tensor.name not in merged_names
        )
        # Only a new run reads the export names, which may take megabytes.
        has_run_advanced = last_grant is not None and any(x.global_step for x in held.values())
        leases = link.data.list_claims()
        previous, snapshot = self._find_predecessor(has_leases=bool(leases))
        labels = {"pid": str(os.getpid()), "host": socket.gethostname(), **(options.labels or {})}
        fingerprints = dict(options.fingerprints or {})
        # This has its own field, because the leader refuses any difference in fingerprints.
        added_tokens = fingerprints.pop(DETECTED_ADDED_TOKENS, "")
        request = self._request_with(
            layout_fingerprint="" if layout is None else layout.fingerprint,
            tensors=tensors_to([prefixes.spec(spec) for spec in tensors]),
            frozen=frozen_to(frozen),
            export_names_json="" if has_run_advanced else self._identity.export_names,
            held=held_to(held),
            clock=link.clock(),
            previous_incarnation=None if previous is None else incarnation_to(previous),
            site=options.client.site,
            release=version(),
            labels=labels,
            script=self._identity.script,
            tokens_per_step=self._identity.tokens_per_step,
            fingerprints=fingerprints,
            added_tokens=added_tokens,
            snapshot=snapshot,
            shard=None if last_grant is None else last_grant.shard,
            records_parts=link.snapshots.directory is not None,
            rests_at_budget=link.exchange.may_wait,
            run_uid="" if last_grant is None else last_grant.origin.run_uid,
        )
        add_claims(request, leases, link.data.length)
        return with_flags(request)

    def _find_predecessor(self, *, has_leases: bool) -> tuple[Incarnation | None, str]:
        """Returns the incarnation that this join continues, and the snapshot that records it.

        The snapshot is empty unless this first join claims data leases that were restored from one.
        """
        if (last_grant := self._link.exchange.last_grant) is not None:
            return last_grant.incarnation, ""
        saved = self._saved
        if saved is None or not has_leases:
            return None, ""
        assert saved.cut is not None, "only a snapshot's checkpoint has leases"
        assert saved.leases is not None, "before the first join, all leases are restored ones"
        return saved.leases.incarnation, str(saved.cut.name)


async def fetch_facts(transport: Transport) -> RunFacts:
    """Fetches the facts that decide which checkpoints fit the run. It does not retry."""
    if (run := await _fetch_if_served(transport)) is None:
        return RunFacts()
    return RunFacts(
        origin=_origin_from(run.origin) if run.HasField("origin") else None,
        fingerprint=run.layout_fingerprint,
        snapshots_url=run.origin.snapshots_url,
        ancestor_uids=tuple(run.origin.ancestor_uids),
    )


async def _fetch_if_served(transport: Transport) -> admin_pb2.GetRunResponse | None:
    """Returns the leader's description of the run, or None if that call is not available."""
    try:
        return await transport.get_run(run_request())
    except DilocoError as error:
        if error.reason is not Reason.UNIMPLEMENTED:
            raise
        return None  # A proxy need not carry the admin service.


def begin_exchange(
    exchange: Exchange, layout: Layout, settings: RunSettings, saved: ResumePoint | None
) -> None:
    """Starts the bookkeeping. Raises ``LAYOUT_MISMATCH`` if ``saved`` has another layout."""
    if saved is not None:
        _check_saved(saved, layout, settings)
    core = LearnerCore(
        num_fragments=layout.num_fragments,
        overlap=settings.overlap,
        local_step=0 if saved is None else saved.local_step,
        counters=None if saved is None else saved.counters,
        versions=None if saved is None else saved.versions,
    )
    exchange.begin(core, layout, {} if saved is None else saved.copies)


def _check_saved(saved: ResumePoint, layout: Layout, settings: RunSettings) -> None:
    """Raises ``LAYOUT_MISMATCH`` unless a saved state has the fragments of ``layout``."""
    if saved.fingerprint != layout.fingerprint:
        # It may have been saved under a wrapper's prefix, such as ``module.``.
        settings = settings.resolved(layout.strategy)
        layout = layout_matching(settings, layout.tensors, saved.fingerprint)
    sizes = {fragment.index: fragment.num_elements for fragment in layout.fragments}
    is_alike = saved.fingerprint == layout.fingerprint and saved.versions.keys() == sizes.keys()
    if not is_alike or any(copy.numel() != sizes[p] for p, copy in saved.copies.items()):
        raise DilocoError(
            Reason.LAYOUT_MISMATCH,
            "the saved state belongs to another model or layout; start without it, or "
            "with the model and the run that it was saved with",
        )


def _read_grant(response: synchronizer_pb2.JoinResponse) -> Grant:
    """Validates and converts the answer to a join."""
    protocol = answered(response.protocol_version, us="the learner", them="the synchronizer")
    incarnation = incarnation_from(response.incarnation)
    if incarnation.number < 1:
        raise malformed("the synchronizer granted no incarnation")
    settings = settings_from_proto(response.settings)
    if response.shard >= settings.num_learners and settings.data_mode == "shards":
        granted = f"granted data shard {response.shard} of {settings.num_learners}"
        raise malformed(granted, "check the synchronizer's version")
    return Grant(
        incarnation=incarnation,
        term=response.claim.term,
        settings=settings,
        shard=response.shard,
        local_step=response.local_step,
        global_step=response.clock.own_step,
        num_rounds_of_term=response.num_rounds_of_term,
        num_tokens=response.clock.num_tokens,
        is_final=response.clock.is_final,
        has_meetings=protocol >= FIRST_WITH_MEETINGS,
        seed=response.seed,
        is_new_script=response.is_new_script,
        shard_addresses=tuple(response.shard_addresses),
        max_parts=response.max_parts,
        origin=_origin_from(response.origin),
        branch_point=(response.origin.branch_step, response.origin.branch_tokens),
        loaders=notes_from(response.loaders),
        is_branch=bool(response.origin.ancestor_uids),
    )


def _origin_from(message: types_pb2.RunOrigin) -> Origin:
    return Origin(
        run_uid=message.run_uid,
        restored_snapshot=message.restored_snapshot,
        restored_term=message.restored_term,
    )
