"""What a seed decides before anything happens: the cluster, its surroundings, its clients.

Every run draws a different lot: one has five members on a bad network, the next three with slow
disks and nothing else. Faults that come all at once in every run would hide each other.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from sim.network import Weather

DURATION = 6.0
"""Seconds with clients and faults. What is found is found soon, so many short runs find more than
few long ones."""
LONG = 20.0
"""Of one run in `SELDOM`, for what takes its time."""
SELDOM = 25


@dataclass(slots=True)
class Faults:
    """Mean seconds between two faults of a kind; 0: there are none."""

    kill: float = 0.0
    power: float = 0.0
    blackout: float = 0.0
    """Of all members at once."""
    pause: float = 0.0
    partition: float = 0.0
    slow_link: float = 0.0
    slow_disk: float = 0.0
    disk_error: float = 0.0
    client_cut: float = 0.0
    usurp: float = 0.0
    """Another member is made leader while the old one goes on writing its log."""
    ambush: float = 0.0
    """Right after a message of some kind was sent."""
    transfer: float = 0.0
    membership: float = 0.0
    forgery: float = 0.0
    """A message that no member has sent."""
    door: float = 0.0
    """Some members cannot begin a connection to some others, who can."""
    damage: float = 0.0
    """A disk changes or loses what is on it."""
    foreign: float = 0.0
    """An entry of a kind that only members of etcd's log."""


ORIGINS = ("new", "joined", "restored", "forced", "taken over", "purged")
"""How the directories came to be. In ``joined``, the first member founds the cluster alone, as with
``kvorum up``. A restore from an archive writes the same files as one from a snapshot."""
DATABASE_DAMAGE = (
    *("record", "record", "record", "record", "flipped row", "flipped table", "older page"),
    *(f"{what} database" for what in ("missing", "empty", "older")),
    *(f"{what} index" for what in ("missing", "empty", "older")),
    *(f"{what} {file}" for what in ("missing", "flipped") for file in (".snap", "manifest")),
)
LOG_DAMAGE = ("flipped log", "missing log")
SILENT_DAMAGE = ("truncated log", "older directory", "older directory")
"""These can only be detected by a member that remembers what was lost."""


@dataclass(slots=True)
class DamageScenario:
    """The circumstances in which a disk is damaged: see `sim.damage`."""

    origin: str
    role: str
    kinds: list[str]
    others: str
    interruption: str


@dataclass(slots=True)
class Plan:
    seed: int
    members: int = 3
    duration: float = DURATION
    clients: int = 8
    think: float = 0.05
    """Seconds between two requests of a client, on average."""
    window: int = 1
    """Requests that a client has under way at the most."""
    keys: int = 8
    watchers: int = 3
    lease_clients: int = 2
    compaction: float = 4.0
    """Mean seconds between compactions; 0: none."""
    weather: Weather = field(default_factory=Weather)
    faults: Faults = field(default_factory=Faults)
    damage: DamageScenario | None = None
    slow_disks: int = 0
    """Members whose disks are no good from the start to the end of the run."""
    sync_ms: int = 0
    """What each sync takes longer there."""
    disks_stall: bool = False
    """Whether they also stand still for some seconds now and then."""
    clock_offset: float = 0.0
    clock_drift: float = 0.0
    snapshot_count: int = 200
    catchup_entries: int = 50
    heartbeat_ms: int = 100
    election_ms: int = 1000
    pre_vote: bool = True

    def settings(self) -> dict[str, object]:
        """Of each member."""
        return {
            "snapshot_count": self.snapshot_count,
            "snapshot_catchup_entries": self.catchup_entries,
            "heartbeat_interval": self.heartbeat_ms,
            "election_timeout": self.election_ms,
            "pre_vote": self.pre_vote,
            "max_snapshots": 3,
            "max_wals": 3,
            "self_check_interval": 86400.0 if self.damage is None else 3.0,
        }


