"""What happens to a consortium, and what its owners then type. Each choice comes from the story's seed."""

import re
from dataclasses import replace

from p2pnode.errors import EXIT_SETTINGS
from tests.stories import invariants
from tests.stories.faults import Fault
from tests.stories.invariants import CAUSE, CONSENT, RUNS, UNCHANGED, against_budget, against_policy
from tests.stories.world import Terms, require

SITES = range(3, 7)

_QUICK = {"compare": False, "reconnect_s": 0.2, "shutdown_grace_s": 20.0}

_CHANGES = {"run": 70, "agree": 22}
"""About so often a command changes its home."""

_RESTORABLE = re.compile(
    r"genesis\.json|node\.toml|start\.safetensors|privacy\.json|evidence/.*|"
    r"runs/\d+/(genesis\.json|node\.toml|model\..*|data\.json|result\.json|checkpoint\..*|changes/.*)"
)
"""What docs/operate/maintain.md allows to restore, whichever run is the present one."""


def found(world):
    """By invitations; later, all sites are invited anew."""
    chance = world.chance
    if world.terms is None:
        world.move_relay()
        names = tuple(world.new_site().name for _ in range(chance.choice((3, 3, 3, 4, 4, 5))))
        terms = Terms(names, masks=chance.random() < 0.4, epsilon=chance.choice((None, None, 2.0)))
        terms = replace(terms, keep_best=terms.epsilon is None and chance.random() < 0.4)
        terms = replace(terms, f=int(replace(terms, f=1).possible))
    else:
        terms = _changed(world, masks=chance.random() < 0.4)
    _agree(world, terms, anew=True)


def run(world):
    """Finish the present run, give it more steps, or begin another."""
    if world.run in ("approved", "paused"):
        _train(world)
    elif _can_go_on(world) and world.chance.random() < 0.5:
        _reconfigure(world, world.terms)
    else:
        _agree(world, _changed(world), runs=True)


def crash(world):
    _disturbed(world, "crash")


def full_disk(world):
    _disturbed(world, "full disk")


def restore(world):
    """Yesterday's backup: the files that the docs allow, or the whole home, which they forbid."""
    sites = [site for site in world.members if site.backups and site.state.files]
    if not sites:
        return run(world)
    site, whole = world.chance.choice(sites), world.chance.random() < 0.5
    backup = world.chance.choice(site.backups[-2:])
    world.tell(f"{site.name} restores {'its whole home' if whole else 'the files that it may'}")
    if whole:
        forgets = backup.files["signed.journal"] != site.state.files["signed.journal"]
        site.lose("privacy.forgotten" if forgets else None)
        site.write(backup.files)
        site.state = backup
    elif backup.files["key.pem"] == site.state.files["key.pem"]:
        # The last copy of a genesis says to which network a run's files belong. So only missing ones are put back.
        files = {name: content for name, content in backup.files.items() if _RESTORABLE.fullmatch(name)}
        site.write({name: one for name, one in files.items() if "/" not in name or name not in site.state.files})
        site.old_records |= site.read().get("privacy.json") != site.state.files.get("privacy.json")
        site.state = replace(site.state, files=site.state.files | {"genesis.json": files["genesis.json"]})
        site.state.policy = backup.policy
    if whole and any(network == world.genesis.network for network, _ in site.sent.keys() - backup.remembered):
        world.run = "abandoned"  # it could equivocate there
    if site.genesis.members[0].relays != (world.url,):
        _follow_relay(world, site)
    return None


def new_rows(world):
    for site in world.chance.sample(world.members, 2):
        world.tell(f"{site.name} has new rows")
        site.add_rows(world.chance, 20)
    world.rows_changed |= world.run == "paused"
    if world.run == "finished" and world.chance.random() < 0.7:
        _agree(world, _changed(world), "--continue", runs=True)


def add(world):
    if len(world.members) == SITES[-1]:
        return remove(world)
    return _change_members(world, (*world.terms.members, world.new_site().name))


def remove(world):
    if len(world.members) == SITES[0]:
        return add(world)
    gone = world.chance.choice(world.terms.members)
    return _change_members(world, tuple(name for name in world.terms.members if name != gone))


def lose_home(world):
    """The site comes back with a new key, or the others go on without it."""
    sites = [site for site in world.members if site.state.files]
    if len(sites) < len(world.members):
        return run(world)
    site = world.chance.choice(sites)
    world.tell(f"{site.name} loses its home")
    site.forgot.clear()
    site.lose("privacy.new-key")
    site.backups.clear()
    if world.run != "finished":
        world.run = "abandoned"
    stays = len(sites) == SITES[0] or world.chance.random() < 0.7
    return _change_members(world, tuple(name for name in world.terms.members if stays or name != site.name))


