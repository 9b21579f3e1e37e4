import copy
import enum
import json
import pickle
import random

import pytest
from support import REPOSITORY

from kv_client import Invalid, KeyPath

VECTORS = json.loads((REPOSITORY / "kv-client/tests/key_paths.json").read_text())


def build(steps):
    path = KeyPath(steps[0])
    for step in steps[1:]:
        path = path.tag(step[0]) if isinstance(step, list) else path.part(step)
    return path


def untagged(steps):
    return [step[0] if isinstance(step, list) else step for step in steps]


def test_the_shared_vectors_encode_and_decode():
    for vector in VECTORS["valid"]:
        assert build(vector["parts"]) == vector["key"]
        assert KeyPath.parts_of(vector["key"].encode()) == untagged(vector["parts"])
    for key in [*VECTORS["invalid"], b"a/\xff/"]:
        with pytest.raises(Invalid):
            KeyPath.parts_of(key)


def test_random_paths_follow_the_rules():
    pieces = ["a", "m", "1", "=a1", "/", "{", "}", "~", "~2F", "%", ".", "\n", "é", "\u202e", "topics", "-"]
    rng = random.Random(1)

    def text():
        return "".join(rng.choices(pieces, k=rng.randrange(3)))

    def steps(count):
        parts = [rng.choice([text(), rng.randrange(-2, 12)]) for _ in range(count)]
        return [rng.choice([part, [part]]) for part in parts]

    for _ in range(3_000):
        one = [text(), *steps(rng.randrange(4))]
        other = one[: rng.randint(1, len(one))] + steps(rng.randrange(3))
        assert KeyPath.parts_of(build(one)) == untagged(one)
        assert build(other).startswith(build(one)) == (other[: len(one)] == one)

    integers = sorted({rng.randrange(-(2**63), 2**64) >> rng.randrange(64) for _ in range(3_000)})
    assert sorted(integers, key=KeyPath("a").part) == integers


def test_only_texts_and_64_bit_integers_are_parts():
    for part in (True, 1.0, None, b"a"):
        with pytest.raises(TypeError):
            KeyPath("a").part(part)
    with pytest.raises(TypeError):
        KeyPath(1)
    for part in (2**64, -(2**63) - 1, 10**5000, "\ud800"):
        with pytest.raises(Invalid):
            KeyPath("a").tag(part)


def test_an_enum_member_is_encoded_as_its_value():
    colour = enum.Enum("Colour", {"RED": "red"}, type=str).RED
    size = enum.Enum("Size", {"SMALL": 3}, type=int).SMALL
    assert KeyPath(colour).part(colour).part(size) == "red/red/=a3/"


def test_a_text_sorts_after_its_extensions_with_a_hyphen_or_a_dot():
    assert sorted(["a", "a-1", "a.txt", "ab"], key=KeyPath("files").part) == ["a-1", "a.txt", "a", "ab"]


def test_a_copy_is_not_escaped_again():
    path = KeyPath("a").tag("b")
    for copied in (copy.deepcopy(path), pickle.loads(pickle.dumps(path))):
        assert copied.part(1) == "a/{b}/=a1/"


def test_a_star_import_keeps_the_applications_own_name():
    names = {"KeyPath": "own"}
    exec("from kv_client import *", names)
    assert names["KeyPath"] == "own"


def test_a_path_works_as_a_key_and_a_prefix(kv, name):
    ada = KeyPath(name).part("ada")
    for key in (ada.part(10), ada.part(9), KeyPath(name).part("adam")):
        kv.put(key, "v")
    assert [KeyPath.parts_of(entry.key)[-1] for entry in kv.scan(ada)] == [9, 10]
