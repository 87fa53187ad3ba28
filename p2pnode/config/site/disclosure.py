"""Only what this module lists leaves a site. It has the words that the site's owner agrees to before joining.

The rule covers invitations, initial weights, the genesis, messages, reports and exports. A digest of a thing counts as
that thing. `tests/canaries/listed.py` ties all that a node can send to a topic here, and a test fails on anything
without one. `scripts/soak canaries` checks in real networks that each topic which is sent is listed, and that no
record, argument or path leaves.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from p2pnode.config.class_shares import AGREED
from p2pnode.config.genesis import Genesis
from p2pnode.config.newton import CELL_PATIENTS_MIN, ROWS_PER_TERM
from p2pnode.config.scoring import EARLY_ROUNDS
from p2pnode.config.settings import is_loopback
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding
from p2pnode.protocols.committee import masked_sum_min, noisy_sum_min, revealing_coalition


@dataclass(frozen=True, slots=True)
class Disclosure:
    """A Disclosure describes one kind of information that leaves a site, by a short topic and a text for its owner.

    The other members receive the information, unless the text names someone else.
    """

    topic: str
    text: str


def disclosures(genesis: Genesis, config: NodeConfig | None = None) -> list[Disclosure]:
    """Return a description of each kind of information that a member of this network sends out of its site.

    If `config` is given, the list also reflects the node's own settings, such as a dashboard that others can reach.
    """
    trained = (*_of_training(genesis), *_of_matrices(genesis, config))
    learned = (*trained, *_of_scores(genesis, config), *_of_data(genesis), *_uncovered(genesis))
    found = (*learned, *_of_the_protocol(genesis), *_to_others(genesis, config))
    return [Disclosure(topic, text) for topic, text in found]


def noise_notes(chosen: Choices) -> Iterator[Finding]:
    """Yield a note on the risk of the chosen kind of privacy noise, if it has one.

    With shared noise, the note says that a site's privacy depends on the other members. If each site adds its own noise
    and the network tolerates Byzantine members, the note warns that the noise helps them.
    """
    if chosen.shared_noise:
        t = chosen.collusion or max(1, chosen.facts.f)
        text = (
            "with shared noise, ε rests on the other members, and on masks that have no outside audit. The keys of any "
            f"{revealing_coalition(t)} members, hostile ones included, reveal a site's gradients without any noise, "
            "also years later"
        )
        remedy = "take part only if the members are distinct institutions that will not pool or lose their keys"
        yield Finding("privacy.shared-noise", "note", text, remedy)
    elif chosen.privacy is not None and (f := chosen.facts.f):
        text = (
            f"privacy weakens the defence of f = {f}: each site's noise lengthens its update, so long updates must "
            "pass. An attacker adds no noise, aims all of that length, and can ruin the model"
        )
        remedy = "measure the harm first, by `p2pnode testnet --attack false-labels` with this network's settings"
        remedy += ", or consider --shared-noise"
        yield Finding("privacy.helps-attackers", "note", text, remedy)


def _of_training(genesis: Genesis) -> Iterator[tuple[str, str]]:
    """Yield the topic and text of each disclosure that training causes: the updates, and what is sent at the end."""
    recipe, training = genesis.resolved_recipe, genesis.training
    if recipe.shares_noise:
        yield from _of_shared_noise(genesis)
    else:
        yield from _of_updates(genesis)
    if recipe.collusion:
        yield "not masked", "All else in this list, such as any statistics of columns or BatchNorm layers, and scores."
    if genesis.ends_certified:
        rest = (
            "the running statistics of any BatchNorm layers, which are means and variances over this site's data, "
            "digests of frozen weights and buffers, and "
        )
        own = "this site's model, " * (recipe.consensus is None)
        yield "final model", f"At the end, {own}{rest * (not training.is_of_tables)}a signature on the model."
    if genesis.leave_one_out:
        yield (
            "further runs",
            "All of this again in each run that leaves a site out, but no update in the run without this site. Anyone "
            "who has the models with and without this site can compare them, and so learn more about its data than "
            "from one model.",
        )


def _of_shared_noise(genesis: Genesis) -> Iterator[tuple[str, str]]:
    """Yield the topic and text that disclose a site's masked gradients, in a network whose sites share their noise."""
    t, training = genesis.resolved_recipe.collusion, genesis.training
    yield (
        "updates",
        "In each round, a gradient on this site's data and a share of noise, both masked. Members see only the sum of "
        f"{noisy_sum_min(len(genesis.members), genesis.f)} or more sites. Its noise limits what it reveals about any "
        f"one sample: ε = {training.privacy:g}, δ = {training.delta:g}. "
        f"Any {revealing_coalition(t)} members together can read the gradient without "
        "any noise. A person with samples at several sites is protected less than by each site's own noise.",
    )


