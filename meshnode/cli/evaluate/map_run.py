"""The `run` command, which maps a program over a file: an evaluation without a metric that outputs a table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import click

from meshnode.cli.common.dataset_options import precheck_files
from meshnode.cli.common.file_options import FILE
from meshnode.cli.common.output import print_json, print_pairs, print_status, reserve_stdout
from meshnode.cli.common.warning_output import print_warnings
from meshnode.cli.connection.flags import check_app_flags
from meshnode.cli.connection.mesh_connection import MeshConnection
from meshnode.cli.evaluate.command import EXIT_FAILED, evaluate, request_options
from meshnode.cli.runs.detached import check_detach, submit_detached
from meshnode.core.text.counts import counted

_EVAL_ONLY = ("program", "data", "metrics", "states", "models", "out", "junit", "fail_under", "repeat", "race")

_FOR_ONE_INPUT = (
    "program",
    "inputs",
    "state",
    "task_timeout_s",
    "app",
    "no_mesh",
    "node",
    "seeds",
    "key_file",
    "tls_ca",
    "as_json",
)


@click.command()
@click.argument("program")
@click.argument("data", metavar="[DATA…]", nargs=-1)
@click.option("--input", "inputs", metavar="JSON", help="Run once on this JSON object, or - for standard input.")
@click.option("--out", metavar="FILE", type=FILE, help="Write inputs and outputs to a .csv, .jsonl or .parquet file.")
@click.option("--state", metavar="STATE.json", type=FILE, help="A file with the program's state.")
@click.option("--model", metavar="NAME", help="Send the program's chat requests to this mesh model.")
def run(
    program: str,
    data: tuple[str, ...],
    inputs: str | None,
    out: Path | None,
    columns: tuple[str, ...],
    state: Path | None,
    keep: bool | None,
    detach: bool,
    name: str | None,
    notify: str | None,
    node: MeshConnection,
    as_json: bool,
    **flags: Any,
) -> None:
    """Run a program over each row of a file, or on one input.

    DATA are the same files as for `eval`, but need no labels. The exit code is 1 if all rows failed, or if a server or
    the network made any row fail. With --input, it prints the prediction and the program's version as JSON.
    """
    from meshnode.cli.common.output_files import check_outputs
    from meshnode.cli.common.table_output import TableOutput, table_format
    from meshnode.cli.evaluate.clients import program_client
    from meshnode.cli.evaluate.rows import parse_row
    from meshnode.cli.evaluate.run_once import run_once
    from meshnode.core.serialization import pack, unpack
    from meshnode.core.spill_buffer import SpillBuffer
    from meshnode.evaluation.options import NO_METRIC
    from meshnode.evaluation.table_export import error_line

    check_app_flags(node)
    if inputs is not None:
        _check_single_input()
        options = request_options(NO_METRIC, state, **flags)
        run_once(program, inputs, options, node)
        return
    if not data:
        raise click.UsageError("give a file of inputs, or one input with --input JSON")
    check_detach(detach, {"--resume": flags["resume"], "--no-keep": keep is False or None}, notify)
    if out is not None:
        table_format(out)
    elif not detach:
        raise click.UsageError("specify where to write the rows, for example --out labeled.csv")
    options = request_options(NO_METRIC, state, name=name, **flags)
    dataset = precheck_files(data, columns, NO_METRIC, flags["limit"])
    options["total"] = dataset.total
    client = program_client(node, detach=detach)
    check_outputs({"--out": out}, [*dataset.paths, state, *client.input_files()])
    reserve_stdout()
    if detach or out is None:
        [run_id] = submit_detached(
            program, dataset.examples, [options], notify=notify, node=node, client=client, as_json=as_json
        )
        print_status(f"once it is done, write the rows with `meshnode runs export {run_id} --out {out or 'FILE'}`")
        return
    in_flight = SpillBuffer[Mapping[str, Any]](pack, unpack)  # the examples whose rows have not come back
    first_error: str | None = None
    column_hint = ""

    def examples() -> Iterator[Mapping[str, Any]]:
        for example in dataset.examples:
            in_flight.append(example)
            yield example

    def on_row(fields: dict[str, Any]) -> None:
        nonlocal first_error, column_hint
        row = parse_row(fields, in_flight.take())
        if first_error is None and row.error is not None:
            first_error = f"row {row.index}: {error_line(row)}"
            if row.error.type == "KeyError":
                column_hint = f"; if an input is missing, use --map NAME=COLUMN with one of: {', '.join(row.example)}"
        table.add(row)

    with closing(TableOutput(out, scored=False)) as table:
        result = client.evaluate(program, examples(), options, on_row, keep=keep)
        all_failed = result["failed"] == result["examples"]
        if all_failed and first_error is not None:  # if any row succeeded, the columns are right
            first_error += column_hint
        try:
            if all_failed and table.file.replaces_content:
                print_status(f"--out {out} keeps its earlier result, because no row succeeded")
            else:
                table.commit()
        finally:  # the run id lets the user export the rows elsewhere
            report(result, first_error, as_json=as_json, quiet=table.file.is_stream)
    if all_failed or result.get("infrastructure_failed"):
        click.get_current_context().exit(EXIT_FAILED)


run.params += [parameter for parameter in evaluate.params if parameter.name not in _EVAL_ONLY]


def _check_single_input() -> None:
    """Reject the arguments that apply only to a file of inputs."""
    context = click.get_current_context()
    for parameter in run.params:
        is_given = context.get_parameter_source(parameter.name or "") is click.core.ParameterSource.COMMANDLINE
        if is_given and parameter.name not in _FOR_ONE_INPUT and context.params.get(parameter.name or "") != ():
            raise click.BadParameter("cannot be combined with --input; leave it out", param=parameter)


def report(result: dict[str, Any], first_error: str | None, *, as_json: bool, quiet: bool) -> None:
    """Print the summary and warnings of a finished run."""
    from meshnode.cli.runs.rows import format_failed, format_spend
    from meshnode.evaluation.results import STATISTICS

    if as_json:
        print_json({name: value for name, value in result.items() if name not in ("score", "page", *STATISTICS)})
    elif not quiet:
        print_pairs(
            {
                "rows": result["examples"],
                "failed": format_failed(result),
                "time": f"{result['seconds']:.2f} s",
                **({"spent": format_spend(result["spent"])} if "spent" in result else {}),
                **{name: result[name] for name in ("run", "page") if name in result},
            }
        )
    if first_error is not None:
        print_status(f"warning: {result['failed']} of {counted(result['examples'], 'row')} failed; {first_error[:300]}")
    print_warnings(result)
