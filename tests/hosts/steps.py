"""Provides the orchestrator's steps, which cover the table in docs/operations/disposable-replicas.md, drills and moves.

A step forgives lost writes, or repairs the cluster, only where that table says so. No step cuts a running cluster off from
both the bucket and new pods, because docs/reference/backup-folder.md allows two clusters then.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import tauraft
from tests.hosts.deployments import Controller, Deployment, Fault
from tests.hosts.drills import Drills
from tests.hosts.manifest import Manifest
from tests.hosts.pods import KEY, Pod, Pods, Template
from tests.hosts.traffic import WRITE_EVERY_S, Traffic

RESTORED_AFTER_S: Final = 45.0  # new pods have started by then, and have watched the bucket for 30 s
FORGOTTEN_AFTER_S: Final = 120.0
RESUMED_AFTER_S: Final = 25.0  # restarted containers that do not wait for the bucket would serve by then
REPLICATED_AFTER_S: Final = 5.0  # every running member has a write by then
MOST_LOST_S: Final = 120.0  # the interval of the backups, and as much again for an earlier outage


@dataclass(frozen=True, slots=True)
class Kind:
    weight: int
    is_graceful: bool = False  # whether writes must go on throughout
    needs_three: bool = False  # whether the step needs a spare voter, or as many replicas as a restore


DRILLS_AND_MOVES: Final = {
    "drill": Kind(1, is_graceful=True),
    "drill-careless": Kind(1, is_graceful=True),
    "drill-restart": Kind(1),
    "drill-copy": Kind(1, is_graceful=True),
    "move": Kind(1, is_graceful=True),
    "move-rehearsed": Kind(1, is_graceful=True),
    "move-careless": Kind(1, is_graceful=True),
}
KINDS: Final = {
    "rollout": Kind(3, is_graceful=True),
    "scale": Kind(6, is_graceful=True),
    "blue-green": Kind(2, is_graceful=True),
    "restart": Kind(1),
    "replace": Kind(2),
    "init-rollout": Kind(2, is_graceful=True),
    "init-restart": Kind(2),
    "bad-rollout": Kind(2, is_graceful=True),
    "bad-restart": Kind(1),
    "kill": Kind(3, needs_three=True),
    "kill-majority": Kind(1, needs_three=True),
    "kill-all": Kind(1, needs_three=True),
    "crash": Kind(3),
    "crash-and-fix": Kind(1, needs_three=True),
    "crash-and-return": Kind(1, needs_three=True),
    "partition": Kind(2, needs_three=True),
    "partition-long": Kind(1, needs_three=True),
    "partition-rollout": Kind(1, needs_three=True),
    "outage-rollout": Kind(2, is_graceful=True),
    "outage-restart": Kind(1),
    "outage-crash": Kind(1, needs_three=True),
    "outage-return": Kind(1, needs_three=True),
    **DRILLS_AND_MOVES,
}
# These steps of a random run are fixed, by their number. Only a restore shows what a drill or move has done to the folder.
FIXED_STEPS: Final = {
    8 * position + offset: step
    for position, kind in enumerate(DRILLS_AND_MOVES, start=1)
    for offset, step in enumerate((kind, "restart"))
}


class Steps:
    """Each step is the method of its name, which ends the failures that it has caused, and returns its details."""

    def __init__(self, manifest: Manifest, pods: Pods, controller: Controller, traffic: Traffic, most: int) -> None:
        self._manifest, self._pods, self._controller = manifest, pods, controller
        self._traffic, self._most = traffic, most
        self._until, self._run_for = controller.until, controller.run_for
        self._deployment = controller.create(manifest.replicas, Template())
        self._drills = Drills(pods, controller, traffic)
        self._random = Random()
        self.faults: list[str] = []  # these let their step finish, so that the checks can report the damage too

    def choose(self, random: Random) -> str:
        names = [name for name, kind in KINDS.items() if self._deployment.replicas >= 3 or not kind.needs_three]
        return random.choices(names, [KINDS[name].weight for name in names])[0]

    def perform(self, step: str, seed: float) -> str:
        """Perform ``step``, wait until the pods are as it wants them and each can write, and return a description."""
        self._random.seed(seed)
        before = self._deployment.replicas
        details = getattr(self, f"_{step.replace('-', '_')}")()
        self._until_settled()
        self._until_each_writes(self._deployment.pods)
        return f"{before} to {self._deployment.replicas}{f', {details}' if details else ''}"

    def _start(self) -> None:
        pass

    def _rollout(self) -> None:
        self._deployment.template = Template()

    def _scale(self) -> None:
        counts = [count for count in range(1, self._most + 1) if count != self._deployment.replicas]
        self._deployment.replicas = self._random.choice(counts)

    def _blue_green(self) -> None:
        self._add_green().replicas = 0

    def _restart(self) -> None:
        """Stop all pods, and start new ones when the last is gone, as the strategy ``Recreate`` does."""
        self._stop_all()
        self._start_anew(Template())

    def _replace(self) -> str:
        """Stop all pods without waiting for the new ones, which may meet the old cluster just before it disappears."""
        old, lead_s = self._deployment, self._random.uniform(0, 3)
        self._start_anew(Template(has_init_step=self._random.random() < 0.5))
        self._run_for(lead_s)
        old.replicas = 0
        return f"after {lead_s:.1f} s"

    def _init_rollout(self) -> None:
        self._deployment.template = Template(has_init_step=True)

    def _init_restart(self) -> None:
        """Let init steps restore the cluster, and stop it again, before any server runs."""
        self._stop_all()
        self._start_anew(Template(has_init_step=True))

    def _bad_rollout(self) -> str:
        """Roll out an image whose server never starts, and then roll back or roll out a fix."""
        good, is_undone = self._deployment.template, self._random.random() < 0.5
        self._deployment.template = Template(has_init_step=self._random.random() < 0.5, is_broken=True)
        self._run_for(self._random.uniform(2, 15))
        self._deployment.template = good if is_undone else Template()
        return "rolled back" if is_undone else "fixed"

    def _bad_restart(self) -> None:
        """Replace all pods with ones in which only the init step works, and then roll out a fix."""
        self._stop_all()
        self._start_anew(Template(has_init_step=True, is_broken=True))
        self._until(lambda: any(pod.restarts for pod in self._deployment.pods), "an init step to finish")
        self._rollout()

    def _kill(self) -> str:
        pod, role = self._spare_voter()
        pod.remove()
        return role

    def _kill_majority(self) -> str:
        """Destroy a majority of the voters. Only this failure needs an operator, whom a log must have called."""
        voters = self._voters()
        victims = self._random.sample(voters, len(voters) // 2 + 1)
        survivors = [pod for pod in self._deployment.pods if pod not in victims]
        replicated = self._traffic.revision_at(time.monotonic() - REPLICATED_AFTER_S)
        logged = {pod: len(pod.read_log()) for pod in survivors}
        self._destroy(victims)
        details, written = self._forgive_writes_after(replicated), len(self._traffic.written_at_s)
        self._run_for(RESTORED_AFTER_S)
        if len(self._traffic.written_at_s) > written:
            raise Fault("a write succeeded although the majority was lost")
        self._until(lambda: any(" recover" in pod.read_log()[logged[pod] :] for pod in survivors), "advice in a log")
        # The command refuses unless this survivor has the longest log, and all that the newest backup has.
        recover = ("tauraft", "-n", "/raft/app", "recover", "--yes")
        if not any(pod.execute(command) for command in (recover, (*recover, "--ignore-backups")) for pod in survivors):
            raise Fault("`tauraft recover` failed in every surviving pod")
        return details

    def _kill_all(self) -> str:
        self._destroy(self._deployment.pods)
        return self._forgive_writes_since_backup()

    def _crash(self) -> str:
        """Kill any number of containers. They restart with their disks, at once or after some failed starts."""
        pods, broken_s = self._deployment.pods, self._random.choice((0, 5, 15))
        victims = self._random.sample(pods, self._random.choice((1, self._random.randint(1, len(pods)), len(pods))))
        with self._crashing(victims):
            self._run_for(broken_s)
        return f"{len(victims)} for {broken_s} s"

    def _crash_and_fix(self) -> str:
        with self._crashing(self._deployment.pods):
            details = self._forgive_writes_since_backup()
            self._rollout()
            self._until_complete()
        return details

    def _crash_and_return(self, *, has_outage: bool = False) -> str:
        """Let all containers return with their disks after a second Deployment has restored their cluster."""
        with self._crashing(self._deployment.pods):
            details = self._forgive_writes_since_backup()
            blue = self._add_green()
        if has_outage:
            with self._pods.outage():
                self._until_restarted(blue.pods)
                self._run_for(RESUMED_AFTER_S)
        self._until(blue.is_complete, "the restarted containers to be ready")
        self._until_each_writes(blue.pods)
        blue.replicas = 0
        return details

    def _partition(self) -> str:
        """Split the pods at random. The load balancer still reaches both sides."""
        pods, duration_s = self._deployment.pods, self._random.uniform(3, 45)
        side = self._random.sample(pods, self._random.randint(1, len(pods) // 2))
        with self._pods.partition(side):
            self._run_for(duration_s)
        return f"{len(side)} for {duration_s:.0f} s"

    def _partition_long(self) -> str:
        """Cut a voter off until another pod has taken its vote, and the cluster has forgotten it."""
        victim, role = self._spare_voter()
        others = [pod for pod in self._deployment.pods if pod is not victim]

        def is_forgotten() -> bool:
            hosts = {member.host for member in self._members(others)}
            return bool(hosts) and victim.name not in hosts

        added = 2 if self._deployment.replicas == 4 else 1  # a fifth pod would become a voter instead of a spare
        with self._pods.partition([victim]):
            self._deployment.replicas += added
            self._until_each_writes(others)
            self._run_for(FORGOTTEN_AFTER_S)
            self._until(is_forgotten, f"the cluster to forget {victim.name}", every_s=5.0)
        self._until_each_writes(self._deployment.pods)
        self._deployment.replicas -= added
        return role

    def _partition_rollout(self) -> None:
        """Start pods that reach the bucket, but not the running cluster."""
        old = self._deployment.pods
        with self._pods.partition(old):
            self._rollout()
            self._run_for(RESTORED_AFTER_S)
            if any(pod not in old for pod in self._pods.ready):
                raise Fault("a new pod became ready although it could not reach the running cluster")

    def _outage_rollout(self) -> None:
        with self._pods.outage():
            self.perform("rollout", self._random.random())

    def _outage_restart(self) -> None:
        self._stop_all()
        with self._pods.outage():
            self._start_anew(Template())
            self._expect_no_ready_pod(RESTORED_AFTER_S)

    def _outage_crash(self) -> str:
        """Restart one container, which finds a leader and serves. Then restart all, which must wait for the bucket."""
        victim, role = self._spare_voter()
        with self._pods.outage():
            victim.crash()
            self._until_complete()
            with self._crashing(self._deployment.pods):
                pass
            self._until_restarted(self._deployment.pods)
            self._expect_no_ready_pod(RESUMED_AFTER_S)
        return role

    def _outage_return(self) -> str:
        """Let replaced containers return while the bucket fails, so that only the check at start holds them back."""
        return self._crash_and_return(has_outage=True)

    def _drill(self) -> str:
        return f"{self._drills.rehearse()} notes"

    def _drill_careless(self) -> str:
        is_cut_off = self._random.random() < 0.5
        with self._pods.partition(self._deployment.pods if is_cut_off else []), self._careless_drill():
            return "cut off" if is_cut_off else "connected"

    def _drill_restart(self) -> None:
        """Scale to zero beside a careless drill, whose server keeps trying, and so finds the folder's cluster stopped."""
        with self._careless_drill() as drill:
            self._deployment.replicas = 0
            self._until(lambda: self._pods.existing == [drill], "production to stop")
            self._expect_refusal(drill)
        self._start_anew(Template())

    def _drill_copy(self) -> str:
        is_killed = self._random.random() < 0.5
        self._drills.rehearse_in_a_copy(is_killed=is_killed)
        return "killed" if is_killed else "stopped"

    def _move(self) -> None:
        self._move_to(self._pods.create_bucket())

    def _move_rehearsed(self) -> None:
        self._move_to(self._drills.take_rehearsed_copy())

    def _move_careless(self) -> str:
        """Roll out the URL of a copy that a drill has claimed, and turn to the runbook only later."""
        old, self._pods.bucket = self._pods.bucket, self._drills.take_rehearsed_copy()
        self._rollout()
        self._run_for(RESTORED_AFTER_S)
        details = "joined" if self._deployment.is_complete() else "waited"
        self._drills.copy_and_claim(old, self._pods.bucket)
        self._until_settled()
        self._drills.finish_move(old)
        return details

    def _move_to(self, new: Path) -> None:
        old, self._pods.bucket = self._pods.bucket, new
        self._drills.copy_and_claim(old, new)
        self._rollout()
        self._until_settled()
        self._drills.finish_move(old)

    @contextmanager
    def _careless_drill(self) -> Iterator[Pod]:
        """Restore a backup by hand in a copy of production's Deployment, which gets requests if it becomes ready."""
        file, _ = self._drills.download()
        drill = self._controller.create(1, Template(has_init_step=True, restores=file))
        self._until(lambda: drill.pods, "the drill to start")
        self._expect_refusal(drill.pods[0])
        yield drill.pods[0]
        drill.replicas = 0
        self._until(drill.started[0].is_gone.is_set, "the drill to stop")

    def _expect_refusal(self, drill: Pod) -> None:
        logged = len(drill.read_log())
        self._until(lambda: drill.is_ready or "For a drill" in drill.read_log()[logged:], "the drill to be refused")
        if drill.is_ready:
            self.faults.append(f"the drill in {drill.name} served with production's folder")
            self._run_for(RESTORED_AFTER_S)

    def _add_green(self) -> Deployment:
        """Start a second Deployment, wait until it is ready, and return the first."""
        blue, self._deployment = self._deployment, self._controller.create(self._deployment.replicas, Template())
        self._until_complete()
        return blue

    def _stop_all(self) -> None:
        self._deployment.replicas = 0
        self._until(lambda: not self._pods.existing, "all pods to stop")

    def _start_anew(self, template: Template) -> None:
        self._deployment = self._controller.create(self._random.randint(self._manifest.expect, self._most), template)

    def _destroy(self, pods: list[Pod]) -> None:
        for pod in pods:
            pod.remove()

    @contextmanager
    def _crashing(self, pods: list[Pod]) -> Iterator[None]:
        """Kill the containers, and let them fail at every start until the block ends."""
        for pod in pods:
            pod.is_broken = True
            pod.crash()
        yield
        for pod in pods:
            pod.is_broken = False

    def _forgive_writes_since_backup(self) -> str:
        return self._forgive_writes_after(max((one.revision for one in self._drills.production_backups()), default=0))

    def _forgive_writes_after(self, revision: int) -> str:
        self._run_for(2)  # an answer may still be on its way
        count = self._traffic.forgive_writes_after(revision)
        if count * WRITE_EVERY_S > MOST_LOST_S:
            raise Fault(f"the last {count} writes have no backup, which is more than {MOST_LOST_S:g} s of writing")
        return f"may lose {count}"

    def _expect_no_ready_pod(self, duration_s: float) -> None:
        self._run_for(duration_s)
        if self._pods.ready:
            raise Fault(f"{self._pods.ready[0].name} became ready without the bucket and without a running cluster")

    def _spare_voter(self) -> tuple[Pod, str]:
        voters = self._voters()
        return (voters[0], "the leader") if self._random.random() < 0.5 else (voters[1], "a follower")

    def _voters(self) -> list[Pod]:
        """Return the running voters with the leader first, once there are three or more and one of them may fail."""
        voters: list[Pod] = []

        def can_lose_one() -> bool:
            members = [member for member in self._members(self._pods.ready) if member.role == "voter"]
            members.sort(key=lambda member: not member.is_leader)
            running = {pod.name: pod for pod in self._pods.running}
            voters[:] = [running[member.host] for member in members if member.host in running]
            return len(voters) >= 3 and len(voters) - 1 > len(members) / 2

        self._until(can_lose_one, "the cluster to tolerate a failure", every_s=1.0)
        return voters

    def _members(self, pods: list[Pod]) -> tuple[tauraft.Member, ...]:
        addresses = [f"{pod.ip}:4001" for pod in pods]
        with (
            suppress(tauraft.Unavailable),
            tauraft.Client("/raft/app", addresses, encryption_key=KEY, stale=True) as client,
        ):
            return tuple(client.status().members)
        return ()

    def _until_complete(self) -> None:
        """Wait for the rollout. Like Kubernetes's progress deadline, the time limit counts from the last progress."""
        for count in range(1, self._deployment.replicas):
            self._until(partial(self._deployment.has_ready, count), f"{count} pods of the last template to be ready")
        self._until(self._deployment.is_complete, f"{self._deployment.replicas} pods of the last template to be ready")

    def _until_settled(self) -> None:
        self._until_complete()
        self._until(lambda: self._pods.existing == self._deployment.pods, "the old pods to stop")

    def _until_restarted(self, pods: list[Pod]) -> None:
        self._until(lambda: all(pod.is_alive() for pod in pods), "the containers to restart", every_s=1.0)

    def _until_each_writes(self, pods: list[Pod]) -> None:
        for pod in pods:
            self._until(partial(self._traffic.write, pod), f"a write through {pod.name} to succeed")