def _of_updates(genesis: Genesis) -> Iterator[tuple[str, str]]:
    """Yield the topics and texts that disclose a site's updates and their counts, in a network without shared noise."""
    recipe, training = genesis.resolved_recipe, genesis.training
    if training.newton:
        sent = (
            "In each round until the model has converged, a sum over this site's training rows: the gradient of the "
            "log-likelihood, its change since the last round, and the information matrix."
        )
    elif recipe.consensus is not None:
        steps = f"up to {recipe.local_steps}" if training.loop_rounds is None else "its share of the script's"
        sent = f"In each round, the change of the model after {steps} steps on this site's data."
    else:
        kinds = {"gradient" if exchange.what == "gradient" else "model" for exchange in recipe.exchanges}
        sent = f"In each step, this site's {' and '.join(sorted(kinds))}."
        sent += " Also an estimate of the inverse Hessian of its loss." * recipe.preconditioned
    if t := recipe.collusion:
        sent += (
            f" It is masked: members see only the sum of {masked_sum_min(genesis.f, t)} or more sites' changes, "
            f"and their lengths without names. Any {revealing_coalition(t)} members together can read it. "
            "Sums without this site reveal more."
        )
    if training.privacy is None:
        yield (
            "updates",
            f"{sent} No noise is added, so a member may reconstruct samples from {'sums' if t else 'them'}.",
        )
    else:
        limit = f"ε = {training.privacy:g}, δ = {training.delta:g}"
        unit = "person" if training.data is not None and training.data.group else "sample"
        yield "updates", f"{sent} Noise limits what they reveal about any one {unit}: {limit}."
    if genesis.recipe.gradient_weighting:
        yield (
            "gradients",
            "In each round, if this site trains with Adam or the like: the sizes of its gradients, for each row and "
            "column of each tensor. They show which classes, words or features its data have, and roughly how often. "
            "A network that is created with `--no-gradient-weighting` sends none.",
        )
    if genesis.recipe.tensor_sizes:
        yield (
            "gradients",
            "In each round, if this site trains with Adam or the like: one size of its gradients for each tensor, "
            "without a mask. They show which layers its data use most, and roughly how its update is spread over "
            "them. If a class, a word or a task has a tensor of its own, they show whether this site has it. A network "
            "that is created with `--no-tensor-sizes` sends none.",
        )
    if genesis.f and recipe.consensus and recipe.judges_work and not training.newton:
        yield (
            "opinions",
            "In each round, whether this site finds that a member moves the model too far. That follows from the "
            "updates, which all members see.",
        )
    if training.has_coded_model and training.privacy is None and not t:
        yield (
            "schedule",
            "If a script trains here: its learning rate in each round, as a share of the initial one. "
            "`share_scores = false` keeps it at the site.",
        )
    if t or training.newton:
        yield "counts", "Whether this site trained in each round."
    elif recipe.consensus is not None:
        weighted = training.average_samples is not None
        counts = f"The number of local steps in each update{', and of training samples' * weighted}."
        yield "counts", counts + " With fixed epochs, it shows the size of the data." * bool(training.loop_rounds)
    elif training.average_samples is not None:
        yield "counts", "Roughly the number of training samples, since it scales this site's steps."


def _of_matrices(genesis: Genesis, config: NodeConfig | None) -> Iterator[tuple[str, str]]:
    """Yield the topics and texts that disclose the sums of Newton's method, where no mask hides them."""
    if not genesis.training.newton or genesis.recipe.secure_aggregation:
        return
    least = CELL_PATIENTS_MIN if config is None else config.cell_patients_min
    yield (
        "matrices",
        "An information matrix shows the number of rows, and the means and cross tables of the columns. That of the "
        f"model blurs the rows of each category, or pair of categories, with fewer than {least} patients. The model "
        "lacks the rows of such a single category. `cell_patients_min` in node.toml sets this limit, and "
        "`refuse_matrices = true` refuses such networks.",
    )
    if genesis.f:
        yield "own effects", "Each effect that this site's training rows show clearly by themselves, with its size."
    if genesis.has_estimates:
        yield (
            "estimates",
            "The same sums over this site's complete training and test rows, for the pooled fit and the fit without "
            "each other site. For standard errors, also sums of squared residuals, or of the outer products of scores. "
            "Besides, the numbers of rows, patients and omitted rows, and for each column the mean, the standard "
            "deviation and the rows in each category, also of the outcome and its time. They lack the "
            f"rows of cells with fewer than {least} patients, and all rows if there are fewer than {ROWS_PER_TERM} for "
            "each coefficient. Members can compute this site's own estimates from them. The outer products can reveal "
            "a patient who has the only event in a category.",
        )


