"""The checker of kv judges what Python programs saw under kills and partitions."""

import collections
import itertools
import json
import subprocess
import time
from pathlib import Path

from support import finish, program, sized, start_script

SECS = sized(15, 600)


def inject_faults(cluster, process):
    for node in itertools.cycle([1, 2, 3]):
        cluster.kill(node)
        time.sleep(1.5)
        cluster.restart(node)
        time.sleep(1)

        cluster.partition([node % 3 + 1], {1, 2, 3} - {node % 3 + 1})
        time.sleep(1.5)
        cluster.heal()
        time.sleep(1)
        if process.poll() is not None:
            return


def history_of(directory):
    """Joins the lines of all processes. They have one clock, and at a tie a call comes before an answer."""
    lines = [line for file in directory.glob("*.json") for line in json.loads(file.read_text())]
    lines.sort(key=lambda line: (line["nanos"], line["type"] != "invoke"))

    numbers = collections.defaultdict(itertools.count().__next__)
    clients = collections.defaultdict(itertools.count(1).__next__)
    for event, line in enumerate(lines, 1):
        line.update(id=numbers[line["id"]], event=event, micros=(line["nanos"] - lines[0]["nanos"]) // 1_000)
        if "client" in line:
            line["client"] = clients[line["client"]]
    return lines


def check(lines, file):
    about = {"type": "about", "format": 1, "program": "python", "settings": {"durability": "sync", "sessions": True}}
    file.write_text("".join(f"{json.dumps(line)}\n" for line in [about, *lines]))
    return subprocess.run([program("check"), file], capture_output=True, text=True)


def test_a_history_under_faults_is_linearizable(kv_cluster, tmp_path):
    script = Path(__file__).with_name("record_history.py").read_text()
    process = start_script(script, kv_cluster.url, tmp_path, SECS)
    inject_faults(kv_cluster, process)
    finish(process)

    lines = history_of(tmp_path)
    counts = collections.Counter(line["type"] for line in lines)
    print(f"{SECS} s of Python under faults: {dict(counts)}")
    assert counts["ok"] > 200
    verdict = check(lines, tmp_path / "run.jsonl")
    assert verdict.returncode == 0, verdict.stdout + verdict.stderr

    # A client that called its unknown writes failed must be found out.
    lies = [{**line, "type": "fail"} if line["type"] == "unknown" else line for line in lines]
    verdict = check(lies, tmp_path / "lies.jsonl")
    assert verdict.returncode == 1, verdict.stdout + verdict.stderr