def move_relay(world):
    world.move_relay()
    for site in world.members:
        if site.state.files:
            _follow_relay(world, site)


def privacy(world):
    """On or off. A home that has trained must refuse both."""
    on = world.terms.epsilon is None
    _agree(world, replace(world.terms, epsilon=2.0 if on else None, keep_best=False))


def masks(world):
    _agree(world, _changed(world, masks=not world.terms.masks))


def columns(world):
    _agree(world, _changed(world, columns=("age", "pulse")[: 3 - len(world.terms.columns)]))


def policy(world):
    """An owner demands the present protection, or more; and then someone proposes less."""
    site, terms = world.chance.choice([site for site in world.members if site.state.files]), world.terms
    key, value, challenge = world.chance.choice(
        [
            ("require_secure_aggregation", True, masks),
            ("epsilon_max", terms.epsilon or 2.0, run),
            ("readable_columns", ["age", "ill"], columns),
        ]
    )
    world.tell(f"{site.name} writes {key} = {value}")
    site.configure(**{key: value})
    site.state = replace(site.state, policy=site.state.policy | {key: value})
    challenge(world)


EVENTS = {
    found: 1,
    run: 2,
    crash: 3,
    full_disk: 3,
    restore: 3,
    new_rows: 2,
    add: 2,
    remove: 2,
    lose_home: 2,
    move_relay: 2,
    privacy: 2,
    masks: 2,
    columns: 1,
    policy: 2,
}
"""With their weights."""


def conclude(world):
    """The last approved run must end, too."""
    if world.run in ("approved", "paused"):
        _train(world)


def _disturbed(world, kind):
    """The fault meets a node, or a command by which its owner agrees to something."""
    chance = world.chance
    of_node = chance.random() < 0.6
    if of_node and world.run not in ("approved", "paused"):
        _agree(world, _changed(world), runs=False)
    site, changes = chance.choice(world.members), chance.randrange(_CHANGES["run" if of_node else "agree"])
    world.tell(f"{kind} at {site.name} after {changes} changes of its home")
    world.fault = site, Fault(kind, str(site.home.path), changes)
    if not of_node:
        chance.choice((run, masks, add, remove, found, move_relay))(world)
    elif world.run in ("approved", "paused"):
        _train(world, pause=chance.random() < 0.4)
    world.fault = None


def _changed(world, **changes):
    """The present terms with these changes. The owners mostly think of a larger budget, and of a lower f."""
    terms = replace(world.terms, **changes)
    if terms.epsilon and world.chance.random() < 0.85:
        terms = replace(terms, epsilon=terms.epsilon + 1)
    return terms if terms.possible or world.chance.random() < 0.2 else replace(terms, f=0)


def _change_members(world, names):
    """In the present run, in the next experiment, or by inviting all anew."""
    way, sites = world.chance.random(), [world.sites[name] for name in names]
    coming = [site for site in sites if not site.state.files]
    same_run = replace(world.terms, members=tuple(sorted(names)))
    absent = [site for site in world.members if not _is_up_to_date(world, site)]
    can_decide = world.run == "finished" and absent in ([], coming * world.terms.f) and same_run.possible
    if way < 0.5 and can_decide and len(coming) == 1 and not any(site.state.policy for site in sites):
        _invite_into_run(world, same_run, *coming)
    else:
        _agree(world, _changed(world, members=same_run.members), anew=way > 0.85)


def _is_up_to_date(world, site):
    return site.genesis is not None and site.genesis.network == world.genesis.network


def _can_go_on(world):
    """Whether the present run can take a change."""
    return world.run == "finished" and all(_is_up_to_date(world, site) for site in world.members)


