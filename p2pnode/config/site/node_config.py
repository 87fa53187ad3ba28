"""This module defines `node.toml`, the file with the settings that one node chooses independently of its peers."""

from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from p2pnode.config.genesis import Name
from p2pnode.config.newton import CELL_PATIENTS_MIN
from p2pnode.config.scoring import EVALUATE_EVERY
from p2pnode.config.settings import Address, Settings, load
from p2pnode.legacy.keys import present_settings
from p2pnode.system.access import require_access
from p2pnode.system.files import exists

Seconds = Annotated[float, Field(gt=0, le=86400)]

_DEVICE = r"[a-z][a-z0-9_]*(:[0-9]+)?"

DEVICES = rf"^{_DEVICE}(, ?{_DEVICE})*$"
"""A list of devices has this form. Plug-ins add kinds to torch, so only `resolve_devices` can tell which ones exist."""

START_WAIT_S = 900.0
"""By default, a node waits this many seconds after its start for members that are not ready (`start_wait_s`).

That allows ten minutes to load a model, and five to attach and hash it. People who agree to start a run at a certain
time also need some minutes.
"""

LARGE_PARAMETERS = 50_000_000
"""Nodes that train at least this many parameters may be slow to start, as may any user's script. By default, such a
node therefore waits for members that are not ready after a restart, too.
"""


