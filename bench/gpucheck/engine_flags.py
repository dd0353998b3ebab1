"""Turns the flags of the user's `vllm serve` command into arguments of vllm.LLM."""

import dataclasses

from vllm.engine.arg_utils import EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser


class _Parser(FlexibleArgumentParser):
    def error(self, message):
        raise ValueError(f"{message}: pass only the flags in `run.sh --help` and those of vLLM's engine, not its API")


def parse(flags):
    """Return the arguments that the flags set. Raises ValueError for flags with which the check cannot run."""
    parser = EngineArgs.add_cli_args(_Parser())
    defaults, given = vars(parser.parse_args([])), vars(parser.parse_args(flags))
    names = {field.name for field in dataclasses.fields(EngineArgs)}
    options = {name: value for name, value in given.items() if name in names and value != defaults[name]}

    if options.get("data_parallel_size", 1) > 1:
        raise ValueError(
            "--data-parallel-size needs a server: leave it out here, and check your server with "
            "`python -m kvtier.check --engine URL`"
        )
    if options.get("enable_prefix_caching") is False:
        raise ValueError("the check compares kvtier with vLLM's own cache: leave out --no-enable-prefix-caching")
    return options


def connector_settings(transfer_config):
    """Return the settings of kvtier's connector in a KVTransferConfig or None, without those of the user's node."""
    settings = transfer_config.kv_connector_extra_config if transfer_config else {}
    of_the_node = ("kvtier.endpoint", "kvtier.token")
    return {name: value for name, value in settings.items() if name.startswith("kvtier.") and name not in of_the_node}