def draw(seed: int) -> Plan:
    """The plan of a seed."""
    random = Random(f"plan {seed}")
    plan = Plan(seed, duration=DURATION if random.randrange(SELDOM) else LONG)
    plan.members = random.choices([1, 3, 5], [1, 14, 5])[0]
    plan.clients = random.randint(3, 12)
    plan.think = random.choice([0.02, 0.05, 0.1]) * plan.clients / 8
    plan.window = random.choice([1, 4, 12])
    plan.keys = random.choice([2, 6, 12])
    plan.watchers = random.randint(1, 5)
    plan.lease_clients = random.choice([0, 2, 8])
    plan.compaction = random.choice([0.0, 1.0, 3.0])
    plan.weather = _weather(random)
    plan.faults = _faults(random)
    if plan.faults.membership and random.random() < 0.5:
        # Changes are refused while members are ill, so some runs let them be well.
        plan.faults.kill = plan.faults.power = plan.faults.blackout = 0.0
        plan.faults.pause = plan.faults.ambush = 0.0
    strangers = Random(f"strangers {seed}")  # apart, so that the rest of a plan stays as it was
    if strangers.random() < 0.2:
        plan.faults.forgery = strangers.choice([0.3, 1.0])
    if strangers.random() < 0.2:
        plan.faults.foreign = strangers.choice([0.3, 1.0])
    disks = Random(f"disks {seed}")  # apart, too
    if disks.random() < 0.3:
        plan.sync_ms = disks.choice([1, 5, 20, 300, 300])
        plan.disks_stall = disks.random() < 0.2
        # With 300 ms everywhere an election would take longer than who waits for it has patience.
        few = plan.sync_ms == 300 or plan.disks_stall
        plan.slow_disks = 1 if few else disks.choice([1, plan.members])
        if disks.random() < 0.6:
            plan.faults = Faults()  # who is started again has nothing left that waits for its disk
    decay = Random(f"decay {seed}")
    if decay.random() < 0.25:
        plan.damage = _damage(decay)
        if plan.damage.kinds == ["record"]:
            plan.keys = 60  # few keys are overwritten before their records reach the database
        plan.members = 1 if plan.damage.role == "single" else max(plan.members, 3)
        # Other faults could keep the members that remember a lost log from saying so.
        is_silent = not set(SILENT_DAMAGE).isdisjoint(plan.damage.kinds)
        partition = 0.0 if is_silent else decay.choice([0.0, 0.0, 1.0])
        plan.faults = Faults(damage=decay.choice([0.3, 1.0]), partition=partition)
    doors = Random(f"doors {seed}")
    if doors.random() < 0.3 and plan.damage is None:
        plan.faults.door = doors.choice([1.0, 2.0])
    plan.clock_offset = random.choice([0.0, 0.5, 100.0])
    plan.clock_drift = random.choice([0.0, 0.001, 0.05])
    plan.snapshot_count = random.choice([20, 50, 500])
    plan.catchup_entries = random.choice([5, 20, 200])
    plan.pre_vote = random.random() < 0.8
    # Mostly so short that there are many elections; not where a vote takes longer to get to disk.
    slow = plan.sync_ms > 20 or plan.disks_stall
    quick = [(50, 500)] if slow else [(50, 250), (50, 250), (50, 500)]
    plan.heartbeat_ms, plan.election_ms = random.choice([*quick, (100, 1000)])
    return plan


def _damage(random: Random) -> DamageScenario:
    role = random.choice(["leader", "leader", "follower", "learner", "single"])
    others = random.choice(
        ["healthy", "one down", "frozen", "damaged", "damaged, one down", "etcd"]
    )
    interruption = random.choice(["none", "victim", "helper"])
    groups = [DATABASE_DAMAGE, DATABASE_DAMAGE, ("record",), LOG_DAMAGE, SILENT_DAMAGE]
    kinds = random.choice(groups)
    if role == "single":
        others, interruption = "healthy", random.choice(["none", "victim"])
        kinds = random.choice(groups[:-1])
    elif kinds is SILENT_DAMAGE:
        role = random.choice([role, "leader", "leader"])  # a leader has the most to forget
        # Only a member that has missed the lost entries may be down, so that a witness remains.
        others = "healthy" if others in ("healthy", "frozen", "etcd") else "the lagging one down"
        interruption = random.choice(["none", "victim"])
    elif others == "damaged, one down":
        kinds = ("record",)  # no running member has a whole database that is intact
    return DamageScenario(
        random.choice(ORIGINS), role, random.sample(kinds, min(3, len(kinds))), others, interruption
    )


def _weather(random: Random) -> Weather:
    return Weather(
        delay=random.choice([0.0002, 0.001, 0.005]),
        jitter=random.choice([0.0005, 0.002, 0.01]),
        loss=random.choice([0.0, 0.0, 0.01, 0.05]),
        repeats=random.choice([0.0, 0.0, 0.02]),
        in_order=random.random() < 0.6,
        holds=random.random() < 0.5,
    )


def _faults(random: Random) -> Faults:
    """Some kinds, more or less often."""

    def sometimes(chance: float, *means: float) -> float:
        return random.choice(means) if random.random() < chance else 0.0

    return Faults(
        kill=sometimes(0.5, 1.2, 3.0),
        power=sometimes(0.5, 1.2, 3.0),
        blackout=sometimes(0.25, 3.0, 6.0),
        pause=sometimes(0.4, 1.2, 3.0),
        partition=sometimes(0.6, 1.2, 3.0),
        slow_link=sometimes(0.3, 2.0),
        slow_disk=sometimes(0.3, 2.0),
        disk_error=sometimes(0.3, 1.5),
        client_cut=sometimes(0.3, 2.0),
        usurp=sometimes(0.5, 1.0, 2.0),
        ambush=sometimes(0.5, 0.7, 2.0),
        transfer=sometimes(0.4, 1.2, 3.0),
        membership=sometimes(0.4, 0.3, 1.0),
    )