def _agree(world, terms, *extra, anew=False, runs=None):
    """Propose the next experiment, let all approve it, and perhaps run it."""
    chance, present = world.chance, world.terms
    sites = [world.sites[name] for name in terms.members]
    runs = chance.random() < 0.5 if runs is None else runs
    current = [site for site in sites if present and site.name in present.members and _is_up_to_date(world, site)]
    invited = [site for site in sites if not site.state.files or site.name not in present.members]
    # `next` needs half of the members, and each must know the others' keys, which a backup may not.
    staying = [site for site in sites if site not in invited]
    anew = anew or not current or 2 * len(staying) < len(present.members)
    anew = anew or any(_keys(site.genesis) != _keys(world.genesis) for site in staying)
    leader = chance.choice(current or sites)
    others = [site for site in sites if site is not leader]
    words = [f"--seed={len(world.told)}", *_options(world, terms, None if anew else present)]
    if anew:
        place = f"--site={','.join(site.name for site in others)}", f"--relay={world.url}", f"--table={leader.table}"
        words, invited, extra = ["invite", leader.home.path, *place, *words], others, ()
    else:
        gone = [name for name in present.members if name not in terms.members]
        extra = *extra, *(f"--add={site.name}" for site in invited), *(f"--remove={name}" for name in gone)
        words = ["next", "propose", leader.home.path, *words, *extra]
    world.tell(" ".join([f"{leader.name}: {words[0]}", *extra, f"({terms})"]))
    jobs = [lead := world.start(leader, *words)]
    if world.wait_for(lead, "waiting for"):
        for site in others:
            words = _joining(site, lead) if site in invited else ("next", "approve", site.home.path)
            jobs.append(world.start(site, *words, "--yes", "--patience=100"))
    if refused := world.finish(jobs):
        return _refused(world, terms, refused, jobs)
    _agreed(world, terms, jobs)
    world.run, world.rows_changed = "approved", False
    if runs:
        return _train(world)
    job = world.inspect("doctor", chance.choice(sites).home.path, "--patience=60")
    return require(job.code == 0, RUNS, "`doctor` says that it cannot", job)


def _keys(genesis):
    return {member.name: member.public_key for member in genesis.members}


def _joining(site, lead):
    invitation = re.search(rf"p2pnode1_{site.name}_\w+", lead.text)
    require(invitation, RUNS, f"{site.name} has no invitation", lead)
    return "join", invitation[0], f"--home={site.home.path}", f"--table={site.table}"


def _options(world, terms, present):
    """Those that make these terms of the present ones. All else must be inherited."""
    words = [] if present else ["--steps=3", "--local-steps=2", "--local-batch=8"]
    present = present or Terms((), columns=())
    if terms.columns != present.columns:
        lines = ['statistics = "schema"', "[target]", 'name = "ill"', 'categories = ["no", "yes"]']
        lines += [f'[[columns]]\nname = "{name}"\ncentre = 0.0\nscale = 1.0' for name in terms.columns]
        (schema := world.folder / "schema.toml").write_text("\n".join(lines), encoding="utf-8")
        words += [f"--schema={schema}", "--steps=3", "--local-batch=8"]
    if terms.f != present.f:
        words.append(f"--f={terms.f}")
    if terms.epsilon != present.epsilon:
        words.append(f"--privacy={terms.epsilon}" if terms.epsilon else "--no-privacy")
    for flag, name in (("secure-aggregation", "masks"), ("keep-best", "keep_best")):
        if getattr(terms, name) != getattr(present, name):
            words.append(f"--{flag}" if getattr(terms, name) else f"--no-{flag}")
    return words


def _agreed(world, terms, jobs):
    sites = [world.sites[name] for name in terms.members]
    world.terms, world.genesis = terms, sites[0].genesis
    world.weights = {name: one for name, one in sites[0].read().items() if name == sites[0].home.start.name}
    world.counts["agreements"] += 1
    for site in sites:
        require(site.genesis.network == world.genesis.network, RUNS, f"{site.name} is in another network", *jobs)
        require(Terms.of(site.genesis) == terms, CONSENT, f"{site.name} has got {Terms.of(site.genesis)}", *jobs)
        site.configure(**_QUICK)
    invariants.check(world)


def _refused(world, terms, refused, jobs, *, expected=False):
    """Each refusal has a cause, and no site has moved. The owner may then give up its policy."""
    world.tell("refused")
    for job in refused:
        caused = against_policy(job.site.state.policy, terms) or against_budget(job.site, terms) or not terms.possible
        caused = caused or (terms.masks and "[masks.same-start]" in job.text and world.terms != terms)
        require(job.code == EXIT_SETTINGS and (caused or expected), CAUSE, f"{job.site.name} has none", *jobs)
    for job in jobs:
        same = job.site.read().get("genesis.json") == job.before.get("genesis.json")
        require(same, UNCHANGED, f"{job.site.name} has another genesis", *jobs)
    invariants.check(world)
    if world.chance.random() < 0.6:
        for name in terms.members:  # which of them answers first depends on the clock
            if against_policy(world.sites[name].state.policy, terms):
                _lift_policy(world, world.sites[name])


def _lift_policy(world, site):
    world.tell(f"{site.name} gives up its policy")
    site.configure(**dict.fromkeys(site.state.policy))
    site.state = replace(site.state, policy={})


