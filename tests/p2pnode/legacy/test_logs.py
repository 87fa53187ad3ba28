"""A home without a record shows the state that its own release showed."""

import json
import random
from contextlib import suppress

from p2pnode.cli.failures import failure_of
from p2pnode.errors import ConfigError
from p2pnode.node.endings.attempt import Attempt
from p2pnode.node.endings.record import read_record
from p2pnode.storage.homes.run_changes import take_up
from tests.loopback import found_network


def write_log(home, lines):
    home.log.write_text("".join(f"{json.dumps(line)}\n" for line in lines))


def error(event, reason):
    return {"event": event, "level": "error", "reason": reason}


def test_failure_lasts_until_the_node_takes_part_in_the_same_run_again(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    take_up(home, genesis)
    for seed in range(60):
        draw, lines, failure, last = random.Random(seed), [], None, None
        for start in range(draw.randrange(6)):
            network = draw.choice([genesis.network.hex(), "another"])
            takes_part, end = draw.random() < 0.5, draw.choice(["failed", "halted", "refused", None])
            lines += [{"event": event, "network": network} for event in ("run opened", "node starts")[: 1 + takes_part]]
            lines += [error("equivocation", "failed"), *([error(end, f"cause {start}")] if end else [])]
            if network != "another":
                failure, last = (None, None) if takes_part else (failure, last)
                failure = f"cause {start}" if end in ("failed", "halted") else failure
                last = f"cause {start}" if end else last
        write_log(home, lines)
        assert (failure_of(home), getattr(read_record(home).last_error, "text", None)) == (failure, last), seed


def test_log_that_has_lost_its_start_is_of_the_present_run(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    take_up(home, genesis)
    write_log(home, [error("failed", "the cause")])
    assert failure_of(home) == "the cause"
    genesis.model_copy(update={"seed": genesis.seed + 1}).save(home.genesis)
    assert failure_of(home) is None


def test_logged_failure_outlasts_a_refused_start_and_the_log(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    take_up(home, genesis)
    write_log(home, [error("failed", "the cause")])
    home.log.rename(f"{home.log}.1")
    home.log.write_text('{"event": "halted", "level": "error", "rea')
    with suppress(ConfigError), home.lock(), Attempt(home):
        raise ConfigError("no data", code="test.refused")
    write_log(home, [{"event": "node starts", "network": "another"}])
    record = read_record(home)
    assert (record.state, record.cause, record.refusal) == ("failed", "the cause", "no data")
