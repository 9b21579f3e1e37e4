"""One seed: rounds of acts on running nodes, a stop, acts on the stopped nodes, a start, and a check of all keys."""

import signal
import time
from random import Random

from acts import ACTS, Impossible, Operator, name_of
from caretaker import Caretaker
from cluster import Cluster
from drills import DRILLS, DRILLS_WITH_PEERS
from moments import draw_moment
from nodes import Node
from recovery import NothingLeft

ROUNDS = 2
BUDGETS = ["128MiB", "512MiB", "2GiB", "12GiB"]


def fork(random: Random) -> Random:
    """A generator for draws that depend on timing, so that they shift no later draw."""
    return Random(random.random())


def play(cluster: Cluster, random: Random) -> None:
    cluster.found()
    try:
        for _ in range(ROUNDS):
            # Real damage would excuse whatever a later round loses.
            if play_round(cluster, fork(random)):
                break

        # Whatever was repaired, replaced or recovered must outlast a crash.
        with cluster.workload.running(first_writes=12):
            Caretaker(cluster).judge_exits()
            cluster.stop(cluster.nodes, signal.SIGKILL)
        Caretaker(cluster).restore_service()
    except NothingLeft:
        cluster.journal.note("outcomes", "no directory left")
    cluster.foreign.check()


def play_round(cluster: Cluster, random: Random) -> bool:
    """Returns whether the round may have destroyed data."""
    victims = random.sample(cluster.nodes, random.choice([1, cluster.size]))
    with cluster.workload.running(first_writes=int(random.uniform(10, 40))):
        for _ in range(random.randint(1, 4)):
            strike(cluster, victims, fork(random))
        stop(cluster, random.choice([victims, cluster.nodes]), random)

    for _ in range(random.choice([0, 0, 0, 1, 2])):
        strike(cluster, victims, fork(random))
    for node in victims:
        prepare_start(cluster, node, fork(random))

    is_harmed = any(node.exposure.is_harmed for node in cluster.nodes)
    caretaker = Caretaker(cluster)
    if random.random() < 0.1:
        caretaker.recover()
    caretaker.restore_service()
    if is_harmed or cluster.was_recovered:
        return True

    if random.random() < 0.25:
        random.choice(DRILLS if cluster.size == 1 else DRILLS_WITH_PEERS)(cluster, victims[0])
    return cluster.was_recovered


def strike(cluster: Cluster, victims: list[Node], random: Random) -> None:
    """Does the same act to each victim, as a job that runs on all machines would."""
    [act] = random.choices(list(ACTS), list(ACTS.values()))
    moment_seed = random.random()
    act_seed = random.random()
    for node in victims:
        Caretaker(cluster).judge_exits()
        if node.is_displaced:
            continue

        with draw_moment(node, Random(moment_seed)) as moment, cluster.foreign.operator_at_work():
            try:
                what = act(Operator(cluster, node, moment, Random(act_seed)))
            except (Impossible, FileNotFoundError):
                cluster.journal.note("outcomes", "act not possible", f"{node}, {name_of(act)}")
                continue
            event = f" ({moment.file})" if moment.file else ""
            cluster.journal.note("acts", name_of(act), f"{node}, {what}, {moment.name}{event}")
            cluster.journal.count("moments", moment.name)

    if random.random() < 0.5 / cluster.size:
        cluster.workload.bursts_due = cluster.shards
        cluster.journal.note("outcomes", "burst of writes")


def stop(cluster: Cluster, nodes: list[Node], random: Random) -> None:
    """Most operators keep the nodes running until they are repaired. Some don't, and some machines crash."""
    caretaker = Caretaker(cluster)
    haste_secs = random.choice([0, 1.5]) * random.random()
    if random.random() < 0.65 or any(node.exposure.has_stale_file for node in nodes):
        caretaker.await_repairs()
    else:
        time.sleep(haste_secs)

    caretaker.judge_exits()
    cluster.stop(nodes, random.choice([signal.SIGTERM, signal.SIGTERM, signal.SIGKILL]))


def prepare_start(cluster: Cluster, node: Node, random: Random) -> None:
    """The operator knows where the node's directory is now, and moves it back or changes `--data`."""
    node.move_other_away()
    if random.random() < 0.5 and node.home.exists():
        node.put_directory_back()
    elif node.data.resolve() != node.home or not node.home.exists():
        node.data = node.home

    if random.random() < 0.3:
        node.budget = random.choice(BUDGETS)
        cluster.journal.note("acts", "change budget", f"{node}, {node.budget}")
