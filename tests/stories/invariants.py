"""What must hold after each event. The checks use the owners' knowledge, and ask neither the gate nor the policy."""

import json
import re
import tomllib
from dataclasses import replace

from p2pnode.errors import EXIT_SETTINGS
from p2pnode.storage.signer import signed_steps
from p2pnode.training.differential_privacy.accountant import Spending, epsilon
from tests.stories.world import Terms, require

RUNS = "what all approved can run"
UNCHANGED = "a refused command changed nothing"
KEPT = "no earlier run is lost"
CONSENT = "no protection fell without consent"
BUDGET = "no budget is spent twice unnoticed"
CAUSE = "a refusal has a cause"

_SCRATCH = re.compile(r"log\.jsonl|founding/offer/|pid$")
"""A refused command may log why, leave the offer that it has checked, and free the lock of a crashed one."""

_ACCOUNTANTS_ERROR = 1.02


def check(world):
    """Check the commands since the last check, and every home that has changed."""
    jobs, world.jobs = world.jobs, []
    for job in jobs:
        _command(world, job)
    for site in world.sites.values():
        if (files := site.read()) != site.state.files:
            before, site.state = site.state, replace(site.state, files=files)
            _protection(site, before.genesis, [job for job in jobs if job.site is site])
    for site in {job.site.name: job.site for job in jobs if job.words[0] == "run"}.values():
        _budget(world, site)


def against_policy(policy, terms):
    return (
        (policy.get("require_secure_aggregation") and not terms.masks)
        or ("epsilon_max" in policy and (terms.epsilon or float("inf")) > policy["epsilon_max"])
        or not set(terms.columns) <= set(policy.get("readable_columns", terms.columns))
    )


def against_budget(site, terms):
    """Whether the site's past is a reason to refuse a new run."""
    if not site.sent:
        return False
    if None in site.sent.values() or terms.epsilon is None:
        return terms.epsilon is not None or any(site.sent.values())
    return site.old_records or epsilon(list(site.sent.values()), 1e-5, terms.epsilon) > 0.9 * terms.epsilon


def export(world, site, *choice):
    file = world.folder / "export.safetensors"
    file.unlink(missing_ok=True)
    job = world.inspect("export", site.home.path, file, "--json", *choice)
    require(job.code == 0, KEPT, f"{site.name} cannot export it", job)
    return file.read_bytes(), json.loads(job.attempts[0].out)


def finished(world, sites):
    """All have one certified model, which they must be able to export from now on."""
    models = set()
    for site in sites:
        model, about = export(world, site)
        require("certificate" in about, RUNS, f"the model of {site.name} is not certified: {about}")
        require(about["step"] == world.genesis.training.steps, RUNS, f"{site.name} has not taken all steps: {about}")
        number = json.loads(site.home.run_index.read_bytes())["present"]
        earlier = site.state.exports.get((number, about["step"]), model)
        require(earlier == model, KEPT, f"run {number} of {site.name} has ended with another model than before")
        site.state = replace(site.state, exports=site.state.exports | {(number, about["step"]): model})
        models.add(model)
    require(len(models) == 1, RUNS, f"the sites have {len(models)} models")


def _command(world, job):
    world.counts["commands"] += len(job.attempts)
    world.counts["faults"] += job.struck
    for attempt in job.attempts:
        require(attempt.code < 0 or "Traceback" not in attempt.err, CAUSE, "it is a traceback", job)
    if job.struck and (first := job.attempts[0]).code > 0 and not job.stopped:
        require("No space left" in first.out + first.err, CAUSE, "the full disk is not named", job)
    if job.code == EXIT_SETTINGS and not job.struck:
        world.counts["refusals"] += 1
        after = job.site.read()
        changed = [name for name in {*job.before, *after} if job.before.get(name) != after.get(name)]
        changed = sorted(name for name in changed if not _SCRATCH.match(name))
        require(not changed, UNCHANGED, f"at {job.site.name}: {', '.join(changed)}", job)
    for site in world.sites.values():
        for code in site.forgot:
            site.forgot[code] |= bool(re.search(rf"^note .*\b{site.name}\b.*\[{code}\]", job.text, re.MULTILINE))


def _protection(site, before, jobs):
    if (after := site.state.genesis) is None:
        require(before is None, KEPT, f"{site.name} has no genesis any more", *jobs)
        return
    written, policy = tomllib.loads(site.state.files["node.toml"].decode()), site.state.policy
    require(policy.items() <= written.items(), CONSENT, f"the policy of {site.name} is gone: {policy}", *jobs)
    if before is None or before.network == after.network:
        return
    old, new, shown = Terms.of(before), Terms.of(after), "".join(job.text for job in jobs)
    if site.name not in new.members:
        return
    require(not against_policy(policy, new), CONSENT, f"{site.name} has {new}, against {policy}", *jobs)
    if before.first_network == after.first_network:  # each owner has approved this very change of members
        unchanged = replace(old, members=new.members, f=new.f) == new
        require(unchanged, CONSENT, f"a change of members made {new} of {old}", *jobs)
        return
    keys = {member.name: member.public_key for member in before.members}
    fallen = {
        "members-gone": set(old.members) - set(new.members),
        "members-added": set(new.members) - set(old.members),
        "keys": any(keys.get(member.name, member.public_key) != member.public_key for member in after.members),
        "f": new.f < old.f,
        "masks": old.masks and not new.masks,
        "noise": old.epsilon and not new.epsilon,
        "epsilon": old.epsilon and new.epsilon and new.epsilon > old.epsilon,
        "columns": set(new.columns) - set(old.columns),
    }
    silent = [code for code, fell in fallen.items() if fell and f"weaker.{code}" not in shown]
    require(not silent, CONSENT, f"{site.name} was not told of weaker.{', weaker.'.join(silent)}", *jobs)


def check_exports(world, site, before):
    """The runs that the home had in this earlier state, unless it has lost them with its files."""
    for (number, steps), model in before.exports.items() & site.state.exports.items():
        same = export(world, site, f"--run={number}", f"--step={steps}")[0] == model
        require(same, KEPT, f"run {number} of {site.name} exports other bytes")


def _budget(world, site):
    """Add up what the site's keys have really signed, also what its home has forgotten but another member's has not."""
    key, signed = signed_steps(site.home.journal)
    records = json.loads(site.state.files.get("privacy.json", "{}"))
    sent = dict(site.sent)
    for network, until in signed.items():
        if (network, key) not in site.sent or network == site.genesis.network:
            site.sent[network, key] = _spending(records.get(network.hex()), until) or site.sent.get((network, key))
    site.state = replace(site.state, remembered=frozenset((network, key) for network in signed))
    if site.sent == sent or (site.forgot and all(site.forgot.values())):
        return
    witnessed = {network for member in world.members for network, _ in member.state.remembered}
    known = [spent for (network, _), spent in site.sent.items() if network in witnessed]
    budget, noisy = site.genesis.training.privacy, [spent for spent in known if spent is not None]
    require(len(noisy) == (len(known) if budget else 0), BUDGET, f"{site.name} has sent updates with and without noise")
    if budget:
        spent = epsilon(noisy, site.genesis.training.delta, budget)
        require(spent <= _ACCOUNTANTS_ERROR * budget, BUDGET, f"{site.name} has spent ε = {spent:.3g} of {budget:g}")


def _spending(record, until):
    if record is None:
        return None
    steps = max(0, min(until - record["first_step"], record["steps"]))
    return Spending(record["sample_rate"], record["noise_multiplier"], steps * record["local_steps"])
