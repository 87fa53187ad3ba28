"""The command `next propose HOME --leave-one-out`, which adds the runs without each site to a finished run.

The proposal is the genesis of the first of these runs. Each site approves it as it would any experiment, and derives
the other runs from it.
"""

from p2pnode.cli.agreement import print_offer
from p2pnode.cli.console import print_notes
from p2pnode.cli.found import founding
from p2pnode.cli.found.hosting import Validity
from p2pnode.cli.found.regrouping import Seating
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import without
from p2pnode.config.settings.table import require_compatible
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.node.admission import admit
from p2pnode.node.membership.decisions import ended_networks
from p2pnode.node.membership.founding.homes import Applicant
from p2pnode.node.membership.founding.regrouping import Regrouping
from p2pnode.storage.homes.home_files import copy
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists
from p2pnode.system.user_text import quoted


def first_run(home: Home, present: Genesis) -> Genesis | None:
    """Returns the genesis of the first run without a site, if the home's run has finished without `leave_one_out`.

    It also returns that genesis if the home has it already, because the proposer repeats its command.

    Raises:
        ConfigError: if the finished run has a setting that does not go with `leave_one_out`.
    """
    first = present.members[0].name
    if present.left_out is not None:
        return without(present, first)
    run = Runs(home).of(present)
    if present.leave_one_out or run is None or not run.finished:
        return None
    require_compatible(present.choices | {"leave_one_out": True})
    earlier = ended_networks(run.files) if present.may_stop_early else []
    return without(present, first, max(one.training.steps for one in (present, *earlier)))


def propose(applicant: Applicant, present: Genesis, first: Genesis, validity: Validity, *, as_json: bool) -> None:
    """Offers the first run without a site to the members, and waits until all of them have approved it.

    Raises:
        ConfigError: if the home has begun these runs already, or may not enter them.
    """
    home, config = applicant.home, applicant.config({})
    with applicant.held():
        values = first.model_dump(exclude={"members"})
        seating = Seating(applicant, present, Regrouping(), validity, values, lambda draft: draft == present)
        notes = admit(home, config, seating.draft)
        applicant.stage(seating.draft)
        if exists(home.start):
            copy(applicant.offer, home.start, applicant.offer.start)
        terms = founding.staged(applicant.offer, seating.terms)
        if not seating.is_repeated and applicant.has_had(terms.draft):
            raise ConfigError(
                f"{home.path} has begun the runs that leave a site out of this run",
                remedy=f"complete them by `p2pnode run {quoted(home.path)}`; `p2pnode runs {quoted(home.path)}` "
                "lists them",
                code="proposal.repeats-experiment",
            )
        print_offer(terms.draft, config, [("terms", terms.short_digest)])
        print_notes(*notes)
        genesis = founding.serve_terms(applicant, terms, seating.memory(terms), seating.card, {}, as_json=as_json)
    founding.report(applicant, genesis, notes, as_json=as_json)