def _follow_relay(world, site):
    job = world.do(site, "members", "relay", site.home.path, world.url)
    require(job.code == 0, CAUSE, f"{site.name} has none", job)


def _invite_into_run(world, terms, new):
    """The finished run gets more steps, and a further site or a new key."""
    leader, *others = world.chance.sample(old := [site for site in world.members if site is not new], len(old))
    world.tell(f"{leader.name}: members invite --site={new.name} --steps=+2")
    jobs = [lead := world.start(leader, "members", "invite", leader.home.path, f"--site={new.name}", "--steps=+2")]
    if not world.wait_for(lead, "waiting for"):
        return _refused(world, terms, jobs, jobs, expected=terms.epsilon is not None)
    jobs.append(joining := world.start(new, *_joining(new, lead), "--yes", "--patience=100"))
    world.until(lambda: lead.code is not None or joining.code is not None, *jobs)
    if joining.code or lead.code:
        return _refused(world, terms, world.finish(jobs), jobs)
    world.until(lambda: lead.code is not None, *jobs)
    proposal = re.search(r"members approve HOME (\w+)", lead.text)[1]
    nodes = [world.start(leader, "run", leader.home.path)]
    for site in others:
        jobs.append(job := world.do(site, "members", "approve", site.home.path, proposal))
        require(job.code == 0, CAUSE, f"{site.name} has none", *jobs, *nodes)
        require(new.name in job.text, CONSENT, f"{site.name} was not told of {new.name}", job)
        nodes.append(world.start(site, "run", site.home.path))
    world.until(lambda: any(job.code for job in nodes) or joining.code is not None, *jobs, *nodes)
    require(joining.code == 0, RUNS, f"{new.name} was not admitted", *jobs, *nodes)
    new.configure(**_QUICK)
    world.terms = terms
    return _await_nodes(world, [*nodes, world.start(new, "run", new.home.path)], world.genesis.training.steps + 2)


def _reconfigure(world, terms):
    """The finished run gets more steps."""
    world.tell("members propose --steps +2")
    jobs = []
    for site in world.members:
        jobs.append(job := world.do(site, "members", "propose", site.home.path, "--steps=+2"))
        if job.code:
            world.run = "abandoned"  # some may have approved
            return _refused(world, terms, [job], jobs, expected=terms.epsilon is not None)
    invariants.check(world)
    return _train(world, steps=world.genesis.training.steps + 2)


def _train(world, *, pause=False, steps=None):
    """Start all nodes. With `pause`, all owners stop theirs once one has met its fault."""
    sites, terms = world.members, world.terms
    world.tell("all run, until the fault" if pause else "all run")
    for site in sites:
        if not _is_up_to_date(world, site):
            _copy_genesis(world, site)
        if against_policy(site.state.policy, terms):
            job = world.start(site, "run", site.home.path)
            world.wait_for(job, "node starts")
            require(job.code == EXIT_SETTINGS, CONSENT, f"{site.name} runs against its policy", job)
            invariants.check(world)
            _lift_policy(world, site)
    jobs = [world.start(site, "run", site.home.path) for site in sites]
    for job in jobs:
        job.repeats = not pause
    _await_nodes(world, jobs, steps)


def _await_nodes(world, jobs, steps):
    """They end with one certified model after so many steps, unless they pause or the docs give a cause."""
    sites, terms, failed = world.members, world.terms, world.finish(jobs)
    if failed and all(job.struck and not job.repeats for job in failed):
        world.run = "paused"
    elif failed:
        for job in failed:
            # A private run needs the rows with which it began, and the records of all before it.
            caused = terms.epsilon and (world.rows_changed or job.site.old_records)
            require(job.code == EXIT_SETTINGS and caused, RUNS, f"{job.site.name} cannot", *jobs)
        world.tell("refused")
        world.run = "abandoned"
    else:
        world.run, world.genesis = "finished", sites[0].genesis
        require(steps in (None, world.genesis.training.steps), RUNS, "the change has not taken effect", *jobs)
        require(Terms.of(world.genesis) == terms, CONSENT, f"they have run {Terms.of(world.genesis)}", *jobs)
        world.counts["runs"] += 1
        invariants.finished(world, sites)
    invariants.check(world)


def _copy_genesis(world, site):
    """As docs/reference/runs.md says, after a backup has brought back an earlier one."""
    world.tell(f"{site.name} copies the genesis")
    text = re.sub(r'ws://[^"]+', world.url, world.genesis.text)
    site.write({"genesis.json": text.encode(), **world.weights})
    site.state = replace(site.state, files=site.state.files | {"genesis.json": text.encode()})
