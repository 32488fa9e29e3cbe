"""A lease store that leaves some calls unanswered, and a run with a short leader lease."""

from decoupled_diloco.errors import DilocoError, Reason
from tests.simulation.harness.memory_lease import MemoryLease
from tests.support.synchronizer.fake_learner import make_settings

RUN = make_settings(num_fragments=3, lease_timeout_s=0.4, replication="one")


class UnansweredLease(MemoryLease):
    """A lease store that does not answer writes of the in-sync set."""

    deaf = True

    async def set_in_sync(self, *args: object, **kwargs: object) -> bool:
        if self.deaf:
            raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")
        return await super().set_in_sync(*args, **kwargs)  # type: ignore[arg-type]

    async def renew(self, *args: object, **kwargs: object) -> object:  # type: ignore[override]
        if self.deaf == "altogether":
            raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "Redis does not answer")
        return await super().renew(*args, **kwargs)  # type: ignore[arg-type]
