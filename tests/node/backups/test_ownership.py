"""What starting and running members do with generated backup folders. Covers: SAFETY 84."""

from collections import Counter

import trio
import trio.testing

from tests.node.backups.generated_folders import Situation

# The number of seeds for each standing of a running member, the actions of its writer, and the result of a start.
# A starting member has other evidence than a running one, so its standing can differ. The actions are those of 0.7.0.
RECORDED = {
    ("CURRENT", "signs, backs up", "becomes new"): 2,
    ("CURRENT", "signs, backs up", "resumes"): 118,
    ("FOREIGN", "backs up", "becomes new"): 11,
    ("FOREIGN", "backs up", "resumes"): 33,
    ("IN_DOUBT", "", "becomes new"): 4,
    ("IN_DOUBT", "", "is refused"): 12,
    ("IN_DOUBT", "", "resumes"): 2,
    ("IN_DOUBT", "", "waits"): 23,
    ("RESTORE_PENDING", "", "is refused"): 11,
    ("RESTORE_PENDING", "", "resumes"): 3,
    ("STOPPED", "backs up", "resumes"): 2,
    ("STOPPED", "backs up, ends", "becomes new"): 1,
    ("SUPERSEDED", "ends", "becomes new"): 15,
    ("SUPERSEDED", "ends", "is refused"): 3,
    ("SUPERSEDED", "ends", "waits"): 1,
    ("WRONG_KEY", "", "becomes new"): 7,
    ("WRONG_KEY", "", "resumes"): 52,
}


async def count_verdicts() -> Counter[tuple[str, str, str]]:
    return Counter([(*await Situation(seed).run(), await Situation(seed).start()) for seed in range(300)])


def test_members_act_on_generated_folders_as_recorded() -> None:
    assert trio.run(count_verdicts, clock=trio.testing.MockClock(autojump_threshold=0)) == RECORDED
