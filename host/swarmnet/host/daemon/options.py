"""Command-line options shared by the manager and the worker."""

import argparse

from swarmnet.host.daemon import logs


def add_common_options(parser: argparse.ArgumentParser, metrics_port: int) -> None:
    """Add the metrics and logging options to a daemon's argument parser."""
    parser.add_argument(
        "--metrics-addr",
        default=f"127.0.0.1:{metrics_port}",
        metavar="HOST:PORT",
        help="loopback address for /metrics, /livez and /readyz, or '' to disable; default: %(default)s",
    )
    parser.add_argument(
        "--log-format",
        choices=logs.FORMATS,
        default="logfmt",
        help="format of the log on standard error; default: %(default)s",
    )
    parser.add_argument(
        "--log-level",
        choices=logs.LEVELS,
        default="info",
        help="minimum level to log; default: %(default)s",
    )