def _of_scores(genesis: Genesis, config: NodeConfig | None) -> Iterator[tuple[str, str]]:
    """Yield the topic and text that disclose the site's scores of the common model, if the site shares them."""
    if genesis.score_every and genesis.training.privacy is None and (config is None or config.share_scores):
        rounds = "round" if genesis.score_every == 1 else f"{genesis.score_every} rounds"
        early = [str(one) for one in EARLY_ROUNDS if genesis.rollback and one < genesis.score_every]
        rounds += f" and in round {', '.join(early)}" * bool(early)
        vote = " They also learn whether it finds the last model much worse than the best." * genesis.rollback
        yield (
            "scores",
            f"Every {rounds}, when a script hands them in, and at the end: the common model's loss "
            "and metrics on this site's test data, or else its training data, and their number, readable by all "
            f"members.{vote} "
            "`share_scores = false` in node.toml keeps them at the site.",
        )
        if genesis.leave_one_out:
            table = (
                " For a table, also any AUC, a standard error, the calibration slope, the mean prediction, and the "
                "mean outcome, such as the share of ill patients."
            )
            yield (
                "validation",
                "Once, in the run without this site: the same scores of its model on this site's training and test "
                f"data together, and their number.{table * genesis.training.is_of_tables} "
                "`share_scores = false` keeps them at the site, too.",
            )


def _of_data(genesis: Genesis) -> Iterator[tuple[str, str]]:
    """Yield the topic and text of each disclosure about the data, such as their schema, statistics and class counts."""
    training, schema = genesis.training, genesis.training.data
    if schema is not None and (schema.columns or schema.classes):
        scales = "; the values of columns with few whole numbers" * any(column.codes for column in schema.columns)
        scales += "; each column's centre and scale" * (schema.statistics == "schema")
        yield "schema", f"From the site that made the genesis: the names of columns, categories and classes{scales}."
    if training.scaling is not None:
        text = "From the site that made the genesis: a trained model, with each column's centre and scale."
        yield "start", text + " This run's noise does not protect the data behind it." * (training.privacy is not None)
    elif training.model is not None:
        yield (
            "start",
            "From the site that made the genesis: its model's initial weights and buffers, without noise. They may "
            "reveal data on which they were trained. With `--public-weights`, pretrained weights give way to their "
            "names, their digest, and the name of the repository or folder that they came from."
            + " Of any other tensor that the model reads, its name, its shape and a mark of four bytes are sent."
            * (training.privacy is None),
        )
    if training.opens:
        text = "Once, the mean and standard deviation of each column of numbers, and which ones are nearly empty here."
        if schema is not None and schema.loss == "cox":
            text += " That includes the share of rows with an event, but not their times."
        yield "statistics", text
    if training.common_epoch:
        yield (
            "epoch",
            "If this site's learning rate has a schedule by epochs: its number of training samples, in whole batches.",
        )
    if training.class_shares == AGREED:
        yield "labels", "Once, the exact number of this site's training samples of each class, readable by all members."
    elif isinstance(training.class_shares, tuple):
        yield "labels", "From the site that made the genesis: the shares of the classes that it states."
    if training.model is not None and training.model.meaning:
        text = "From the site that made the genesis: the model's settings, with any names of its labels"
        words = any(line.partition(" = ")[0].endswith("vocabulary") for line in training.model.meaning)
        yield "settings", text + ", and the size and a hash of its vocabulary" * words + "."
    if training.setting:
        yield "script", "From the site that made the genesis: the values that its script reads by p2pnode.setting."
    if training.model is not None and not training.is_of_tables:
        text = "With your own code, the names of the data's columns"
        if training.privacy is None:
            text += " and classes, the features' order of magnitude, and a digest of data that the task marks as shared"
        yield "description", f"{text}."


def _uncovered(genesis: Genesis) -> Iterator[tuple[str, str]]:
    """Yield the topic and text that say what the privacy budget does not protect, if the network has a budget."""
    training, schema = genesis.training, genesis.training.data
    if training.privacy is None:
        return
    text = "The privacy budget does not cover the number of samples, which the noise and the settings may show."
    if schema is not None and (schema.columns or schema.classes):
        text += (
            " Nor does it cover the schema's categories and classes, which may come from the data of the site that "
            "made the genesis. The other sites add nothing to them."
        )
    yield "not covered", text


def _of_the_protocol(genesis: Genesis) -> Iterator[tuple[str, str]]:
    """Yield the topics and texts that disclose what the protocol itself sends, such as names, addresses and votes."""
    yield "usage", "To each peer, how often this site used its updates, and with which weight."
    passed_on = "other members' updates and the common model" if genesis.ends_certified else "other members' updates"
    yield (
        "protocol",
        "This site's name, public key, address, clock and protocol version; its progress, links, votes and "
        f"signatures; proofs against members that cheat. It also passes on {passed_on}.",
    )


def _to_others(genesis: Genesis, config: NodeConfig | None) -> Iterator[tuple[str, str]]:
    """Yield the topic and text of each disclosure that involves outsiders or relaying, such as what proxies see."""
    if genesis.vectors == "plain":
        yield "no encryption", "Anyone on the network between two members can read their updates."
    yield (
        "files",
        "Only if you pass them on: an invitation names the files of your code, a report has scores, warnings and "
        "summaries, and an export has the model. None has a script's arguments or a folder of your data.",
    )
    yield "traffic", "Relays, proxies and the network see who connects to whom, when, and how many bytes they send."
    if config is not None and config.relay:
        yield "relay", "This node also forwards the encrypted traffic between other members."
    if config is not None and not is_loopback(config.admin):
        yield "dashboard", f"Anyone who reaches {config.admin} can read this node's status, scores and metrics."
