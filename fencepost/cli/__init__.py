"""The command line: ``fencepost COMMAND``."""

import io
import logging
import sys

from fencepost import logs
from fencepost.local import memory
from fencepost.local.signals import interrupt_on_signals


def main() -> None:
    """Run the command line, or name the missing package if the server extra is not installed."""
    memory.reduce_garbage_collection()
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Escape characters that stdout cannot encode instead of failing, as stderr does.
        sys.stdout.reconfigure(errors="backslashreplace")
    logs.install_stderr_logging(logging.WARNING)
    try:
        from fencepost.cli.root import cli  # noqa: PLC0415 - needs the server extra

        interrupt_on_signals()
        cli(prog_name="fencepost")
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] in {"", "fencepost", *sys.stdlib_module_names}:
            raise
        sys.stderr.write(
            f"fencepost: the command line needs the package {error.name}:"
            " pip install 'fencepost[server]'\n"
        )
        raise SystemExit(1) from None
