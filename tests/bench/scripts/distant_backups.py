"""Checks that backups beside a node 200 ms away hold a prefix of each writer's puts. Exits with 1 if one does not.

First the node is far only from the program that takes the backups, so the writers' puts overtake that program's
requests. Then the node is far from its peers too. The writers use HTTP at a near node.
"""

import json
import sys
import threading
from argparse import ArgumentParser
from contextlib import suppress
from pathlib import Path
from urllib.request import Request

from distance import DistantCluster
from launcher import HTTP, Cluster, Failure, output

ROUND_TRIP_SECS = 0.2
WRITERS = 2
PUT_PAUSE_SECS = 0.01
# After these the writers' node is connected to the distant one.
WARM_UP_PUTS = 20


class Writer(threading.Thread):
    """Puts numbered keys, each only after the one before is acknowledged."""

    def __init__(self, url: str, prefix: str) -> None:
        super().__init__(daemon=True)
        self.url = url
        self.prefix = prefix
        self.acknowledged = 0
        self.stops = threading.Event()
        self.start()

    def run(self) -> None:
        while not self.stops.wait(PUT_PAUSE_SECS):
            put = Request(f"{self.url}/v1/keys/{self.prefix}{self.acknowledged}", b"value", method="PUT")
            with suppress(OSError), HTTP.open(put, timeout=10):
                self.acknowledged += 1


def backup_holds_prefixes(cluster: Cluster, kv: Path, writers: list[Writer]) -> bool:
    store = cluster.directory / "backups"
    before = {writer: writer.acknowledged for writer in writers}
    output(kv, "--endpoints", cluster.node(1).client, "--timeout", "30s", "backup", store, "--keep", "1")
    if any(writer.acknowledged == before[writer] for writer in writers):
        raise Failure("a writer made no put during the backup, so the backup proves nothing")

    keys = [json.loads(line)["key"] for line in output(*cluster.command("backup scan"), store).splitlines()]
    for writer in writers:
        found = {int(key.removeprefix(writer.prefix)) for key in keys if key.startswith(writer.prefix)}
        if missing := set(range(max([before[writer], *found]))) - found:
            print(f"a backup lacks put {min(missing)} of {writer.prefix}, and its last is {max(found, default=None)}")
            return False
    return True


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kv and kv-server")
    parser.add_argument("--kv", type=Path, help="another kv that takes the backups, such as that of a release")
    parser.add_argument("--backups", type=int, default=6, help="their number in each of the two parts")
    options = parser.parse_args()

    with DistantCluster("--http-data", options.programs.resolve()) as cluster:
        writers = [Writer(cluster.url(1), f"writer-{number}/") for number in range(WRITERS)]
        cluster.until(lambda: all(writer.acknowledged >= WARM_UP_PUTS for writer in writers))

        results = []
        for proxies in (cluster.to_clients, cluster.to_peers):
            proxies.round_trip_secs = ROUND_TRIP_SECS
            for _ in range(options.backups):
                results.append(backup_holds_prefixes(cluster, options.kv or cluster.client, writers))

        for writer in writers:
            writer.stops.set()
            writer.join()

    puts = sum(writer.acknowledged for writer in writers)
    print(f"{sum(results)} of {len(results)} backups hold a prefix of each writer's puts, among {puts} puts")
    sys.exit(0 if results and all(results) else 1)


if __name__ == "__main__":
    main()
