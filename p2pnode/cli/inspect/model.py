"""Commands for trained models: `export`, `verify-model`, `evaluate`."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Literal

import typer

from p2pnode.cli.agreement import began_as
from p2pnode.cli.console import print_result, print_status, warn_of_suffix
from p2pnode.cli.failures import failure_near, failure_of, warn_of, warn_of_file, warn_of_verdicts
from p2pnode.cli.inspect.runs import EndStep, RunNumber, chosen_run, refuse_choice
from p2pnode.cli.kept import Kept, chosen_model
from p2pnode.cli.options import AsJson, DataDir, HomeFolder, UserCode
from p2pnode.cli.rendering import results
from p2pnode.cli.rendering.cells import few
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.export import contribution_words, set_words
from p2pnode.node.rounds.certified.unsigned_parts import remarks
from p2pnode.outputs.export import ExportJson, MeasuredJson, OnnxExportJson
from p2pnode.system.network_name import network_name

commands = typer.Typer()


@commands.command()
def export(
    home: HomeFolder,
    out: Annotated[str, typer.Argument(help="File to write, or FOLDER/ for from_pretrained.")],
    task: UserCode = None,
    compact: Annotated[
        bool, typer.Option("--compact", help="Leave out a frozen base, and copies of tied weights.")
    ] = False,
    as_json: AsJson = False,
    run: RunNumber = None,
    step: EndStep = None,
    kept: Kept = None,
    file_format: Annotated[
        Literal["safetensors", "onnx"] | None,
        typer.Option(
            "--format", help="Default: safetensors. onnx includes the preprocessing, and needs the extra onnx."
        ),
    ] = None,
) -> None:
    """Export a node's model to a safetensors file, an ONNX file, or a Hugging Face folder.

    After --leave-one-out, it writes the models that each leave a site out into the folder OUT.leave-one-out.

    Examples:

      p2pnode export a model.safetensors

      p2pnode export a model.onnx --format onnx

      p2pnode export a adapter/

      p2pnode export a first.safetensors --run 1

      p2pnode export a best.safetensors --kept best
    """
    from p2pnode.export.set_export import export_with_set, set_of
    from p2pnode.export.trained_model import export_from_home

    folder, files = out.endswith("/") or Path(out).is_dir(), _files_of_run(home, run, step)
    chosen = chosen_model(files, kept, has_code=task is not None)
    failed = warn_of(failure_of(chosen if kept else files))
    if not failed:
        warn_of_verdicts(chosen)
    if file_format == "onnx":
        from p2pnode.export.onnx_export import export_onnx

        _require_one_whole_file(out, folder=folder, compact=compact)
        converted: OnnxExportJson = {**export_onnx(chosen, Path(out), task), **failed}
        if chosen is not files:
            converted["kept"] = True
        print_result(converted, _onnx_text, as_json=as_json)
        warn_of_suffix(Path(out), "ONNX", [".onnx"])
        return
    write = export_with_set if chosen is files else export_from_home
    result: ExportJson = {**write(chosen, Path(out), task, folder=folder, compact=compact), **failed}
    if chosen is not files:
        result["kept"] = True
        if "uncertified" in result and "own_model" not in result:
            result["uncertified"] = "members sign only the final model"
    if "set" in result and (runs := set_of(chosen)) is not None:
        ends = {name: failure_of(runs.begun[name].files) for name in result["set"]["models"]}
        if failures := {name: failure for name, failure in ends.items() if failure}:
            result["set"]["failures"] = failures
    if not folder and file_format is None:
        warn_of_suffix(Path(out), "safetensors", [".safetensors"], ", or add --format onnx for other programs")
    text = f"weights  {out}: {_which_model(result)}" + set_words.left_out_line(result.get("left_out"))
    if "without" in result:
        text += f"\nwithout  {result['without']}: load it with strict=False"
    if "outside_state" in result:
        text += (
            f"\nwithout  {few(result['outside_state'], 3)}: no state_dict holds these, so your code "
            "makes them. If it draws them at random, copy them from the network's start.safetensors. If training "
            "changes them, make them persistent buffers"
        )
    if "certificate" in result:
        text += f"\nsigned   {result['certificate']}: keep it beside the weights" + _uncovered(result["uncovered"])
    if "intercept" in result:
        text += f"\nlocal    {result['intercept']}: fits `predict` to this site's patients, so do not pass it on"
    if "uncertified" in result:
        text += f"\nunsigned {result['uncertified']}"
    text += _local_statistics(result)
    text += "" if "kept" in result else contribution_words.after_export(result)  # Nobody counts for a kept model.
    text += set_words.after_export(result.get("set"))
    text += set_words.failure_lines(result["set"].get("failures", {})) if "set" in result else ""
    print_result(result, lambda _: text, as_json=as_json)


def _files_of_run(folder: Path, run: int | None, step: int | None) -> Home:
    """Returns the files of the chosen run. Only `--run` chooses a run that leaves a site out."""
    from p2pnode.export.trained_model import of_one_run

    if run is not None:
        return chosen_run(folder, run, step)
    NodeConfig.load(Home(folder).config)  # Its error says best what else the folder is.
    return of_one_run(Home(folder), step)


def _which_model(result: ExportJson | OnnxExportJson) -> str:
    if "own_model" in result:
        how = "trained alone" if result["own_model"] == "alone" else "the joint model after a short training at home"
        return f"{result['task']}, {how}. No noise and no mask hides this site's data in it"
    if "best_round" in result:
        return f"{result['task']} of round {result['best_round']}, the best of {result['step']}"
    if (record := result["contributions"]) is not None and record["rounds"] != result["step"]:
        return f"{result['task']}, converged in round {record['rounds']} of {result['step']}"
    return f"{result['task']} after {result['step']} steps"


def _local_statistics(result: ExportJson | OnnxExportJson) -> str:
    if "local_statistics" not in result:
        return ""
    return (
        "\nlocal    the BatchNorm statistics are this site's alone, and may not fit the weights if the sites' data "
        "differ. Remedy: unless these layers are personal, export the final model of a network that signs it, as "
        "after `p2pnode next propose --certify`"
    )


def _require_one_whole_file(out: str, *, folder: bool, compact: bool) -> None:
    if folder:
        raise ConfigError(
            f"--format onnx: {out} is a folder",
            remedy=f"name a file, such as {Path(out, 'model.onnx')}",
            code="export.onnx-to-folder",
        )
    if compact:
        raise ConfigError(
            "--compact: an ONNX file needs all weights",
            remedy="leave out --compact or --format onnx",
            code="export.compact-onnx",
        )


def _onnx_text(result: OnnxExportJson) -> str:
    lines = [f"onnx     {result['onnx']}: {_which_model(result)}" + set_words.left_out_line(result.get("left_out"))]
    for side, tensors in (("inputs", result["inputs"]), ("outputs", result["outputs"])):
        values = [f"{one['name']} {one['type']}[{', '.join(map(str, one['shape']))}]" for one in tensors]
        lines.append(f"{side:8} {few(values, 3)}")
    lines.append(f"source   the safetensors export with the SHA-256 {result['source_sha256']}")
    if result["source_certified"]:
        lines.append("unsigned the certificate covers that export, and not this file")
    else:
        lines.append("unsigned this file and that export have no certificate")
    if "set" in result:
        lines.append(
            "set      none for ONNX, so nothing checks this file's answers. Export to safetensors for the set, or "
            "convert each model without a site by --run"
        )
    return "\n".join(lines) + _local_statistics(result) + contribution_words.after_export(result)


@commands.command()
def verify_model(
    file: Annotated[Path, typer.Argument(help="A safetensors file or a folder from `export`.")],
    genesis: Annotated[
        Path,
        typer.Option(help="The network's newest genesis. An earlier one also trusts keys that were replaced since."),
    ],
    certificate: Annotated[
        Path | None, typer.Option(help="Any member's; default: the one that `export` wrote.")
    ] = None,
    as_json: AsJson = False,
    no_set: Annotated[
        bool, typer.Option("--no-set", help="Check this model alone, and not those that each leave a site out.")
    ] = False,
    without: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The file is not the network's model, but that without this site."),
    ] = None,
) -> None:
    """Check offline that a quorum of the members signed a model.

    If the genesis has --leave-one-out, or a set lies beside the model, that set must be complete, too.

    Signatures do not show that the run succeeded. If the genesis or the model lies in a home, it warns of a failed run.

    Examples:

      p2pnode verify-model model.safetensors --genesis genesis.json
    """
    from p2pnode.export.checked_contributions import checked_contributions
    from p2pnode.export.checked_set import checked_set, has_set
    from p2pnode.node.rounds.certified.certificate import verify_model as verify

    network = Genesis.read(genesis)
    found = verify(file, network, certificate)
    _require_expected(file, found.left_out, without or network.left_out_name)
    checked = checked_contributions(file, network, certificate)
    record = None if checked is None else checked.as_json()
    result = {name: value for name, value in asdict(found).items() if value is not None} | {"contributions": record}
    warning = ""
    if (failure := failure_near(found.network, genesis, file)) is not None:
        result["failure"] = failure
        warning = f"\nwarning  the signatures are valid, but this run has failed at {failure}"
    others, of_set = None, ""
    if (is_of_set := has_set(file, network, certificate)) and no_set:
        result["set"] = {"checked": False}
        of_set = (
            "\nset      not checked, because of --no-set; nothing here shows that this model's answers have support"
        )
    elif is_of_set:
        others = checked_set(file, network, certificate)
        ends = {name: failure_near(one.network, genesis, file) for name, one in others.valid.items()}
        failures = {name: end for name, end in ends.items() if end}
        result["set"] = others.as_json() | ({"failures": failures} if failures else {})
        of_set = set_words.after_verification(others, failures)
    run = f"network {network_name(found.network)}"
    if found.main_network is not None:
        run = f"the run without {found.left_out}, which belongs to network {network_name(found.main_network)}"
    enough = ", which is enough" * (len(found.signers) < found.members)
    text = (
        f"valid    {file}: {found.task} after {found.step} steps of {run}{warning}"
        f"{set_words.left_out_line(found.left_out)}\n"
        f"signed   by {len(found.signers)} of {found.members} members{enough}: {', '.join(found.signers)}"
    )
    if found.main_network is None and network.previous is not None:
        text += f"\nbegan    {began_as(network)}"
    if found.part:
        text += f"\npart     only the submodule {found.part} of the signed model"
    if found.adapter:
        text += "\nadapter  its base model is not checked; an export to a file covers that, too"
    text += "".join(f"\n{remark.label:<8} {remark}" for remark in remarks([found]))
    trusted = f"\nkeys     those of {genesis}; if any was replaced since, check again with the newest genesis"
    if record is not None and record["rounds"] != found.step:
        text += f"\nmodel    of round {record['rounds']}, by its record; the run's later rounds are not in it"
    text += contribution_words.after_verification(record)
    text += of_set + trusted
    print_result(result, lambda _: text, as_json=as_json)
    if others is not None:
        others.require_complete(". The network's model itself is valid; add --no-set to check only that")


def _require_expected(file: Path, left_out: str | None, expected: str | None) -> None:
    """Raises `NotCertified` unless a valid model leaves out the site that the user expects, or none as expected.

    A program that reads only the exit code must not take a model without a site for the network's.
    """
    from p2pnode.node.rounds.certified.certificate import NotCertified

    if left_out != expected:
        found = "the network's model" if left_out is None else f"the model without {left_out}"
        wanted = "the network's" if expected is None else f"that without {expected}"
        option = "leave --without out" if left_out is None else f"give --without {left_out}"
        raise NotCertified(
            f"{file}: this is {found}, and not {wanted}",
            remedy=f"get {wanted}, or {option} if you mean this one",
            code="certificate.other-left-out",
        )


def _uncovered(names: list[str]) -> str:
    return f"\nunsigned {', '.join(names)}: each site has its own" if names else ""


@commands.command()
def evaluate(
    what: Annotated[Path, typer.Argument(help="A node's home, or a safetensors file.")],
    task: Annotated[
        str | None, typer.Option(help="The model's task, or your FILE.py:NAME; default: as in the home or file.")
    ] = None,
    data_dir: DataDir = None,
    device: Annotated[str, typer.Option(help="Device: auto, cpu, or a GPU such as cuda:1, xpu or mps.")] = "auto",
    as_json: AsJson = False,
    run: RunNumber = None,
    step: EndStep = None,
    kept: Kept = None,
) -> None:
    """Measure the accuracy and loss of a model on its task's test data.

    Examples:

      p2pnode evaluate a

      p2pnode evaluate model.safetensors --task train.py:task
    """
    from p2pnode.export.trained_model import load_from_file, load_from_home

    if what.is_dir():
        if data_dir is not None:
            raise ConfigError(
                f"--data-dir: already set in {Home(what).config}",
                remedy="leave it out, or change it there",
                code="option.set-in-home",
            )
        chosen = chosen_model(files := _files_of_run(what, run, step), kept, has_code=True)
        if kept == "alone" and Genesis.read(chosen.genesis).training.opens:
            raise ConfigError(
                "--kept alone: this model scales its inputs by other statistics than the home's network",
                remedy="export it, and use that file. The run's result has its score",
                code="option.not-applicable",
            )
        failed = warn_of(failure_of(chosen if kept else files))
        model = load_from_home(chosen, task, device)
    else:
        refuse_choice(what, run, step, kept)
        failed = warn_of_file(what)
        model = load_from_file(what, task, data_dir, device)
    result: MeasuredJson = {**model.measured(), **failed}
    if "left_out" in result:
        result_of = f"{result['task']} without {result['left_out']}"
        print_status("[yellow]warning[/]", f"{what}: {set_words.not_the_networks(result['left_out'])}")
        print_result(result, lambda _: results.evaluation(result | {"task": result_of}), as_json=as_json)
    else:
        print_result(result, results.evaluation, as_json=as_json)
