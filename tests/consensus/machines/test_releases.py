"""The release state machine against a model in which each release owns its states."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.machines import formats
from consensus.machines.composite import Machine
from consensus.machines.promotions import Promote, Promotions, RollBack
from consensus.machines.releases import CLOCK_SKEW_S, MAX_ENDED_OF_APP, Code, Release, Releases, Switch
from consensus.machines.values import Refusal

PROGRAMS = st.sets(st.sampled_from(["qa", "rank"]), min_size=1).map(sorted)
STEPS = st.one_of(
    st.tuples(st.just("push"), PROGRAMS, st.booleans()),
    st.tuples(st.just("promote"), st.sampled_from(["qa", "rank"])),
    st.tuples(st.just("return"), st.integers(0, 5)),
    st.tuples(st.just("remove")),
)


def promote(program, word, release=0):
    return Promote(program, word.encode(), word, release=release)


def push(releases, programs, *states, name="", at=0.0):
    built = {one: version.number for one in programs if (version := releases.version_in(None, one))}
    ending = tuple(one.number for one in releases.current() if one.name == name)
    release = Release(Code("files"), name, programs=tuple(programs), at=at)
    return releases.apply(Switch(releases.revision, (release,), ending, states, built, at=at))


def promoted(machine):
    return {name: record.current.digest for name, record in machine.promotions if record.current}


@given(st.lists(STEPS, max_size=MAX_ENDED_OF_APP))
def test_each_release_returns_with_its_last_states_also_after_snapshots(steps):
    machine = Machine()
    machine.format = formats.RELEASES
    machine.promotions.apply(promote("qa", "own"))
    unreleased = {"qa": "own"}
    states = {}  # by release, for all of its programs
    current = None
    for index, (action, *arguments) in enumerate(steps):
        releases, word = machine.releases, f"state {index}"
        ending = () if current is None else (current,)
        if action == "push":
            programs, has_state = arguments
            given_states = [promote(programs[0], word)] if has_state else []
            before = unreleased | states.get(current, {})
            (current,) = push(releases, programs, *given_states).numbers
            states[current] = {one: before.get(one) for one in programs} | {one.program: word for one in given_states}
        elif action == "promote":
            (program,) = arguments
            is_released = program in states.get(current, {})
            releases.apply_promotion(promote(program, word, current if is_released else 0))
            (states[current] if is_released else unreleased)[program] = word
        elif action == "return" and arguments[0] in states.keys() - {current}:
            current = arguments[0]
            releases.apply(Switch(releases.revision, (releases.get(current),), ending))
        elif action == "remove":
            current = None
            releases.apply(Switch(releases.revision, (), ending))
        snapshot, machine = list(machine.snapshot()), Machine()
        machine.restore(snapshot)
        assert list(machine.snapshot()) == snapshot
        expected = unreleased | states.get(current, {})
        assert promoted(machine) == {name: word for name, word in expected.items() if word}
        assert [one.number for one in machine.releases.current()] == ([] if current is None else [current])


@pytest.fixture
def releases():
    releases = Releases(Promotions(), [])
    push(releases, ["qa"], promote("qa", "first"))
    return releases


def test_a_command_that_was_checked_against_other_code_or_states_changes_nothing(releases):
    new = Release(Code("new"), programs=("qa",))
    stale_switch = Switch(releases.revision, (new,), (1,), built={"qa": 1})
    releases.apply_promotion(promote("qa", "second", release=1))
    before = releases.dump()
    assert releases.apply(stale_switch).rule == "conflict"
    assert releases.apply(Switch(releases.revision - 1, (), (1,))).rule == "conflict"
    assert releases.apply_promotion(promote("qa", "for the host's own app")).rule == "conflict"
    assert releases.apply_promotion(RollBack("qa", release=2)).rule == "conflict"
    assert (releases.dump(), releases.version_in(None, "qa").digest) == (before, "second")


@pytest.mark.parametrize(
    "changes",
    [
        {"start": (Release(Code("other"), "other", programs=("qa",)),), "built": {"qa": 1}},
        {"start": (Release(Code("unknown"), number=7),)},
        {"end": (7,)},
        {"end": (1, 1)},
        {"end": (1,), "at": float("nan")},
        {"end": (1,), "states": (promote("qa", "good"), promote("", "bad"))},
    ],
)
def test_an_invalid_switch_changes_nothing(releases, changes):
    before = releases.dump()
    assert isinstance(releases.apply(Switch(releases.revision, **changes)), Refusal)
    assert (releases.dump(), releases.version_in(None, "qa").digest) == (before, "first")


def test_a_version_that_was_rolled_back_stays_available(releases):
    releases.apply_promotion(RollBack("qa", release=1))
    assert (releases.version_in(None, "qa"), releases.version("qa", 1).state) == (None, b"first")


def test_old_releases_go_unless_a_run_may_resume_with_one():
    hour = 6 * CLOCK_SKEW_S
    run = SimpleNamespace(status="paused", spec=SimpleNamespace(program="qa", created_ms=2.5 * hour * 1000))
    releases = Releases(Promotions(), [run])
    for number in range(1, 31):
        push(releases, ["qa"], promote("qa", f"state {number}"), at=number * hour)
    assert sorted(one.number for one in releases) == [2, *range(30 - MAX_ENDED_OF_APP, 31)]
    assert releases.version_in(releases.get(2), "qa").digest == "state 2"  # it has left the program's last versions
    run.status = "done"
    push(releases, ["qa"], at=31 * hour)
    assert releases.get(2) is None
