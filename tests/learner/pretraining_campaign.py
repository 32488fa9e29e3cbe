"""Runs generated pre-training fleets: ``make proof-pretraining``. It fails unless all are right."""

import sys

import click

from tests.support.learner.generated.campaign import options, run_campaign


@click.command(help=__doc__)
@options
def main(**stated):
    sys.exit(not run_campaign("pretraining", **stated))


if __name__ == "__main__":
    main()