class NodeConfig(Settings):
    """These are the settings that one node chooses for itself in its `node.toml`.

    Args:
        name: this node's name in the genesis.
        listen: the address at which the node listens for its peers.
        admin: the address at which the node serves its dashboard, `/status` and `/metrics` to its owner. Anyone who can
            connect to it can read them.
        allowed_hosts: host names for the admin address, besides the node's own, `localhost` and IP addresses.
        discovery: how members that moved within the local network are found. Multicast DNS needs the extra
            `discovery`.
        relay: whether the node also relays, at `listen`, for members that cannot reach each other. They find it by
            themselves.
        relay_certificate: a PEM file that makes this relay wss://, for sites whose proxy allows only HTTPS. A relative
            path begins at the home.
        relay_key: the PEM file of that certificate's key, if it is not in the same file.
        data_dir: the folder of the task's data files.
        table: this site's table, if the genesis is of tables. A relative path begins at the home.
        test_table: a table of test rows; by default a share of `table` is kept for testing.
        decimal: the decimal mark of these tables, point or comma; needed only if a number such as 1.234 fits both.
        encoding: of these tables, such as cp1251, if they are text but not UTF-8; by default Windows-1252.
        confirm: columns of these tables that are right as they are, although a note doubts them. A table with any
            other such note counts in no estimates.
        compare: whether the site also trains alone, to see whether joining helped; by default only on a table.
        own_scaling: whether features may be scaled by this site's own statistics, which other sites do not share.
        task: the code of your own task: FILE.py:NAME or MODULE:NAME.
        script: the words of the command that `p2pnode run` starts, if a script trains at this site.
        script_dir: the folder in which that command starts; by default the present one.
        rule: the code of the genesis' rule, if that is nobody's plug-in: FILE.py:NAME.
        local_batch: samples in this node's mini-batch; by default as many as the genesis says.
        local_steps: of this node in a round of consensus, if it is to take fewer than the genesis says.
        device: the device that trains and evaluates the model, except with `attach`, whose script chooses it. `auto`
            is the GPU on which `fit` finds the model, or the first GPU, or the CPU. Aggregation runs on the CPU.
        threads: CPU threads for tensors, with `attach` the node's; 0 takes one for tables and digits, and else keeps
            within `OMP_NUM_THREADS`, the cores and the CPU quota.
        autocast: whether gradients are computed in mixed precision (bfloat16).
        micro_batches: parts of a batch that go through the model one after another, to save memory.
        evaluate_every: steps between two evaluations of the model; 0 evaluates it at the end only. Scores of
            the common model follow the genesis' `score_every` instead, and 0 leaves them out unless it has `keep_best`
            or `rollback`. Outside `consensus`, the default of 100 counts local steps.
        evaluate_samples: test samples of an evaluation; the last one takes all.
        share_scores: whether the members get this site's scores of the common model, if the genesis shares any,
            and a script's learning rate.
        cell_patients_min: the fewest patients in a category, or in a pair of categories, whose sums this site sends for
            Newton's method. The estimates lack the rows of smaller cells, and the model those of smaller categories.
        refuse_matrices: whether this home refuses every network in which it would send information matrices without
            masks, as Newton's method and the study's estimates need them.
        require_secure_aggregation: whether this home refuses every network without secure aggregation.
        f_min: makes this home refuse every network that tolerates fewer Byzantine members. During a run, it is one
            less for each removed member that is proven to equivocate.
        epsilon_max: makes this home refuse every network without privacy, or with a larger ε.
        delta_max: the largest δ that goes with `epsilon_max`.
        trust_shared_noise: whether shared noise meets `epsilon_max`, although it rests on the other members.
        readable_columns: makes this home refuse every network that would read another column of its table.
        table_header: the columns, in their order, of a table without a header row. With `readable_columns`, this home
            refuses a schema that names them otherwise.
        checkpoint_every: steps between two checkpoints; 0 makes only those that the recipe needs, and one at the end.
        checkpoint_every_s: seconds after which the next step gets a checkpoint at the latest. 0 turns this off, as
            does `checkpoint_every = 0` alone.
        rounds_bytes_max: disk for the updates of past rounds of consensus. More lets a peer fall further behind, and
            needs fewer checkpoints. The default aims at a home of 12 times the trained parameters.
        monitoring_time_share: the largest share of time for the dashboard's statistics; 0 turns them off.
        start_wait_s: seconds for which a node waits, once after its start, for members that are not ready.
            They count from when n−f members are. By default 900 when a run begins. After a restart, the default is 900
            for a script that attaches, or from 50 million trained parameters on; else 0. It is also 0 in an
            asynchronous network whose genesis has no `patience_max`.
        shutdown_grace_s: seconds for which a node stays after its last step, for peers that are not done.
        handshake_s: seconds after which an attempt to open a link fails.
        reconnect_s: the longest pause between two attempts, in seconds.
        ban_s: seconds of a peer's first ban; each later one lasts twice as long, up to a day. 0 bans nobody.
        score_half_life_s: seconds in which a peer's fault score halves.
        control_backlog_bytes_max: unsent bytes of messages above which the node closes a link. It repeats them on the
            next link.
        vector_backlog_bytes_max: the same for vectors.
        log_bytes_max: bytes of the log, in five files. Of the oldest lines, only warnings and errors stay.
        record: whether to write all that the node decides on to its home, for `p2pnode replay`. It takes some disk.
    """

    name: Name
    listen: Address
    admin: Address = "127.0.0.1:0"
    allowed_hosts: list[Annotated[str, Field(pattern=r"^[^\s:/]+$")]] = Field(
        [], fail_fast=True, description='write host names, without ports, of the admin address: ["node.example.org"]'
    )
    discovery: Literal["none", "mdns"] = "none"
    relay: bool = False
    relay_certificate: str | None = None
    relay_key: str | None = None
    data_dir: str | None = None
    table: str | None = None
    test_table: str | None = None
    decimal: Literal["point", "comma"] | None = None
    encoding: str | None = None
    confirm: list[str] = Field([], fail_fast=True)
    compare: bool | None = None
    own_scaling: bool = False
    task: Annotated[str, Field(pattern=r"^.+:[^:]+$")] | None = None
    script: list[str] = Field([], fail_fast=True, description='write a list of words: ["python", "train.py"]')
    script_dir: str | None = None
    rule: Annotated[str, Field(pattern=r"^.+\.py:[^:]+$")] | None = None
    local_batch: Annotated[int, Field(ge=1, le=2**20)] | None = None
    local_steps: Annotated[int, Field(ge=1)] | None = None
    device: Annotated[str, Field(pattern=DEVICES)] = Field(
        "auto", description="choose auto, cpu, a GPU such as cuda, cuda:1, xpu or mps, or several: cuda:0,cuda:1"
    )
    threads: Annotated[int, Field(ge=0, le=1024)] = 0
    autocast: bool = False
    micro_batches: Annotated[int, Field(ge=1, le=2**20)] = 1
    evaluate_every: Annotated[int, Field(ge=0)] = EVALUATE_EVERY
    evaluate_samples: Annotated[int, Field(ge=1)] = 500
    share_scores: bool = True
    cell_patients_min: Annotated[int, Field(ge=1, le=10**6)] = CELL_PATIENTS_MIN
    refuse_matrices: bool = False
    require_secure_aggregation: bool = False
    f_min: Annotated[int, Field(ge=0)] = 0
    epsilon_max: Annotated[float, Field(gt=0)] | None = None
    delta_max: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    trust_shared_noise: bool = False
    readable_columns: Annotated[list[str], Field(fail_fast=True)] | None = None
    table_header: list[str] = Field([], fail_fast=True)
    checkpoint_every: Annotated[int, Field(ge=0)] = 50
    checkpoint_every_s: Annotated[float, Field(ge=0, le=86400)] = 300.0
    rounds_bytes_max: Annotated[int, Field(ge=0)] | None = None
    monitoring_time_share: Annotated[float, Field(ge=0, le=1)] = 0.01
    start_wait_s: Annotated[float, Field(ge=0, le=86400)] | None = None
    shutdown_grace_s: Annotated[float, Field(ge=0, le=86400)] = 60.0
    handshake_s: Seconds = 10.0
    reconnect_s: Seconds = 2.0
    ban_s: Annotated[float, Field(ge=0, le=86400)] = 60.0
    score_half_life_s: Seconds = 3600.0
    control_backlog_bytes_max: Annotated[int, Field(ge=2**20)] = 16 * 2**20
    vector_backlog_bytes_max: Annotated[int, Field(ge=2**20)] = 512 * 2**20
    log_bytes_max: Annotated[int, Field(ge=2**20)] = 40 * 2**20
    record: bool = False

    _former_names = model_validator(mode="before")(staticmethod(present_settings))

    @model_validator(mode="after")
    def _relay_files_have_a_relay(self) -> Self:
        if (self.relay_certificate and not self.relay) or (self.relay_key and not self.relay_certificate):
            raise ValueError("relay_key needs relay_certificate, and that needs relay = true")
        return self

    @model_validator(mode="after")
    def _delta_has_an_epsilon(self) -> Self:
        if self.epsilon_max is None and self.delta_max != type(self).model_fields["delta_max"].default:
            raise ValueError("delta_max needs epsilon_max")
        return self

    def start_wait(self, parameters: int, *, script: bool) -> float:
        """Return the longest time, in seconds, that this node waits after a restart for members that are not ready.

        That is `start_wait_s` if it is set. Otherwise it is 900 if the node runs in a user's script or trains at least
        50 million parameters, and else 0.
        """
        if self.start_wait_s is not None:
            return self.start_wait_s
        return START_WAIT_S if script or parameters >= LARGE_PARAMETERS else 0.0

    @property
    def first_wait(self) -> float:
        """Return the longest time, in seconds, that this node waits at a run's start for members that are not ready.

        That is `start_wait_s` if it is set, and else 900. Without this wait, a short run could end before a late member
        has started.
        """
        return START_WAIT_S if self.start_wait_s is None else self.start_wait_s

    @property
    def set_stay_s(self) -> float:
        """Return the longest time, in seconds, that this node waits for its peers at the end of a run of a set.

        The members would wait for an absent peer in their next run anyway. Here that peer still gets this run's model.
        """
        return max(self.shutdown_grace_s, self.first_wait)

    @classmethod
    def load(cls, path: Path) -> NodeConfig:
        """Read and check the node's settings from the `node.toml` at `path`.

        Raises:
            ConfigError: the file is missing or unreadable, or has a mistake.
        """
        require_access(path, code="file.unreadable", private=True)
        remedy = "make a home with `p2pnode init`, `invite` or `join`"
        # The call of `load` below reports such an error.
        with suppress(OSError):
            if not exists(path) and (below := sorted(path.parent.glob(f"*/{path.name}"))):
                remedy = f"name one of the homes in this folder, such as {below[0].parent}"
        return load(cls, path, remedy)
