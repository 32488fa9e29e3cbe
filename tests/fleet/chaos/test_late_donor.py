"""A recovery that a scenario brings about may come after its end, on a slow machine."""

import pytest

from diloco_fleet.chaos.conductor import Heal, Phase
from diloco_fleet.chaos.scenario import Fault, FaultKind
from tests.support.chaos.fake_fleet import FakeFleet
from tests.support.chaos.play import conducted, dies, kill, over, play


@pytest.mark.parametrize("away_s", [20.0, 1e9])
def test_the_donor_stays_armed_while_a_learner_is_awaited_and_no_longer(away_s: float) -> None:
    fleet = FakeFleet()
    donor = Fault(fault=FaultKind.KILL, who="the donor", on="mid_recovery")
    conductor = conducted(fleet, donor, kill(), duration_s=10.0)
    disarm = Heal(number=0)
    done = play(conductor, fleet, lambda: conductor.phase is Phase.SETTLING, dies(fleet, away_s))
    assert disarm not in [*done, *conductor.handle(fleet.sample())]
    assert play(conductor, fleet, over(conductor)) == [disarm]
